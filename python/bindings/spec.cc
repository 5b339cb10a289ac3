// Spec strings: the parser of training, the patterns of rules, and the specs of saved states.
#include "training/spec.h"

#include "base/name_patterns.h"
#include "bindings.h"
#include "methods/resuming.h"

namespace gradwire::python {
namespace {

using training::TrainingSpec;

std::optional<std::string_view> torch_name_of_cast(const TrainingSpec& spec) {
  if (!spec.cast) return std::nullopt;
  return *spec.cast == DType::bf16 ? "bfloat16" : "float16";
}

void bind_training_spec(nb::module_& module) {
  using namespace nb::literals;
  nb::class_<TrainingSpec>(module, "TrainingSpec")
      .def_static("parse", &TrainingSpec::parse, "text"_a)
      .def_ro("given", &TrainingSpec::given)
      .def_ro("text", &TrainingSpec::canonical)
      .def_ro("method", &TrainingSpec::method)
      .def_prop_ro("cast", &torch_name_of_cast)
      .def_ro("is_lossy", &TrainingSpec::is_lossy)
      .def_ro("has_rules", &TrainingSpec::has_rules)
      .def_prop_ro("is_auto", &TrainingSpec::is_auto)
      .def_prop_ro("is_blockwise", &TrainingSpec::is_blockwise)
      .def_ro("every", &TrainingSpec::every)
      .def_ro("bits", &TrainingSpec::bits)
      .def_ro("codec", &TrainingSpec::codec)
      .def_ro("options", &TrainingSpec::options)
      .def_ro("threads", &TrainingSpec::threads)
      .def_ro("has_state", &TrainingSpec::has_state)
      .def_ro("momentum", &TrainingSpec::momentum)
      .def("beside_lossy_rules", &TrainingSpec::beside_lossy_rules)
      .def("candidates", &TrainingSpec::candidates, "has_plain_order"_a)
      .def("level", &TrainingSpec::level, "fallback"_a)
      .def("compress_options", &TrainingSpec::piece_options, "level"_a = 2);
}

}  // namespace

void bind_spec(nb::module_& module) {
  using namespace nb::literals;
  bind_training_spec(module);
  module.def("matches_pattern", &matches_pattern, "pattern"_a, "name"_a);
  module.def("escape_pattern", &escape_pattern, "name"_a);
  module.def(
      "nearest_tensor",
      [](std::string_view pattern, const std::vector<std::string>& names) {
        return nearest_tensor(pattern, names);
      },
      "pattern"_a, "names"_a);
  nb::enum_<lossy::Defaults>(module, "Defaults")
      .value("plain", lossy::Defaults::plain)
      .value("until_0_17", lossy::Defaults::until_0_17)
      .value("tuned", lossy::Defaults::tuned);
  module.def("resumes", &lossy::resumes, "spec"_a, "saved"_a, "defaults"_a);
  module.def("spec_in_use", &lossy::spec_in_use, "state"_a);
  module.def(
      "saved_spec", [](const InputBytes& bytes) { return lossy::saved_spec(span_of(bytes)); },
      "state"_a.noconvert());
  module.def(
      "open_state", [](const InputBytes& bytes) { return lossy::open_state(span_of(bytes)); },
      "state"_a.noconvert());
}

}  // namespace gradwire::python
