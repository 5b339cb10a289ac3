// The exchanges on a GPU. Addresses and streams are numbers, as PyTorch gives them.
#include <nanobind/stl/tuple.h>

#include "bindings.h"
#include "device/exchange.h"
#include "device/planner.h"
#include "device/trials.h"

namespace gradwire::python {
namespace {

void bind_device_exchange(nb::module_& module) {
  using namespace nb::literals;
  using namespace device;
  nb::enum_<Operation>(module, "DeviceOperation")
      .value("all_reduce", Operation::all_reduce)
      .value("reduce_scatter", Operation::reduce_scatter)
      .value("all_gather", Operation::all_gather);
  nb::class_<SumRule>(module, "SumRule")
      .def(nb::init<u64, float, float, u32>(), "ring_chunk"_a = 0, "before"_a = 1, "after"_a = 1,
           "divides"_a = 0);
  nb::class_<PeerMove>(module, "PeerMove")
      .def_ro("party", &PeerMove::party)
      .def_ro("send_at", &PeerMove::send_at)
      .def_ro("send_bytes", &PeerMove::send_bytes)
      .def_ro("receive_at", &PeerMove::receive_at)
      .def_ro("receive_bytes", &PeerMove::receive_bytes);
  nb::class_<PhaseBytes>(module, "PhaseBytes")
      .def_ro("original", &PhaseBytes::original)
      .def_ro("sent", &PhaseBytes::sent)
      .def_ro("padding", &PhaseBytes::padding);
  nb::class_<Traffic>(module, "DeviceTraffic")
      .def_ro("reduction", &Traffic::reduction)
      .def_ro("gather", &Traffic::gather)
      .def_ro("has_repeated", &Traffic::has_repeated);
  nb::class_<Series>(module, "DeviceSeries").def(nb::init<>());
  nb::class_<device::Exchange>(module, "DeviceExchange")
      .def(
          "__init__",
          [](device::Exchange* self, Device& gpu, Series& series, Operation operation,
             std::string_view dtype, Address input, Address output, u64 count, u32 party,
             u32 parties, const SumRule& rule, u32 number) {
            const Request request{
                .operation = operation,
                .dtype = parse_dtype(dtype),
                .input = input,
                .output = output,
                .count = count,
                .stride = count,
                .party = party,
                .parties = parties,
                .rule = rule,
                .number = number,
            };
            new (self) device::Exchange(gpu, series, request);
          },
          nb::keep_alive<1, 3>())
      .def_prop_ro("workspace_bytes", &device::Exchange::workspace_bytes)
      .def(
          "next",
          [](device::Exchange& exchange, Address workspace, Address stream) {
            return exchange.next(workspace, pointer_to(stream));
          },
          nb::call_guard<nb::gil_scoped_release>())
      .def("check", &device::Exchange::check)
      .def_prop_ro("traffic", &device::Exchange::traffic);
}

void bind_device_planner(nb::module_& module) {
  using device::DevicePlanner;
  nb::class_<DevicePlanner>(module, "DevicePlanner")
      .def(nb::init<PlannerOptions, double>())
      .def_prop_ro("candidate", &DevicePlanner::candidate)
      .def_prop_ro("decides", &DevicePlanner::decides)
      .def("note_bytes", &DevicePlanner::note_bytes)
      .def("numbers", &DevicePlanner::numbers)
      .def("end_step",
           [](DevicePlanner& planner, const std::vector<std::int64_t>& combined, double step_s,
              double exchange_s, double /*exposed_s*/, double /*last_s*/) {
             planner.end_step({.step_s = step_s, .exchange_s = exchange_s}, combined);
           })
      .def("fail_step", &DevicePlanner::fail_step)
      .def("status", &DevicePlanner::status)
      .def("save", [](const DevicePlanner& planner) { return to_bytes(planner.save()); })
      .def("load", [](DevicePlanner& planner, const nb::bytes& bytes) {
        planner.load({static_cast<const std::uint8_t*>(bytes.data()), bytes.size()});
      });
}

}  // namespace

void bind_device(nb::module_& module) {
  using namespace device;
  module.attr("MOST_DEVICE_NODES") = kMostParties;
  nb::class_<Device>(module, "Gpu")
      .def(
          "coding_s",
          [](Device& gpu, Address stream) { return measure_kernels(gpu, pointer_to(stream)); },
          nb::call_guard<nb::gil_scoped_release>());
  module.def(
      "open_gpu",
      [](int ordinal, Address stream) -> Device& { return open_gpu(ordinal, pointer_to(stream)); },
      nb::rv_policy::reference, nb::call_guard<nb::gil_scoped_release>());
  bind_device_exchange(module);
  bind_device_planner(module);
}

}  // namespace gradwire::python
