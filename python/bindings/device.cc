// The exchanges on a GPU. Addresses and streams are numbers, as PyTorch gives them.
#include <nanobind/stl/tuple.h>

#include "bindings.h"
#include "device/exchange.h"
#include "device/planner.h"
#include "device/sparse/bucket.h"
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
  nb::class_<Schedule>(module, "DeviceSchedule")
      .def_prop_ro("workspace_bytes", &Schedule::workspace_bytes)
      .def(
          "next",
          [](Schedule& schedule, Address workspace, Address stream) {
            return schedule.next(workspace, pointer_to(stream));
          },
          nb::call_guard<nb::gil_scoped_release>())
      .def("check", &Schedule::check, nb::call_guard<nb::gil_scoped_release>());
  nb::class_<device::Exchange, Schedule>(module, "DeviceExchange")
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
      .def_prop_ro("traffic", &device::Exchange::traffic);
}

using DeviceElements = std::pair<device::Address, std::string_view>;

device::sparse::Elements device_elements(const DeviceElements& elements) {
  return {.address = elements.first, .dtype = parse_dtype(elements.second)};
}

void begin_sparse(device::sparse::Bucket& bucket, LossyState& state, const LossyBucket& plan,
                  unsigned position, const DeviceElements& values,
                  const std::vector<std::tuple<std::size_t, DeviceElements, bool>>& carried,
                  std::optional<double> loss_scale, double factor, std::optional<double> keep,
                  float learning_rate_ratio, unsigned number) {
  device::sparse::BucketStep step{
      .values = device_elements(values),
      .loss_scale = loss_scale,
      .factor = factor,
      .facts = {.keep = keep, .learning_rate_ratio = learning_rate_ratio},
      .number = number,
  };
  for (const auto& [tensor, mean, has_overflowed] : carried) {
    step.carried.push_back(
        {.tensor = tensor, .values = device_elements(mean), .has_overflowed = has_overflowed});
  }
  bucket.begin(state, plan, position, step);
}

void bind_sparse_bucket(nb::module_& module) {
  using namespace nb::literals;
  using device::sparse::Bucket;
  using device::sparse::Memory;
  /// Arrays share the memory with this, and may be freed on any thread without the GIL.
  struct SharedMemory {
    std::shared_ptr<Memory> memory;
  };
  module.attr("RESERVE_BYTES") = device::sparse::kReserveBytes;
  module.def("why_not_on_device", &device::sparse::why_not_on_device);
  nb::class_<SharedMemory>(module, "DeviceMemory")
      .def("__init__",
           [](SharedMemory* self, device::Device& gpu, device::Address stream,
              std::size_t reserve_bytes, device::Address apart) {
             auto memory = std::make_shared<Memory>(gpu, device::pointer_to(stream), reserve_bytes,
                                                    device::pointer_to(apart));
             new (self) SharedMemory{std::move(memory)};
           })
      .def(
          "swap_streams", [](const SharedMemory& self) { self.memory->swap_streams(); },
          nb::call_guard<nb::gil_scoped_release>());
  nb::class_<Bucket, device::Schedule>(module, "SparseBucket")
      .def("__init__",
           [](Bucket* self, const SharedMemory& shared) { new (self) Bucket(shared.memory); })
      .def("begin", &begin_sparse, "state"_a, "plan"_a, "position"_a, "values"_a, "carried"_a,
           "loss_scale"_a.none(), "factor"_a, "keep"_a.none(), "learning_rate_ratio"_a, "number"_a,
           nb::call_guard<nb::gil_scoped_release>())
      .def("mean_norms", &Bucket::mean_norms)
      .def_prop_ro("overflows", &Bucket::overflows)
      .def_prop_ro("has_repeated", &Bucket::has_repeated)
      .def("refusal",
           [](const Bucket& bucket) -> std::optional<std::pair<int, std::string>> {
             const std::optional<Error>& error = bucket.refusal();
             if (!error) return std::nullopt;
             return std::pair(static_cast<int>(error->kind()), error->what());
           })
      .def("stats", [](const Bucket& bucket) { return exchange_fields(bucket.stats()); });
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
  bind_sparse_bucket(module);
  bind_device_planner(module);
}

}  // namespace gradwire::python
