#include "api/lossy_tensor.h"

#include <algorithm>
#include <array>
#include <bit>
#include <cmath>

#include "base/fail.h"
#include "base/numeric/lane_sum.h"
#include "base/simd/simd.h"
#include "lossy/codec/elements.h"

namespace gradwire::api {
namespace {

constexpr std::size_t kComparedBlock = 1024;

struct Comparison {
  double squares = 0, error_squares = 0, largest_error = 0;
  std::uint64_t nonzero = 0, kept_signs = 0;
};

/// Adds a block in several short loops, each of which vectorizes.
inline void add_block(const float* values, const float* received, std::size_t n,
                      Comparison& sums) noexcept {
  std::uint32_t nonzero = 0, kept_signs = 0;
  for (std::size_t i = 0; i < n; ++i) {
    nonzero += static_cast<std::uint32_t>(values[i] != 0);
    kept_signs += static_cast<std::uint32_t>(values[i] != 0) &
                  static_cast<std::uint32_t>(std::copysign(1.0F, values[i]) * received[i] > 0);
  }
  sums.nonzero += nonzero;
  sums.kept_signs += kept_signs;
  sums.squares += sum_of_squares_in_lanes(values, n);

  constexpr std::size_t kLanes = 8;
  std::array<double, kComparedBlock> errors;
  for (std::size_t i = 0; i < n; ++i) errors[i] = std::abs(double{received[i]} - double{values[i]});
  for (; n % kLanes != 0; ++n) errors[n] = 0;
  std::int64_t largest = 0;  // Magnitudes have the order of their bits.
  for (std::size_t i = 0; i < n; ++i)
    largest = std::max(largest, std::bit_cast<std::int64_t>(errors[i]));
  sums.largest_error = std::max(sums.largest_error, std::bit_cast<double>(largest));
  std::array<double, kLanes> lanes{};
  for (std::size_t i = 0; i < n; i += kLanes)
    for (std::size_t k = 0; k < kLanes; ++k) lanes[k] += errors[i + k] * errors[i + k];
  for (const double lane : lanes) sums.error_squares += lane;
}

/// What the receiver of `body` has of a tensor of these values.
void compare(std::span<const float> values, std::span<const float> received, LossyReport& report) {
  Comparison sums;
  simd::dispatch([&] {
    for (std::size_t i = 0; i < values.size(); i += kComparedBlock)
      add_block(&values[i], &received[i], std::min(kComparedBlock, values.size() - i), sums);
  });
  report.largest_error = sums.largest_error;
  report.nonzero = sums.nonzero;
  report.norm = std::sqrt(sums.squares);
  if (sums.squares > 0) report.relative_l2 = std::sqrt(sums.error_squares / sums.squares);
  if (sums.nonzero > 0)
    report.sign_agreement =
        static_cast<double>(sums.kept_signs) / static_cast<double>(sums.nonzero);
}

/// `body` has bytes behind it that can be read.
LossyReport report_of(ByteSpan body, DType dtype, std::span<const float> values,
                      const lossy::BodyBytes& bytes, frame::BodyEnd end, LossyMemory& memory) {
  LossyReport report{.elements = bytes.elements,
                     .selected = bytes.selected,
                     .index_bytes = bytes.index,
                     .value_bytes = bytes.scales + bytes.values};
  const lossy::Body read = lossy::read_body(body, {.end = end, .verify = false}, UINT64_MAX);
  lossy::decode_body(read, memory.coder.decode, memory.coder.decoded);
  memory.decoded.resize(static_cast<std::size_t>(read.header.bytes()));
  lossy::place_values(memory.coder.decoded, dtype, memory.decoded);
  std::vector<float> room;
  compare(values, lossy::as_floats(memory.decoded, dtype, room), report);
  return report;
}

}  // namespace

bool can_be_lossy(const TensorView& tensor) noexcept {
  return lossy::is_lossy_dtype(tensor.dtype) && !tensor.data.empty();
}

bool encode_lossy(const TensorView& tensor, const lossy::LossyMethod& method, std::string_view name,
                  frame::BodyEnd end, LossyMemory& memory, Bytes& out, LossyReport* report) {
  constexpr std::size_t kReadable = 16;  // behind a body that is read
  lossy::TensorCoder coder = method.make_coder(
      {name.empty() ? "tensor" : std::string(name), {tensor.shape.begin(), tensor.shape.end()}}, 0,
      1);
  if (coder.is_dense(0) && !coder.pipeline().clips()) return false;
  const std::size_t before = out.size();
  const lossy::BodyBytes bytes =
      encode_tensor(coder, {tensor.dtype, tensor.data}, {}, end, memory.coder, out);
  const std::size_t size = out.size() - before;
  if (!lossy::is_lossy_body(ByteSpan(out).subspan(before))) {  // exempt, or not finite
    out.resize(before);
    return false;
  }
  if (report == nullptr) return true;
  const std::span<const float> values =
      lossy::as_floats(tensor.data, tensor.dtype, memory.coder.widened);
  out.resize(before + size + kReadable);
  *report =
      report_of(ByteSpan(out).subspan(before, size), tensor.dtype, values, bytes, end, memory);
  out.resize(before + size);
  return true;
}

LossyReport exact_report(const TensorView& tensor, std::uint64_t bytes) {
  const std::uint64_t n = tensor.data.size() / element_size(tensor.dtype);
  LossyReport report{.elements = n, .selected = n, .value_bytes = bytes};
  if (!can_be_lossy(tensor)) return report;
  std::vector<float> values(n);
  lossy::to_floats(tensor.data, tensor.dtype, values);
  std::ranges::replace_if(values, [](float value) { return !std::isfinite(value); }, 0.0F);
  compare(values, values, report);
  return report;
}

}  // namespace gradwire::api
