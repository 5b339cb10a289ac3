// The index of a version store, over a storage back end written in Python.
#include "gradwire/store.h"

#include <utility>

#include "bindings.h"
#include "gradwire/error.h"

namespace gradwire::python {
namespace {

using nb::literals::operator""_a;

/// Forwards to a gradwire._weights.index.IndexStorage.
class PythonStorage : public versioning::Storage {
 public:
  explicit PythonStorage(nb::object backend) : backend_(std::move(backend)) {}

  std::optional<std::string> read(const std::string& name) override {
    const nb::gil_scoped_acquire acquired;  // An update of a checkpoint reads without the GIL.
    const nb::object found = backend_.attr("read")(name);
    if (found.is_none()) return std::nullopt;
    const nb::bytes content(found);
    return std::string(content.c_str(), content.size());
  }
  void write(const std::string& name, const std::string& content) override {
    backend_.attr("write")(name, wrap(content));
  }
  void remove(const std::string& name) override { backend_.attr("remove")(name); }
  std::vector<std::string> names() override {
    const nb::gil_scoped_acquire acquired;
    return nb::cast<std::vector<std::string>>(backend_.attr("names")());
  }
  bool is_full() override { return nb::cast<bool>(backend_.attr("is_full")); }
  bool replace(const std::string& name, const std::optional<std::string>& expected,
               const std::string& content) override {
    nb::object before = nb::none();
    if (expected) before = wrap(*expected);
    return nb::cast<bool>(backend_.attr("replace")(name, before, wrap(content)));
  }
  std::optional<versioning::FileStatus> examine_file(const std::string& name,
                                                     bool may_read) override {
    try {
      const nb::object found = backend_.attr("examine_file")(name, may_read);
      return nb::cast<std::optional<versioning::FileStatus>>(found);
    } catch (const nb::python_error& error) {
      if (!error.matches(PyExc_OSError)) throw;
      throw Error(ErrorKind::io, nb::str(error.value()).c_str());
    }
  }

 private:
  static nb::bytes wrap(const std::string& text) { return nb::bytes(text.data(), text.size()); }

  nb::object backend_;
};

void bind_version_file(nb::module_& module) {
  using versioning::VersionFile;
  using Count = std::uint64_t;
  using Text = std::string;
  nb::class_<VersionFile>(module, "VersionFile")
      .def(nb::init<Count, std::optional<Count>, Count, Text, Count, Text, Text>(), "version"_a,
           "base"_a.none(), "bytes"_a, "hash"_a, "dense_bytes"_a, "state"_a, "tag"_a)
      .def_ro("version", &VersionFile::version)
      .def_ro("base", &VersionFile::base)
      .def_ro("bytes", &VersionFile::bytes)
      .def_ro("dense_bytes", &VersionFile::dense_bytes)
      .def_ro("state", &VersionFile::state)
      .def_rw("tag", &VersionFile::tag)
      .def_prop_ro("name", &VersionFile::name)
      .def(
          "check",
          [](const VersionFile& file, const InputBytes& data) { file.check(span_of(data)); },
          "data"_a.noconvert(), nb::call_guard<nb::gil_scoped_release>());
  nb::class_<versioning::HashedTensor>(module, "HashedTensor")
      .def(nb::init<Text, Text, Shape, Count>());
  module.def("state_hash", &versioning::state_hash, "tensors"_a);
  module.def(
      "hash_text", [](const InputBytes& data) { return versioning::hash_text(span_of(data)); },
      "data"_a.noconvert(), nb::call_guard<nb::gil_scoped_release>());
  module.def("unique_tag", &versioning::unique_tag);
  nb::class_<versioning::FileStatus>(module, "FileStatus")
      .def(nb::init<std::optional<Count>, std::optional<Text>>(), "bytes"_a.none(),
           "hash"_a.none());
  module.def(
      "examine_local_file",
      [](const nb::bytes& file, bool may_read) {
        const std::string path = file.c_str();
        const nb::gil_scoped_release released;
        return versioning::examine_local_file(path, may_read);
      },
      "path"_a, "may_read"_a);
}

}  // namespace

void bind_store(nb::module_& module) {
  using versioning::FolderLock, versioning::Index, versioning::Plan;
  bind_version_file(module);
  bind_checkpoint(module);
  nb::class_<Plan>(module, "StorePlan")
      .def_ro("version", &Plan::version)
      .def_ro("base", &Plan::base)
      .def_ro("needs_anchor", &Plan::needs_anchor)
      .def_ro("tag", &Plan::tag);
  nb::class_<PythonStorage>(module, "Storage").def(nb::init<nb::object>(), "backend"_a);
  nb::class_<Index>(module, "StoreIndex")
      .def(nb::init<PythonStorage&>(), "storage"_a, nb::keep_alive<1, 2>())
      .def("refresh", &Index::refresh)
      .def("exists", &Index::exists)
      .def("newest", &Index::newest)
      .def("find", &Index::find, "version"_a.none())
      .def("files", &Index::files)
      .def("route", &Index::route, "version"_a, "without"_a, "held"_a.none())
      .def("plan", &Index::plan, "version"_a, "anchor_every"_a, "rewind"_a)
      .def("commit", &Index::commit, "added"_a, "keep"_a.none())
      .def("prune", &Index::prune, "keep"_a)
      .def("warning", &Index::warning);
  nb::class_<FolderLock>(module, "FolderLock")
      .def(
          "__init__",
          [](FolderLock* lock, const nb::bytes& folder) {
            const std::string path = folder.c_str();
            const nb::gil_scoped_release released;
            new (lock) FolderLock(path);
          },
          "folder"_a)
      .def_prop_ro("is_held", &FolderLock::is_held)
      .def("release", &FolderLock::release);
}

}  // namespace gradwire::python
