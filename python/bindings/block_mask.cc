#include "methods/experimental/mpd/block_mask.h"

#include "bindings.h"

namespace gradwire::python {

void bind_block_mask(nb::module_& module) {
  nb::class_<BlockAxis>(module, "BlockAxis")
      .def(nb::init<std::vector<std::uint32_t>, std::uint32_t>())
      .def_static("random", &BlockAxis::random)
      .def_prop_ro("order", &BlockAxis::order)
      .def_prop_ro("sizes", &BlockAxis::sizes)
      .def_prop_ro("padded", &BlockAxis::padded)
      .def_prop_ro("slots", &BlockAxis::slots);
  module.def("block_positions", [](const BlockAxis& rows, const BlockAxis& columns) {
    std::vector<std::int64_t> positions = block_positions(rows, columns);
    return nb::ndarray<nb::numpy, std::int64_t>(positions.data(), {positions.size()}).cast();
  });
}

}  // namespace gradwire::python
