#include "methods/policy/planner.h"

#include <nanobind/stl/array.h>

#include "bindings.h"

namespace gradwire::python {

void bind_planner(nb::module_& module) {
  using nb::literals::operator""_a;
  nb::enum_<Route>(module, "Route")
      .value("two_shot", Route::two_shot)
      .value("gather_merge", Route::gather_merge)
      .value("reduce_scatter", Route::reduce_scatter)
      .value("all_gather", Route::all_gather);
  nb::class_<PolicyStatus>(module, "PolicyStatus")
      .def_ro("is_measuring", &PolicyStatus::is_measuring)
      .def_ro("policy_s", &PolicyStatus::policy_s)
      .def_ro("decisions", &PolicyStatus::decisions)
      .def_ro("spec", &PolicyStatus::spec)
      .def_ro("reason", &PolicyStatus::reason)
      .def_ro("summary", &PolicyStatus::summary)
      .def_ro("predicted_step_s", &PolicyStatus::predicted_step_s);
  nb::class_<PlannerOptions>(module, "PlannerOptions")
      .def(nb::init<>())
      .def_rw("names", &PlannerOptions::names)
      .def_rw("world", &PlannerOptions::world)
      .def_rw("every", &PlannerOptions::every)
      .def_rw("guess", &PlannerOptions::guess)
      .def_rw("piece_bytes", &PlannerOptions::piece_bytes)
      .def_rw("plans_tensors", &PlannerOptions::plans_tensors);
  nb::class_<Planner>(module, "Planner")
      .def(nb::init<const PlannerOptions&, unsigned>(), "options"_a, "threads"_a = 1)
      .def_static("codings", &Planner::codings)
      .def_prop_ro("candidate", &Planner::candidate)
      .def_prop_ro("wants_gradients", &Planner::wants_gradients)
      .def_prop_ro("decides", &Planner::decides)
      .def("assign",
           [](const Planner& planner, std::string_view bucket, const GroupedShapes& shapes,
              std::uint32_t first_group) {
             std::vector<BucketTensor> tensors = bucket_tensors(shapes);
             planner.assign(bucket, tensors, first_group);
             std::vector<std::pair<std::uint32_t, std::uint32_t>> assigned;
             assigned.reserve(tensors.size());
             for (const BucketTensor& tensor : tensors)
               assigned.emplace_back(tensor.group, tensor.partitions);
             return assigned;
           })
      .def("observe",
           [](Planner& planner, std::string_view bucket, std::string_view dtype,
              const GroupedShapes& shapes, const InputBytes& data, Route route) {
             planner.observe(bucket, parse_dtype(dtype), bucket_tensors(shapes), span_of(data),
                             route);
           })
      .def("numbers", &Planner::numbers)
      .def(
          "end_step",
          [](Planner& planner, const std::vector<std::int64_t>& combined, double step_s,
             double exchange_s, double exposed_s, double last_s) {
            planner.end_step(
                {
                    .step_s = step_s,
                    .exchange_s = exchange_s,
                    .exposed_s = exposed_s,
                    .last_s = last_s,
                },
                combined);
          },
          "combined"_a, "step_s"_a, "exchange_s"_a, "exposed_s"_a, "last_s"_a)
      .def("fail_step", &Planner::fail_step)
      .def("status", &Planner::status)
      .def("save", [](const Planner& planner) { return to_bytes(planner.save()); })
      .def("load", [](Planner& planner, const nb::bytes& bytes) {
        planner.load({static_cast<const std::uint8_t*>(bytes.data()), bytes.size()});
      });
}

}  // namespace gradwire::python
