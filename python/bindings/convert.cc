// Results of the library as Python objects.
#include <cstring>
#include <memory>
#include <string>
#include <utility>

#include "api/uncleared_decompressor.h"
#include "base/huge_pages.h"
#include "bindings.h"

namespace gradwire::python {
namespace {

template <typename Vector>
OwnedBytes owning_array(Vector bytes) {
  auto vector = std::make_unique<Vector>(std::move(bytes));
  std::uint8_t* data = vector->data();
  const std::size_t size = vector->size();
  nb::capsule owner(vector.get(),
                    [](void* pointer) noexcept { delete static_cast<Vector*>(pointer); });
  static_cast<void>(vector.release());  // the capsule frees it
  return OwnedBytes(data, {size}, owner);
}

template <typename AnyTensor>
TensorTuple owning_tuple(AnyTensor tensor) {
  const std::string_view dtype = dtype_name(tensor.dtype);
  const ShapeTuple shape = shape_tuple(tensor.shape);
  return TensorTuple(nb::make_tuple(owning_array(std::move(tensor.data)), dtype, shape));
}

}  // namespace

OwnedBytes to_array(std::vector<std::uint8_t> bytes) { return owning_array(std::move(bytes)); }

nb::bytes to_bytes(std::span<const std::uint8_t> bytes) {
  auto copy = nb::steal<nb::bytes>(PyBytes_FromStringAndSize(nullptr, std::ssize(bytes)));
  if (!copy.is_valid()) throw nb::python_error();
  char* const data = PyBytes_AsString(copy.ptr());
  advise_huge_pages(data, bytes.size());
  if (!bytes.empty()) std::memcpy(data, bytes.data(), bytes.size());
  return copy;
}

ShapeTuple shape_tuple(std::span<const std::uint64_t> shape) {
  nb::list dims;
  for (const std::uint64_t dim : shape) dims.append(dim);
  return ShapeTuple(nb::tuple(dims));
}

TensorTuple tensor_tuple(Tensor tensor) { return owning_tuple(std::move(tensor)); }

TensorTuple tensor_tuple(api::UnclearedTensor tensor) { return owning_tuple(std::move(tensor)); }

HeaderTuple header_tuple(const Tensor& header) {
  return HeaderTuple(nb::make_tuple(dtype_name(header.dtype), shape_tuple(header.shape)));
}

Fields info_fields(const TensorInfo& info) {
  Fields fields;
  fields["name"] = info.name;
  fields["dtype"] = dtype_name(info.dtype);
  fields["shape"] = shape_tuple(info.shape);
  fields["elements"] = info.elements;
  fields["original_bytes"] = info.original_bytes;
  fields["compressed_bytes"] = info.compressed_bytes;
  fields["pipeline"] = info.pipeline;
  fields["prediction"] = info.prediction;
  fields["signs"] = info.signs;
  fields["zeros"] = info.zeros;
  fields["fractions"] = info.fractions;
  fields["tables"] = info.tables;
  fields["chunks"] = info.chunks;
  fields["constant_chunks"] = info.constant_chunks;
  fields["stored_chunks"] = info.stored_chunks;
  fields["checksums"] = info.checksums;
  fields["changed"] = info.changed;
  fields["reference_hash"] = info.reference_hash;
  fields["result_hash"] = info.result_hash;
  return fields;
}

Fields report_fields(const LossyReport& report) {
  Fields fields;
  fields["elements"] = report.elements;
  fields["selected"] = report.selected;
  fields["index_bytes"] = report.index_bytes;
  fields["value_bytes"] = report.value_bytes;
  fields["relative_l2"] = report.relative_l2;
  fields["largest_error"] = report.largest_error;
  fields["sign_agreement"] = report.sign_agreement;
  return fields;
}

DecompressOptions decompress_options(std::uint64_t max_output, int threads) {
  DecompressOptions options;
  options.max_output = max_output;
  options.threads = threads;
  return options;
}

}  // namespace gradwire::python
