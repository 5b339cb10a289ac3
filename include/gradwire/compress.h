// Compress and decompress tensors: the calls that most programs need.
#pragma once

#include <concepts>
#include <cstddef>
#include <cstdint>
#include <initializer_list>
#include <memory>
#include <optional>
#include <span>
#include <string>
#include <type_traits>
#include <vector>

#include "gradwire/dtype.h"
#include "gradwire/error.h"
#include "gradwire/options.h"

namespace gradwire {

/// A tensor that somebody else owns: contiguous, row-major, little-endian.
struct TensorView {
  DType dtype = DType::f32;
  std::span<const std::uint64_t> shape;
  std::span<const std::uint8_t> data;  ///< exactly element count x element size bytes
};

/// A tensor with its own memory.
struct Tensor {
  DType dtype = DType::f32;
  std::vector<std::uint64_t> shape;
  std::vector<std::uint8_t> data;
};

/// Most bytes that the frame of a tensor of n elements can take (32 dimensions or fewer).
std::size_t compress_bound(DType dtype, std::uint64_t n);

/// Compress one tensor into one frame. The input is not changed.
/// Throws Error(invalid_argument) when data and shape disagree or an option is out of range.
/// Peak memory: the frame + about 4 MiB a thread. Thread-safe.
std::vector<std::uint8_t> compress(const TensorView& tensor, const CompressOptions& options = {});

/// The same into memory of the caller; returns the frame's size. compress_bound bytes are always
/// enough. Throws Error(invalid_argument), which names them, when the frame does not fit; `out` is
/// then unchanged. A frame begins with the index of its chunks, so none of it can be sent before
/// all is coded: to send earlier, cut a bucket into pieces with a frame each, as exchanges do.
std::size_t compress_into(const TensorView& tensor, std::span<std::uint8_t> out,
                          const CompressOptions& options = {});

/// Restore the tensor of one frame, every bit of it; of a lossy frame the values that its method
/// sends. Throws Error(truncated | corrupt | unsupported
/// | limit).
Tensor decompress(std::span<const std::uint8_t> frame, const DecompressOptions& options = {});

/// The same into memory of the caller, which must have exactly the tensor's size.
void decompress_into(std::span<const std::uint8_t> frame, std::span<std::uint8_t> out,
                     const DecompressOptions& options = {});

/// Dtype and shape of the tensor of a frame (no data): reads its first section only, which is far
/// less than tensor_info does. Throws as decompress.
Tensor tensor_header(std::span<const std::uint8_t> frame);

/// Adds `scale` times the tensor of a frame to as many sums, each chunk while it is in the CPU's
/// cache. `dtype`: of the sums. That of the tensor (f32, bf16, f16, f64): each product and each sum
/// is rounded to it, as an all-reduce in that type does. Or f32, for bf16 and f16: nothing else is
/// rounded. Throws as decompress_into, and Error(invalid_argument) for other dtypes; before
/// anything is written, but for a chunk whose values are damaged: those before it are added then.
void decode_add(std::span<const std::uint8_t> frame, std::span<std::uint8_t> sums, DType dtype,
                double scale = 1, const DecompressOptions& options = {});

// The following functions take floats or doubles instead of bytes. They have names of their own,
// because an overload would break programs that pass `compress` to std::async or std::thread.

/// A std::vector, std::span or other contiguous range of float or double.
template <typename Values>
concept FloatOrDoubleRange = requires(Values values) {
  std::span(values);
  requires std::same_as<typename decltype(std::span(values))::value_type, float> ||
               std::same_as<typename decltype(std::span(values))::value_type, double>;
};

/// One dimension of a shape, from an integer of any type.
class ShapeExtent {
 public:
  /// Throws Error(invalid_argument) for a negative number.
  template <std::integral Integer>
  ShapeExtent(Integer size) : size_(static_cast<std::uint64_t>(size)) {
    if (size != 0 && size < Integer{1})
      throw Error(ErrorKind::invalid_argument, "shape: " + std::to_string(size) + " is negative");
  }
  std::uint64_t size() const noexcept { return size_; }

 private:
  std::uint64_t size_;
};

/// Compresses values as a tensor whose shape is a range of integers.
template <typename Values, typename Shape>
  requires FloatOrDoubleRange<const Values&> &&
           requires(const Shape& shape) { ShapeExtent(*std::begin(shape)); }
std::vector<std::uint8_t> compress_values(const Values& values, const Shape& shape,
                                          const CompressOptions& options = {}) {
  const std::span elements(values);
  std::vector<std::uint64_t> sizes;
  for (const ShapeExtent extent : shape) sizes.push_back(extent.size());
  const TensorView tensor{
      .dtype = sizeof(elements[0]) == sizeof(float) ? DType::f32 : DType::f64,
      .shape = sizes,
      .data = {reinterpret_cast<const std::uint8_t*>(elements.data()), elements.size_bytes()},
  };
  return compress(tensor, options);
}

/// The same for a shape in braces, such as {64, 32}. Empty braces stand for one dimension.
template <typename Values>
  requires FloatOrDoubleRange<const Values&>
std::vector<std::uint8_t> compress_values(const Values& values,
                                          std::initializer_list<ShapeExtent> shape,
                                          const CompressOptions& options = {}) {
  const std::initializer_list<ShapeExtent> flat{std::span(values).size()};
  const std::span extents(shape.size() == 0 ? flat : shape);
  return compress_values(values, extents, options);
}

/// Compresses values as a tensor of one dimension. From level 2 on, a matrix takes fewer bytes with
/// its shape.
template <typename Values>
  requires FloatOrDoubleRange<const Values&>
std::vector<std::uint8_t> compress_values(const Values& values,
                                          const CompressOptions& options = {}) {
  return compress_values(values, {}, options);
}

/// Restores a tensor into as many floats or doubles as it has elements. Throws
/// Error(invalid_argument), before anything is written, if it has another dtype or size.
template <typename Values>
  requires FloatOrDoubleRange<Values> &&
           requires(Values values) { std::as_writable_bytes(std::span(values)); }
void decompress_values(std::span<const std::uint8_t> frame, Values&& out,
                       const DecompressOptions& options = {}) {
  const std::span elements(out);
  const DType wanted = sizeof(elements[0]) == sizeof(float) ? DType::f32 : DType::f64;
  if (const DType found = tensor_header(frame).dtype; found != wanted) {
    throw Error(ErrorKind::invalid_argument, "out: the frame holds " +
                                                 std::string(dtype_name(found)) + ", not " +
                                                 std::string(dtype_name(wanted)));
  }
  decompress_into(frame, {reinterpret_cast<std::uint8_t*>(elements.data()), elements.size_bytes()},
                  options);
}

/// Reuses its large buffers between calls, but still makes small allocations. Use it, like a
/// Decompressor, from one thread at a time. After a move, only assign to it or destroy it.
class Compressor {
 public:
  explicit Compressor(const CompressOptions& options = {});
  ~Compressor();
  Compressor(Compressor&&) noexcept;
  Compressor& operator=(Compressor&&) noexcept;
  /// Replaces the content of `frame`.
  void compress(const TensorView& tensor, std::vector<std::uint8_t>& frame);
  /// As the function of that name.
  std::size_t compress_into(const TensorView& tensor, std::span<std::uint8_t> out);
  /// Streaming: begin, feed the data in pieces of any size, finish. Plan and tables depend on the
  /// whole tensor and stand before the values, so the pieces are kept and the frame comes at the
  /// end: peak memory is the tensor + the frame. begin drops a tensor that was not finished; feed
  /// throws Error(invalid_argument) for more bytes than the tensor has, finish for fewer.
  void begin(DType dtype, std::span<const std::uint64_t> shape);
  void feed(std::span<const std::uint8_t> data);
  void finish(std::vector<std::uint8_t>& frame);

 private:
  struct State;
  std::unique_ptr<State> state_;
};

class Decompressor {
 public:
  explicit Decompressor(const DecompressOptions& options = {});
  ~Decompressor();
  Decompressor(Decompressor&&) noexcept;
  Decompressor& operator=(Decompressor&&) noexcept;
  /// Replaces the content of `tensor`.
  void decompress(std::span<const std::uint8_t> frame, Tensor& tensor);
  /// The same into memory of the caller, which must have exactly the tensor's size.
  void decompress_into(std::span<const std::uint8_t> frame, std::span<std::uint8_t> out);
  /// As the function of that name.
  void decode_add(std::span<const std::uint8_t> frame, std::span<std::uint8_t> sums, DType dtype,
                  double scale = 1);
  /// Streaming: feed a frame in pieces of any size; one of no bytes changes nothing. The elements
  /// of a chunk are appended to `out` as soon as the chunk is complete, so a caller that empties
  /// `out` between calls needs memory for the head of the frame, a piece and a few chunks only. The
  /// checksums stand at the frame's end: what was appended is verified when feed returns true,
  /// which says that the frame is complete. Throws as decompress; `out` is then as before the call,
  /// what earlier calls appended is void, and the next call begins a new frame, as it does after
  /// true. Bytes behind the frame in one piece with its end are `corrupt`. Without max_output the
  /// limit is that of the bytes fed so far. A lossy frame has no chunks: all of it is appended in
  /// the end, verified.
  bool feed(std::span<const std::uint8_t> bytes, std::vector<std::uint8_t>& out);
  /// Ends the stream: throws Error(truncated) unless the frame that was fed is complete.
  void finish() const;
  /// Dtype and shape of the frame being fed (no data); nullopt until its head has come in.
  std::optional<Tensor> header() const;

 private:
  struct State;
  std::unique_ptr<State> state_;
};

}  // namespace gradwire
