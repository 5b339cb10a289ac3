// Tensors given a reference.
#include <bit>
#include <utility>

#include "bindings.h"
#include "delta/changed_positions.h"
#include "gradwire/delta.h"
#include "gradwire/error.h"

namespace gradwire::python {
namespace {

using nb::literals::operator""_a;

/// (frame, elements that changed, whether it is a delta).
nb::typed<nb::tuple, nb::bytes, std::uint64_t, bool> compress_with_reference(
    const InputBytes& data, std::string_view dtype, const Shape& shape, const InputBytes& reference,
    const CompressOptions& options, double error) {
  const TensorView tensor{.dtype = parse_dtype(dtype), .shape = shape, .data = span_of(data)};
  std::vector<std::uint8_t> frame;
  DeltaReport report;
  {
    const nb::gil_scoped_release released;
    frame = compress_delta(tensor, span_of(reference), options, &report, error);
  }
  return nb::typed<nb::tuple, nb::bytes, std::uint64_t, bool>(
      nb::make_tuple(to_bytes(frame), report.changed, report.is_delta));
}

TensorTuple decompress_with_reference(const InputBytes& frame, const InputBytes& reference,
                                      std::uint64_t max_output, int threads) {
  Tensor tensor;
  {
    const nb::gil_scoped_release released;
    tensor = decompress_delta(span_of(frame), span_of(reference),
                              decompress_options(max_output, threads));
  }
  return tensor_tuple(std::move(tensor));
}

void apply_to_tensor(const InputBytes& frame, const OutputBytes& elements, std::uint64_t max_output,
                     int threads) {
  const nb::gil_scoped_release released;
  apply_delta(span_of(frame), span_of(elements), decompress_options(max_output, threads));
}

template <typename Index>
std::optional<std::size_t> changed_positions(
    const InputBytes& now, const InputBytes& before, std::size_t width,
    const nb::ndarray<Index, nb::ndim<1>, nb::c_contig, nb::device::cpu>& positions) {
  if (now.size() != before.size() || width > 8 || !std::has_single_bit(width))
    throw Error(ErrorKind::invalid_argument, "the tensors cannot be compared");
  const nb::gil_scoped_release released;
  return delta::changed_positions(span_of(now), span_of(before), width,
                                  std::span(positions.data(), positions.size()));
}

}  // namespace

void bind_deltas(nb::module_& module) {
  module.def("changed_positions", &changed_positions<std::int32_t>, "now"_a.noconvert(),
             "before"_a.noconvert(), "width"_a, "positions"_a.noconvert());
  module.def("changed_positions", &changed_positions<std::int64_t>, "now"_a.noconvert(),
             "before"_a.noconvert(), "width"_a, "positions"_a.noconvert());
  module.def("compress_delta", &compress_with_reference, "data"_a.noconvert(), "dtype"_a, "shape"_a,
             "reference"_a.noconvert(), "options"_a, "error"_a);
  module.def("delta_error", &delta_error, "method"_a);
  module.def("decompress_delta", &decompress_with_reference, "frame"_a.noconvert(),
             "reference"_a.noconvert(), "max_output"_a, "threads"_a);
  module.def("apply_delta", &apply_to_tensor, "frame"_a.noconvert(), "elements"_a.noconvert(),
             "max_output"_a, "threads"_a);
  module.def(
      "is_delta", [](const InputBytes& frame) { return is_delta(span_of(frame)); },
      "frame"_a.noconvert());
}

}  // namespace gradwire::python
