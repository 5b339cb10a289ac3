// The extension module gradwire._core: conversions and calls, no logic.
#include "api/plugin_sizes.h"
#include "base/environment.h"
#include "base/memory_limits.h"
#include "base/threads/cores.h"
#include "bindings.h"
#include "gradwire/gradwire.h"
#include "training/link.h"
#include "transport/nccl_encryption.h"

NB_MODULE(_core, module) {
  using namespace gradwire::python;
  module.doc() = "Bindings of the C++ library; use the package gradwire instead.";
  module.def("version", &gradwire_version);
  module.def("usable_cores", &gradwire::usable_cores, nanobind::arg("ranks") = 1);
  module.def("coding_pays", [](double link_s, double coding_s, double size_fraction) {
    return gradwire::training::coding_pays(
        {.link_s = link_s, .coding_s = coding_s, .size_fraction = size_fraction});
  });
  module.def("available_memory", &gradwire::available_memory);
  module.def("is_disabled", &gradwire::is_disabled);
  module.def("environment_warnings", &gradwire::environment_warnings);
  module.def("must_respect_nccl_encryption",
             [] { return gradwire::transport::must_respect_nccl_encryption(); });
  module.def("coded_size_of_sums", [](const InputBytes& values) {
    return gradwire::coded_size_of_sums(span_of(values));
  });
  module.def("coded_size_of_deltas", [](const InputBytes& before, const InputBytes& after) {
    return gradwire::coded_size_of_deltas(span_of(before), span_of(after));
  });
  nanobind::set_leak_warnings(false);  // the library never prints
  bind_errors();
  bind_functions(module);
  bind_contexts(module);
  bind_archives(module);
  bind_exchange(module);
  bind_multiplexer(module);
  bind_tcp(module);
  bind_exit(module);
  bind_gossip(module);
  bind_budget(module);
  bind_planner(module);
  bind_device(module);
  bind_block_mask(module);
  bind_lossy(module);
  bind_training(module);
  bind_inheritance(module);
  bind_spec(module);
  bind_lgc(module);
  bind_optimus(module);
  bind_deltas(module);
  bind_store(module);
}
