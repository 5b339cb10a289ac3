// The rule by which saved residuals move to another layout of the ranks.
#include "methods/inheritance.h"

#include <nanobind/stl/tuple.h>

#include "bindings.h"
#include "methods/state.h"

namespace gradwire::python {
namespace {

template <typename Float>
using FlatFloats = nb::ndarray<Float, nb::ndim<1>, nb::c_contig, nb::device::cpu>;
/// The members of a Shard, and the first and the number of the rows that a rank codes of it.
using ShardFields = std::tuple<unsigned, unsigned, Shape, Shape, Shape,
                               std::optional<std::pair<std::uint64_t, std::uint64_t>>>;

lossy::Shard shard_of(const ShardFields& fields) {
  const auto& [replica, replicas, padded, offsets, sizes, rows] = fields;
  const lossy::Shard shard{
      .replica = replica,
      .replicas = replicas,
      .padded = padded,
      .offsets = offsets,
      .sizes = sizes,
  };
  return rows ? shard.rows(rows->first, rows->second) : shard;
}

template <typename Float>
std::span<Float> floats_of(const FlatFloats<Float>& array) {
  return {array.data(), array.size()};
}

}  // namespace

void bind_inheritance(nb::module_& module) {
  using lossy::Inheritance;
  using Input = const FlatFloats<const float>&;
  using Output = const FlatFloats<float>&;
  nb::class_<Inheritance>(module, "Inheritance")
      .def(
          "__init__",
          [](Inheritance* self, const ShardFields& source, const ShardFields& target,
             LossyArray kind) { new (self) Inheritance(shard_of(source), shard_of(target), kind); })
      .def_prop_ro("size", &Inheritance::size)
      .def("cut", [](const Inheritance& self, Input array, Output part) {
        self.cut(floats_of(array), floats_of(part));
      });
  module.def(
      "inherit",
      [](LossyState& state, const std::string& name, const ShardFields& target, LossyArray kind,
         const std::vector<std::pair<ShardFields, FlatFloats<const float>>>& parts) {
        lossy::Heir heir(exchange::LossyParameters::of(state).coders.at(name), shard_of(target),
                         shard_of(parts.at(0).first).replicas);
        for (const auto& [source, part] : parts) heir.take(shard_of(source), kind, floats_of(part));
        heir.finish(kind);
      });
  module.def("afresh_warning", &lossy::afresh_warning);
}

}  // namespace gradwire::python
