// Archives: many named tensors in one frame.
#include <algorithm>
#include <bit>
#include <functional>
#include <map>
#include <numeric>
#include <utility>

#include <nanobind/stl/map.h>

#include "bindings.h"
#include "gradwire/safetensors.h"
#include "gradwire/sparing.h"
#include "torch_tensors.h"

namespace gradwire::python {
namespace {

using nb::literals::operator""_a;

using Callback = nb::typed<nb::callable, nb::any(nb::any)>;
using AddItem = nb::typed<nb::callable, void(std::size_t, nb::any, nb::any)>;
using Objects = nb::typed<nb::list, nb::any>;
using Names = nb::typed<nb::list, nb::str>;

/// The start of NumPy's PyArrayObject, which versions 1 and 2 have in common. The buffer protocol
/// would take as long as coding a small tensor at level 0.
struct NumpyArray {
  PyObject head;
  std::uint8_t* data;
  int ndim;
  Py_ssize_t *shape, *strides;
  PyObject *base, *dtype;
  unsigned flags;

  static const NumpyArray& of(nb::handle array) {
    return *reinterpret_cast<const NumpyArray*>(array.ptr());
  }
  bool is_contiguous() const { return (flags & 1U) != 0; }
  std::span<std::uint8_t> bytes(std::size_t width) const {
    return {data, std::accumulate(shape, shape + ndim, width, std::multiplies<std::size_t>())};
  }
};

/// Adds the items of a batch without running Python code or allocating memory for each one, which
/// would take longer than coding a small tensor at level 0.
class ArrayBatch {
 public:
  /// `finds_ties`: all tensors stay alive, so that equal addresses mean shared memory.
  ArrayBatch(ArchiveWriter& writer, nb::callable as_array, nb::callable name_dtype,
             std::size_t count, bool finds_ties)
      : writer_(writer),
        as_array_(std::move(as_array)),
        name_dtype_(std::move(name_dtype)),
        slots_(finds_ties ? std::bit_ceil(2 * count + 1) : 0) {
    seen_.reserve(count);
    names_.reserve(count);
    held_.reserve(2 * count);
  }

  /// Returns false for an item that needs a conversion or an error message.
  bool take(std::size_t index, nb::handle name, nb::handle tensor) {
    std::string_view text;
    if (!nb::try_cast(name, text) || text.size() > kMaxName) return false;
    const auto data = view(tensor);
    if (!data || shape_.size() > kMaxDimensions) return false;
    total_bytes_ += data->size();
    if (const Seen* const first = data->empty() ? nullptr : find_or_enter(data->data())) {
      flush();
      writer_.add_alias(text, first->index);
      return true;
    }
    seen_.push_back(
        {index, *data, dims_.size(), static_cast<std::uint32_t>(shape_.size()), dtype_});
    for (const std::uint64_t dim : shape_) dims_.push_back(dim);
    names_.push_back(text);
    held_.push_back(nb::borrow(name));
    bytes_ += data->size();
    if (bytes_ > kMaxBytes) flush();
    return true;
  }

  std::uint64_t total_bytes() const { return total_bytes_; }

  void flush() {
    std::vector<NamedTensor> tensors;
    tensors.reserve(names_.size());
    for (const Seen& seen : std::span(seen_).last(names_.size()))
      tensors.push_back({names_[tensors.size()], {seen.dtype, shape_of(seen), seen.data}});
    if (!tensors.empty()) {
      const nb::gil_scoped_release released;
      writer_.add(tensors);
    }
    names_.clear();
    held_.clear();
    bytes_ = 0;
  }

 private:
  /// Limits what is kept alive of a mapping that loads its values lazily.
  static constexpr std::size_t kMaxBytes = std::size_t{64} << 20;
  static constexpr std::size_t kMaxName = 65535, kMaxDimensions = 32;  // limits of the format

  struct Seen {
    std::size_t index;
    std::span<const std::uint8_t> data;
    std::size_t first_dim;
    std::uint32_t rank;
    DType dtype;
  };

  std::span<const std::uint64_t> shape_of(const Seen& seen) const {
    return std::span(dims_).subspan(seen.first_dim, seen.rank);
  }

  /// Sets `shape_` and `dtype_`, and holds the memory until the next flush.
  std::optional<std::span<const std::uint8_t>> view(nb::handle tensor) {
    if (tensor.type().is(ndarray_)) return view_array(tensor, NumpyArray::of(tensor).dtype);
    if (!torch_.handles(tensor)) {
      const nb::object array = as_array_(tensor);
      if (!array.type().is(ndarray_)) return std::nullopt;
      return view_array(array, nb::getattr(tensor, dtype_key_));
    }
    const auto data = torch_.view(tensor, shape_);
    if (!data || !note_dtype(nb::getattr(tensor, dtype_key_))) return std::nullopt;
    held_.push_back(nb::borrow(tensor));
    return data;
  }

  std::optional<std::span<const std::uint8_t>> view_array(nb::handle array, nb::handle dtype) {
    const NumpyArray& fields = NumpyArray::of(array);
    if (!note_dtype(dtype) || !fields.is_contiguous()) return std::nullopt;
    shape_.assign(fields.shape, fields.shape + fields.ndim);
    held_.push_back(nb::borrow(array));
    return fields.bytes(element_size(dtype_));
  }

  bool note_dtype(nb::handle dtype) {
    if (dtype.is(last_dtype_)) return true;
    const nb::object name = name_dtype_(dtype);
    if (name.is_none()) return false;
    dtype_ = parse_dtype(nb::cast<std::string_view>(name));
    last_dtype_ = nb::borrow(dtype);
    return true;
  }

  /// The earlier tensor that the one in view is tied to; else enters it as the next of `seen_`.
  const Seen* find_or_enter(const std::uint8_t* address) {
    if (2 * seen_.size() >= slots_.size()) return nullptr;
    constexpr std::uint64_t kGoldenRatio = 0x9E3779B97F4A7C15;
    const std::size_t mask = slots_.size() - 1;
    std::size_t at = (reinterpret_cast<std::uintptr_t>(address) * kGoldenRatio >> 32U) & mask;
    for (; slots_[at] != 0; at = (at + 1) & mask) {
      const Seen& seen = seen_[slots_[at] - 1];
      if (seen.data.data() == address && seen.dtype == dtype_ &&
          std::ranges::equal(shape_of(seen), shape_))
        return &seen;
    }
    slots_[at] = static_cast<std::uint32_t>(seen_.size() + 1);
    return nullptr;
  }

  ArchiveWriter& writer_;
  nb::callable as_array_, name_dtype_;
  TorchTensors torch_;
  nb::object ndarray_ = nb::module_::import_("numpy").attr("ndarray");
  nb::object dtype_key_ = nb::steal(PyUnicode_InternFromString("dtype"));
  nb::object last_dtype_;
  DType dtype_ = DType::f32;
  Shape shape_;
  std::vector<Seen> seen_;
  Shape dims_;                           ///< of all that were seen
  std::vector<std::uint32_t> slots_;     ///< a hash table by address, of 1 + the index in seen_
  std::vector<std::string_view> names_;  ///< of the last of seen_, which wait for a flush
  std::vector<nb::object> held_;
  std::size_t bytes_ = 0;
  std::uint64_t total_bytes_ = 0;
};

void set_metadata(ArchiveWriter& writer, const std::vector<TensorOutline>& tensors,
                  const safetensors::Metadata& metadata) {
  std::vector<safetensors::Entry> entries;
  entries.reserve(tensors.size());
  for (const TensorOutline& tensor : tensors)
    entries.push_back(safetensors::entry_for(tensor.name, tensor.dtype, tensor.shape));
  writer.set_source(SourceKind::safetensors,
                    safetensors::make_header(std::move(entries), metadata).bytes);
}

/// Reads an archive in memory that Python owns; the array is held as long as the reader lives.
class HeldArchive {
 public:
  HeldArchive(InputBytes frame, std::uint64_t max_output, int threads)
      : frame_(std::move(frame)),
        reader_(span_of(frame_), decompress_options(max_output, threads)) {}

  Names names() const {
    Names names;
    for (std::size_t i = 0; i < reader_.size(); ++i) names.append(reader_.name(i));
    return names;
  }

  std::size_t find(std::string_view name) const { return reader_.find(name); }

  std::size_t attachments() const { return reader_.attachments(); }

  /// An entry of the `__metadata__` of a safetensors source, or "".
  std::string metadata(const std::string& key) const {
    const std::vector<std::uint8_t>& header = reader_.source_header();
    const std::string_view text(reinterpret_cast<const char*>(header.data()), header.size());
    if (reader_.source_kind() != SourceKind::safetensors ||
        text.find(key, safetensors::kLengthBytes) == std::string_view::npos)
      return "";
    return safetensors::parse_header(text.substr(safetensors::kLengthBytes), true).metadata[key];
  }

  std::size_t original(std::size_t index) const { return reader_.original(index); }

  /// The offset and the size of a tensor's compressed bytes within the frame.
  std::pair<std::size_t, std::size_t> body(std::size_t index) const {
    const std::span<const std::uint8_t> bytes = reader_.body(index);
    return {static_cast<std::size_t>(bytes.data() - frame_.data()), bytes.size()};
  }

  HeaderTuple header(std::size_t index) const { return header_tuple(reader_.header(index)); }

  Fields info(std::size_t index) const { return info_fields(reader_.info(index)); }

  TensorTuple tensor(std::size_t index) const {
    Tensor tensor;
    {
      const nb::gil_scoped_release released;
      tensor = reader_.tensor(index);
    }
    return tensor_tuple(std::move(tensor));
  }

  /// The uncompressed bytes of each tensor.
  std::vector<std::uint64_t> sizes() {
    std::vector<std::uint64_t> all;
    for (const Tensor& header : headers()) {
      all.push_back(element_size(header.dtype));
      for (const std::uint64_t dim : header.shape) all.back() *= dim;
    }
    return all;
  }

  /// All tensors as new NumPy arrays. The caller has checked their sizes.
  Objects arrays(const Callback& numpy_dtype) {
    const nb::object empty = nb::module_::import_("numpy").attr("empty");
    std::map<DType, nb::object> dtypes;
    Objects all;
    std::vector<std::span<std::uint8_t>> outs;
    for (const Tensor& header : headers()) {
      nb::object& dtype = dtypes[header.dtype];
      if (!dtype.is_valid()) dtype = numpy_dtype(dtype_name(header.dtype));
      const nb::object array =
          header.shape.size() == 1 ? empty(header.shape[0], dtype) : empty(header.shape, dtype);
      outs.push_back(NumpyArray::of(array).bytes(element_size(header.dtype)));
      all.append(array);
    }
    {
      const nb::gil_scoped_release released;
      reader_.tensors_into(0, outs);
    }
    return all;
  }

  /// The same as torch tensors, of which aliases are one object; nothing if PyTorch is too old.
  /// `example` returns a CPU tensor of a dtype.
  std::optional<Objects> torch_tensors(const Callback& example) {
    const TorchTensors torch;
    if (!torch.is_available()) return std::nullopt;
    std::map<DType, nb::object> examples;
    Objects all;
    std::vector<std::span<std::uint8_t>> outs;
    const auto decode_up_to = [&](std::size_t end) {
      const nb::gil_scoped_release released;
      reader_.tensors_into(end - outs.size(), outs);
      outs.clear();
    };
    for (const Tensor& header : headers()) {
      if (const std::size_t index = all.size(); original(index) != index) {
        decode_up_to(index);
        all.append(nb::object(all[original(index)]));
        continue;
      }
      nb::object& like = examples[header.dtype];
      if (!like.is_valid()) like = example(dtype_name(header.dtype));
      all.append(torch.create(like, header.shape, outs.emplace_back()));
    }
    decode_up_to(all.size());
    return all;
  }

  void tensor_into(std::size_t index, const OutputBytes& out) const {
    const nb::gil_scoped_release released;
    reader_.tensor_into(index, span_of(out));
  }

  bool needs_reference(std::size_t index) const { return reader_.needs_reference(index); }

  void apply(std::size_t index, const OutputBytes& elements) const {
    const nb::gil_scoped_release released;
    reader_.apply(index, span_of(elements));
  }

  TensorTuple tensor_from(std::size_t index, const InputBytes& reference) const {
    Tensor tensor;
    {
      const nb::gil_scoped_release released;
      tensor = reader_.tensor(index, span_of(reference));
    }
    return tensor_tuple(std::move(tensor));
  }

  OwnedBytes range(std::size_t index, std::uint64_t first, std::uint64_t last) const {
    std::vector<std::uint8_t> bytes;
    {
      const nb::gil_scoped_release released;
      bytes = reader_.range(index, first, last);
    }
    return to_array(std::move(bytes));
  }

 private:
  const std::vector<Tensor>& headers() {
    while (headers_.size() < reader_.size()) headers_.push_back(reader_.header(headers_.size()));
    return headers_;
  }

  InputBytes frame_;
  ArchiveReader reader_;
  std::vector<Tensor> headers_;
};

void add_tensor(ArchiveWriter& writer, std::string_view name, const InputBytes& data,
                std::string_view dtype, const Shape& shape) {
  const TensorView tensor{.dtype = parse_dtype(dtype), .shape = shape, .data = span_of(data)};
  const nb::gil_scoped_release released;
  writer.add(name, tensor);
}

/// Adds a mapping's contiguous CPU tensors, and calls add_other(index, name, value) for the rest.
/// Returns the size of the former.
std::uint64_t add_arrays(ArchiveWriter& writer, nb::handle tensors, const Callback& as_array,
                         const Callback& name_dtype, const AddItem& add_other) {
  const bool is_dict = PyDict_CheckExact(tensors.ptr());
  ArrayBatch batch(writer, as_array, name_dtype, nb::len(tensors), is_dict);
  std::size_t index = 0;
  const auto add = [&](const nb::object& name, const nb::object& tensor) {
    if (!batch.take(index, name, tensor)) {
      batch.flush();
      add_other(index, name, tensor);
    }
    ++index;
  };
  if (is_dict) {
    // A copy, because other threads run during a flush.
    const auto items = nb::steal<nb::dict>(PyDict_Copy(tensors.ptr()));
    if (!items.is_valid()) throw nb::python_error();
    for (const auto [name, tensor] : items) add(nb::borrow(name), nb::borrow(tensor));
  } else {
    for (const nb::handle item : tensors.attr("items")()) add(item[0], item[1]);
  }
  batch.flush();
  return batch.total_bytes();
}

void add_lossy_tensor(ArchiveWriter& writer, std::string_view name, const InputBytes& data,
                      std::string_view dtype, const Shape& shape, std::string_view method) {
  const TensorView tensor{.dtype = parse_dtype(dtype), .shape = shape, .data = span_of(data)};
  const nb::gil_scoped_release released;
  writer.add_lossy(name, tensor, method);
}

/// Whether it became a delta, and how many elements changed.
std::pair<bool, std::uint64_t> add_delta(ArchiveWriter& writer, std::string_view name,
                                         const InputBytes& data, std::string_view dtype,
                                         const Shape& shape, const InputBytes& reference,
                                         double error) {
  const TensorView tensor{.dtype = parse_dtype(dtype), .shape = shape, .data = span_of(data)};
  const nb::gil_scoped_release released;
  DeltaReport report;
  writer.add_delta(name, tensor, span_of(reference), &report, error);
  return {report.is_delta, report.changed};
}

OwnedBytes finish(ArchiveWriter& writer) {
  std::vector<std::uint8_t> frame;
  {
    const nb::gil_scoped_release released;
    frame = writer.finish();
  }
  return to_array(std::move(frame));
}

}  // namespace

void bind_archives(nb::module_& module) {
  module.def("default_max_output", &default_max_output, "input_bytes"_a);
  nb::class_<ArchiveWriter>(module, "ArchiveWriter")
      .def(nb::init<const CompressOptions&>(), "options"_a)
      .def("add", &add_tensor, "name"_a, "data"_a.noconvert(), "dtype"_a, "shape"_a)
      .def("add_arrays", &add_arrays, "tensors"_a, "as_array"_a, "name_dtype"_a, "add_other"_a)
      .def("set_metadata", &set_metadata, "tensors"_a, "metadata"_a)
      .def("add_alias", &ArchiveWriter::add_alias, "name"_a, "index"_a)
      .def("add_lossy", &add_lossy_tensor, "name"_a, "data"_a.noconvert(), "dtype"_a, "shape"_a,
           "method"_a)
      .def("add_delta", &add_delta, "name"_a, "data"_a.noconvert(), "dtype"_a, "shape"_a,
           "reference"_a.noconvert(), "error"_a)
      .def("finish", &finish);
  nb::class_<HeldArchive>(module, "ArchiveReader")
      .def(nb::init<InputBytes, std::uint64_t, int>(), "frame"_a.noconvert(), "max_output"_a,
           "threads"_a)
      .def("names", &HeldArchive::names)
      .def("find", &HeldArchive::find, "name"_a)
      .def("info", &HeldArchive::info, "index"_a)
      .def("tensor", &HeldArchive::tensor, "index"_a)
      .def("metadata", &HeldArchive::metadata, "key"_a)
      .def("attachments", &HeldArchive::attachments)
      .def("original", &HeldArchive::original, "index"_a)
      .def("body", &HeldArchive::body, "index"_a)
      .def("header", &HeldArchive::header, "index"_a)
      .def("torch_tensors", &HeldArchive::torch_tensors, "example"_a)
      .def("sizes", &HeldArchive::sizes)
      .def("arrays", &HeldArchive::arrays, "numpy_dtype"_a)
      .def("tensor_into", &HeldArchive::tensor_into, "index"_a, "out"_a.noconvert())
      .def("needs_reference", &HeldArchive::needs_reference, "index"_a)
      .def("apply", &HeldArchive::apply, "index"_a, "elements"_a.noconvert())
      .def("tensor_from", &HeldArchive::tensor_from, "index"_a, "reference"_a.noconvert())
      .def("range", &HeldArchive::range, "index"_a, "first"_a, "last"_a);
}

}  // namespace gradwire::python
