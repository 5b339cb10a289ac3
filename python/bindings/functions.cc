// Free functions: whole tensors, headers, options.
#include <algorithm>
#include <optional>
#include <utility>

#include "api/uncleared_decompressor.h"
#include "bindings.h"
#include "gradwire/error.h"
#include "gradwire/gennorm.h"
#include "gradwire/hash.h"
#include "gradwire/methods.h"
#include "gradwire/options.h"

namespace gradwire::python {
namespace {

using nb::literals::operator""_a;
using ReleaseGil = nb::call_guard<nb::gil_scoped_release>;
using InputFloats = nb::ndarray<const float, nb::ndim<1>, nb::c_contig, nb::device::cpu>;

CompressOptions compress_options(std::string_view method, int level, std::string_view coder,
                                 std::string_view tables, int threads, bool checksum) {
  CompressOptions options;
  options.level = level;
  options.coder = parse_coder(coder);
  options.tables = parse_tables(tables);
  options.threads = threads;
  options.checksum = checksum;
  return parse_method(method, options);
}

nb::bytes compress_tensor(const InputBytes& data, std::string_view dtype, const Shape& shape,
                          const CompressOptions& options) {
  const TensorView tensor{.dtype = parse_dtype(dtype), .shape = shape, .data = span_of(data)};
  std::vector<std::uint8_t> frame;
  {
    const nb::gil_scoped_release released;
    frame = compress(tensor, options);
  }
  return to_bytes(frame);
}

/// (frame, what it lost; empty unless `report`).
std::pair<nb::bytes, Fields> compress_tensor_lossy(const InputBytes& data, std::string_view dtype,
                                                   const Shape& shape, std::string_view method,
                                                   std::string_view name, bool checksum,
                                                   bool report) {
  const TensorView tensor{.dtype = parse_dtype(dtype), .shape = shape, .data = span_of(data)};
  LossyReport found;
  std::vector<std::uint8_t> frame;
  {
    const nb::gil_scoped_release released;
    frame = compress_lossy(tensor, method, name, report ? &found : nullptr, checksum);
  }
  return {to_bytes(frame), report ? report_fields(found) : Fields()};
}

TensorTuple decompress_tensor(const InputBytes& frame, std::uint64_t max_output, int threads) {
  api::UnclearedTensor tensor;
  {
    const nb::gil_scoped_release released;
    tensor = api::UnclearedDecompressor(decompress_options(max_output, threads))
                 .decompress(span_of(frame));
  }
  return tensor_tuple(std::move(tensor));
}

void decompress_tensor_into(const InputBytes& frame, const OutputBytes& out,
                            std::uint64_t max_output, int threads) {
  decompress_into(span_of(frame), span_of(out), decompress_options(max_output, threads));
}

/// (name, traits) of each method.
template <auto kMethods>
std::vector<std::pair<std::string_view, std::string_view>> list_methods() {
  std::vector<std::pair<std::string_view, std::string_view>> list;
  for (const Method& method : kMethods()) list.emplace_back(method.name, method.traits);
  return list;
}

/// (summary, source, [(name, default, meaning) of each parameter]).
nb::tuple describe_method(std::string_view name) {
  const auto method = std::ranges::find(specs(), name, &Method::name);
  if (method == specs().end()) throw nb::key_error("no method has this name");
  nb::list parameters;
  for (const MethodParameter& parameter : method->parameters)
    parameters.append(nb::make_tuple(parameter.name, parameter.default_value, parameter.meaning));
  return nb::make_tuple(method->summary, method->source, parameters);
}

}  // namespace

void bind_functions(nb::module_& module) {
  nb::class_<CompressOptions>(module, "CompressOptions");
  module.def("compress_options", &compress_options, "method"_a, "level"_a, "coder"_a, "tables"_a,
             "threads"_a, "checksum"_a);
  module.def("compress", &compress_tensor, "data"_a.noconvert(), "dtype"_a, "shape"_a, "options"_a);
  module.def("is_lossy_method", &is_lossy_method, "method"_a);
  module.def("canonical_method", &canonical_method, "method"_a);
  module.def("compress_lossy", &compress_tensor_lossy, "data"_a.noconvert(), "dtype"_a, "shape"_a,
             "method"_a, "name"_a, "checksum"_a, "report"_a);
  module.def("decompress", &decompress_tensor, "frame"_a.noconvert(), "max_output"_a, "threads"_a);
  module.def("decompress_into", &decompress_tensor_into, "frame"_a.noconvert(), "out"_a.noconvert(),
             "max_output"_a, "threads"_a, ReleaseGil());
  module.def(
      "to_bytes", [](const InputBytes& data) { return to_bytes(span_of(data)); },
      "data"_a.noconvert());

  module.def("methods", &list_methods<methods>);
  module.def("specs", &list_methods<specs>);
  module.def("describe_method", &describe_method, "name"_a);
  nb::class_<SpecInfo>(module, "SpecInfo")
      .def_ro("stages", &SpecInfo::stages)
      .def_ro("kind", &SpecInfo::kind)
      .def_prop_ro("cast",
                   [](const SpecInfo& info) { return info.cast ? dtype_name(*info.cast) : ""; })
      .def_ro("operations", &SpecInfo::operations)
      .def_ro("state", &SpecInfo::state)
      .def_ro("state_bytes", &SpecInfo::state_bytes)
      .def_ro("is_experimental", &SpecInfo::is_experimental)
      .def_ro("has_equal_results", &SpecInfo::has_equal_results)
      .def_ro("every", &SpecInfo::every);
  module.def("describe_spec", &describe_spec, "spec"_a);
  module.def(
      "compress_bound",
      [](std::string_view dtype, std::uint64_t n) { return compress_bound(parse_dtype(dtype), n); },
      "dtype"_a, "n"_a);
  module.def(
      "tensor_info",
      [](const InputBytes& frame) { return info_fields(tensor_info(span_of(frame))); },
      "frame"_a.noconvert());
  module.def(
      "tensor_header",
      [](const InputBytes& frame) { return header_tuple(tensor_header(span_of(frame))); },
      "frame"_a.noconvert());
  module.def(
      "is_archive", [](const InputBytes& frame) { return is_archive(span_of(frame)); },
      "frame"_a.noconvert());
  module.def(
      "parse_dtype",
      [](std::string_view name) { return std::string(dtype_name(parse_dtype(name))); }, "name"_a);
  module.def(
      "xxh3_64", [](const InputBytes& data) { return xxh3_64(span_of(data)); },
      "data"_a.noconvert(), ReleaseGil());
  module.def(
      "order0_bound",
      [](const InputBytes& data, std::string_view dtype, const Shape& shape) {
        return order0_bound({parse_dtype(dtype), shape, span_of(data)});
      },
      "data"_a.noconvert(), "dtype"_a, "shape"_a, ReleaseGil());
  module.def(
      "zero_share",
      [](const InputBytes& data, std::string_view dtype, const Shape& shape) {
        return zero_share({parse_dtype(dtype), shape, span_of(data)});
      },
      "data"_a.noconvert(), "dtype"_a, "shape"_a, ReleaseGil());
  nb::class_<GennormFit>(module, "GennormFit")
      .def_ro("beta", &GennormFit::beta)
      .def_ro("alpha", &GennormFit::alpha)
      .def_ro("zero_fraction", &GennormFit::zero_fraction);
  module.def(
      "fit_gennorm",
      [](const InputFloats& values) { return fit_gennorm({values.data(), values.size()}); },
      "values"_a.noconvert(), ReleaseGil());
}

}  // namespace gradwire::python
