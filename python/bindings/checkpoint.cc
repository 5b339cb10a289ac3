// Local checkpoints and the headers of their files.
#include <nanobind/stl/filesystem.h>
#include <nanobind/stl/function.h>
#include <nanobind/stl/map.h>

#include "bindings.h"
#include "files/io/access.h"
#include "gradwire/safetensors.h"
#include "gradwire/staging.h"
#include "store/run_reader.h"

namespace gradwire::python {
namespace {

void bind_safetensors(nb::module_& module) {
  using safetensors::Entry, safetensors::Header;
  nb::class_<Entry>(module, "SafetensorsEntry")
      .def("__init__",
           [](Entry* self, const std::string& name, std::string_view dtype, const Shape& shape) {
             new (self) Entry(safetensors::entry_for(name, parse_dtype(dtype), shape));
           })
      .def_ro("name", &Entry::name);
  nb::class_<Header>(module, "SafetensorsHeader")
      .def_ro("entries", &Header::entries)
      .def_prop_ro("data", [](const Header& header) {
        return nb::bytes(header.bytes.data(), header.bytes.size());
      });
  module.def("make_safetensors_header", &safetensors::make_aligned_header);
}

void bind_staging(nb::module_& module) {
  using staging::StagedFiles;
  const nb::call_guard<nb::gil_scoped_release> released;
  module.def("create_temporary_for", &staging::create_temporary_for, released);
  nb::class_<files::Access>(module, "Access")
      .def(nb::init<>())
      .def("limit",
           [](files::Access& access, const std::filesystem::path& source) {
             access &= files::Access::of(source);
           })
      .def("limit_to_store",
           [](files::Access& access, const std::filesystem::path& manifest) {
             access &= files::Access::of_store(manifest);
           })
      .def("is_public", &files::Access::is_public)
      .def("give", &files::Access::give, nb::arg("descriptor"), nb::arg("path"));
  nb::class_<StagedFiles>(module, "StagedFiles")
      .def(nb::init<std::filesystem::path>())
      .def("add", &StagedFiles::add)
      .def("has_temporary", &StagedFiles::has_temporary)
      .def("commit", &StagedFiles::commit, nb::arg("is_atomic"), released)
      .def("discard", &StagedFiles::discard, released);
}

}  // namespace

void bind_checkpoint(nb::module_& module) {
  // It returns a new descriptor of the model's archive, or -1, and a warning.
  module.def("open_trained_model", [](const std::filesystem::path& folder) {
    const nb::gil_scoped_release released;
    auto found = runs::find_archives(folder);
    auto& own = found.checkpoint;
    return std::pair(own ? ::dup(own->held.hold(own->model.path)) : -1, found.warning);
  });
  bind_safetensors(module);
  bind_staging(module);
}

}  // namespace gradwire::python
