// Local checkpoints and the headers of their files.
#include "gradwire/checkpoint.h"

#include <nanobind/stl/filesystem.h>
#include <nanobind/stl/function.h>
#include <nanobind/stl/map.h>

#include "bindings.h"
#include "gradwire/continuation.h"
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
      .def_ro("name", &Entry::name)
      .def_ro("dtype", &Entry::dtype)
      .def_ro("shape", &Entry::shape)
      .def_ro("size", &Entry::bytes);
  nb::class_<Header>(module, "SafetensorsHeader")
      .def_ro("entries", &Header::entries)
      .def_prop_ro("data", [](const Header& header) {
        return nb::bytes(header.bytes.data(), header.bytes.size());
      });
  module.def("make_safetensors_header", &safetensors::make_aligned_header);
  module.def("read_safetensors_header", &safetensors::read_header);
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
      .def("add_obsolete", &StagedFiles::add_obsolete)
      .def("spare_mounted", &StagedFiles::spare_mounted)
      .def("commit", &StagedFiles::commit, nb::arg("is_atomic"), released)
      .def("discard", &StagedFiles::discard, released);
}

void acquire_interruptibly(versioning::CheckpointLock& lock,
                           const std::function<void(const std::string&)>& announce) {
  const nb::gil_scoped_release released;
  const auto check_signals = [] {
    const nb::gil_scoped_acquire acquired;
    if (PyErr_CheckSignals() != 0) throw nb::python_error();
  };
  lock.acquire(check_signals, announce);
}

}  // namespace

void bind_checkpoint(nb::module_& module) {
  using std::filesystem::path;
  using versioning::Checkpoint, versioning::CheckpointLock, versioning::CheckpointPlan,
      versioning::DeltaEntry, versioning::LocalModel;
  bind_safetensors(module);
  bind_staging(module);
  nb::class_<DeltaEntry>(module, "DeltaEntry")
      .def(nb::init<std::string, std::uint64_t, bool, std::uint64_t, std::uint64_t>())
      .def_ro("name", &DeltaEntry::name)
      .def_ro("size", &DeltaEntry::bytes)
      .def_ro("result_hash", &DeltaEntry::result_hash);
  module.def("walk_back", &versioning::walk_back);
  nb::class_<LocalModel>(module, "LocalModel")
      .def_ro("shards", &LocalModel::shards)
      .def_ro("index", &LocalModel::index);
  module.def("has_tensor_extension",
             [](const path& file) { return versioning::has_tensor_extension(file.native()); });
  module.def("is_shard_index", &versioning::is_shard_index);
  module.def("is_named_like_model", &versioning::is_named_like_model);
  module.def("match_names", &versioning::match_names);
  module.def("plan_folder", &versioning::plan_folder);
  module.def("find_local_model", &versioning::find_local_model);
  nb::class_<CheckpointLock>(module, "CheckpointLock")
      .def(nb::init<path, bool>())
      .def("acquire", &acquire_interruptibly)
      .def("release", &CheckpointLock::release);
  nb::class_<versioning::OfferedTensor>(module, "OfferedTensor")
      .def(nb::init<safetensors::Entry, std::size_t>());
  nb::class_<CheckpointPlan>(module, "CheckpointPlan")
      .def_ro("shards", &CheckpointPlan::shards)
      .def_ro("copied", &CheckpointPlan::copied)
      .def_ro("not_copied", &CheckpointPlan::not_copied)
      .def_ro("unplaced", &CheckpointPlan::unplaced)
      .def_ro("kept", &CheckpointPlan::kept)
      .def_ro("obsolete", &CheckpointPlan::obsolete)
      .def_prop_ro("access_like",
                   [](const CheckpointPlan& plan) {
                     return plan.access_like.empty() ? std::nullopt
                                                     : std::optional(plan.access_like);
                   })
      .def_ro("warnings", &CheckpointPlan::warnings);
  nb::class_<Checkpoint>(module, "Checkpoint")
      .def(nb::init<path, path, bool>())
      .def("names", &Checkpoint::names)
      .def("plan", &Checkpoint::plan);
}

}  // namespace gradwire::python
