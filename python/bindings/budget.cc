#include "gradwire/budget.h"

#include "bindings.h"

namespace gradwire::python {

void bind_budget(nb::module_& module) {
  module.def("is_scale_or_optimizer_state", &is_scale_or_optimizer_state, nb::arg("name"));
  using Methods = std::vector<std::string>;
  using SizeOf = nb::typed<nb::callable, std::uint64_t(nb::any)>;
  nb::class_<BudgetPlanner>(module, "BudgetPlanner")
      .def(nb::init<const CompressOptions&>())
      .def_static("candidates",
                  [] {
                    const auto specs = BudgetPlanner::candidates();
                    return Methods(specs.begin(), specs.end());
                  })
      .def("add",
           [](BudgetPlanner& planner, std::string_view name, const InputBytes& data,
              std::string_view dtype, const Shape& shape) {
             const nb::gil_scoped_release released;
             planner.add(name,
                         {.dtype = parse_dtype(dtype), .shape = shape, .data = span_of(data)});
           })
      .def("fit_size",
           [](const BudgetPlanner& planner, std::uint64_t bytes, const SizeOf& size_of) {
             const auto call = [&](const BudgetPlan& plan) {
               return nb::cast<std::uint64_t>(size_of(plan.methods));
             };
             return planner.fit_size(bytes, call).methods;
           })
      .def("fit_error", [](const BudgetPlanner& planner, double error) {
        return planner.fit_error(error).methods;
      });
}

}  // namespace gradwire::python
