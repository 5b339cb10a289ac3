// Local checkpoints and the headers of their files.
#include <nanobind/stl/filesystem.h>
#include <nanobind/stl/function.h>
#include <nanobind/stl/map.h>

#include "bindings.h"
#include "files/io/errors.h"
#include "files/update/model_update.h"
#include "gradwire/staging.h"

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
  module.def("copy_access", [](const std::filesystem::path& from, int descriptor) {
    return staging::copy_access(from, descriptor);
  });
  nb::class_<StagedFiles>(module, "StagedFiles")
      .def(nb::init<std::filesystem::path>())
      .def("add", &StagedFiles::add)
      .def("has_temporary", &StagedFiles::has_temporary)
      .def("commit", &StagedFiles::commit, nb::arg("is_atomic"), released)
      .def("discard", &StagedFiles::discard, released);
}

using Path = std::filesystem::path;

/// A FileError of the store becomes the library's error, so that the update goes around the file.
files::Fetch fetch_by(nb::handle backend, const char* method) {
  return [backend, method](const std::string& name) {
    const nb::gil_scoped_acquire acquired;
    try {
      const auto data =
          std::make_shared<InputBytes>(nb::cast<InputBytes>(backend.attr(method)(name)));
      return files::SharedBytes{.bytes = span_of(*data), .owner = data};
    } catch (const nb::python_error& error) {
      if (!error.matches(nb::module_::import_("gradwire.errors").attr("FileError"))) throw;
      int number = EIO;
      Path path = name;
      std::string text = nb::str(error.value()).c_str();
      nb::try_cast(error.value().attr("strerror"), text);
      nb::try_cast(error.value().attr("errno"), number);
      nb::try_cast(error.value().attr("filename"), path);
      throw files::SystemError(text, number, path);
    }
  };
}

/// `backend` is a gradwire._weights.checkpoint.UpdateCallbacks.
files::UpdateResult update_checkpoint(versioning::Index& index, nb::handle backend,
                                      files::UpdateRequest request) {
  const auto notify_by = [backend](const char* method) {
    return nb::cast<decltype(files::Listener::warn)>(backend.attr(method));
  };
  request.fetch = fetch_by(backend, "fetch");
  request.fetch_start = fetch_by(backend, "fetch_start");
  request.listener.warn = notify_by("warn");
  request.listener.announce_wait = notify_by("announce_wait");
  request.listener.advance = [](std::uint64_t /*bytes*/) {
    const nb::gil_scoped_acquire acquired;
    if (PyErr_CheckSignals() != 0) throw nb::python_error();
  };
  const nb::gil_scoped_release released;
  return files::update_checkpoint(index, request);
}

}  // namespace

void bind_checkpoint(nb::module_& module) {
  using files::UpdateRequest, files::UpdateResult;
  bind_safetensors(module);
  bind_staging(module);
  nb::class_<UpdateRequest>(module, "UpdateRequest")
      .def(nb::init<Path, bool, Path, std::optional<std::uint64_t>, int>(), nb::arg("output"),
           nb::arg("is_folder"), nb::arg("start"), nb::arg("version").none(), nb::arg("threads"))
      .def_rw("is_subset", &UpdateRequest::is_subset)
      .def_rw("rename", &UpdateRequest::rename);
  nb::class_<UpdateResult>(module, "UpdateResult")
      .def_ro("version", &UpdateResult::version)
      .def_ro("used", &UpdateResult::used)
      .def_ro("skipped", &UpdateResult::skipped)
      .def_ro("unreadable", &UpdateResult::unreadable)
      .def_ro("not_copied", &UpdateResult::not_copied);
  module.def("update_checkpoint", &update_checkpoint);
}

}  // namespace gradwire::python
