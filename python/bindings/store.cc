// Publishing and restoring versions, over a storage back end written in Python.
#include <utility>

#include <nanobind/stl/filesystem.h>
#include <nanobind/stl/function.h>
#include <nanobind/stl/map.h>
#include <nanobind/stl/tuple.h>

#include "bindings.h"
#include "files/io/errors.h"
#include "files/update/model_update.h"
#include "files/versions/tensor_version.h"
#include "files/versions/verification.h"

namespace gradwire::python {
namespace {

using nb::literals::operator""_a;
using files::StoredVersion, files::Publisher, versioning::VersionFile;
using Path = std::filesystem::path;
using Count = std::uint64_t;
using Released = nb::call_guard<nb::gil_scoped_release>;

/// Forwards to a gradwire._weights.index.IndexStorage. Callers need not hold the GIL.
class PythonStore : public files::VersionStore {
 public:
  PythonStore(nb::object backend, const std::optional<Path>& folder)
      : VersionStore(folder.value_or(Path())), backend_(std::move(backend)) {}

  std::optional<std::string> read(const std::string& name) override {
    const nb::gil_scoped_acquire acquired;
    const nb::object found = backend_.attr("read")(name);
    if (found.is_none()) return std::nullopt;
    const nb::bytes content(found);
    return std::string(content.c_str(), content.size());
  }
  void write(const std::string& name, const std::string& content) override {
    const nb::gil_scoped_acquire acquired;
    backend_.attr("write")(name, wrap(content));
  }
  void remove(const std::string& name) override {
    const nb::gil_scoped_acquire acquired;
    backend_.attr("remove")(name);
  }
  std::vector<std::string> names() override {
    const nb::gil_scoped_acquire acquired;
    return nb::cast<std::vector<std::string>>(backend_.attr("names")());
  }
  bool is_full() override {
    const nb::gil_scoped_acquire acquired;
    return nb::cast<bool>(backend_.attr("is_full"));
  }
  bool replace(const std::string& name, const std::optional<std::string>& expected,
               const std::string& content) override {
    const nb::gil_scoped_acquire acquired;
    nb::object before = nb::none();
    if (expected) before = wrap(*expected);
    return nb::cast<bool>(backend_.attr("replace")(name, before, wrap(content)));
  }
  std::optional<versioning::FileStatus> examine_file(const std::string& name,
                                                     bool may_read) override {
    const nb::gil_scoped_acquire acquired;
    try {
      const nb::object found = backend_.attr("examine_file")(name, may_read);
      return nb::cast<std::optional<versioning::FileStatus>>(found);
    } catch (const nb::python_error& error) {
      if (!error.matches(PyExc_OSError)) throw;
      throw Error(ErrorKind::io, nb::str(error.value()).c_str());
    }
  }
  files::Fetch fetcher() override { return fetch_by("fetch"); }

  /// A GradwireError becomes the library's error, so that a reader goes around the file.
  files::Fetch fetch_by(const char* method) {
    return [this, method](const std::string& name) {
      const nb::gil_scoped_acquire acquired;
      try {
        const auto [array, is_private] =
            nb::cast<std::pair<InputBytes, bool>>(backend_.attr(method)(name));
        const auto owner = std::make_shared<InputBytes>(array);
        return files::SharedBytes{
            .bytes = span_of(array),
            .owner = owner,
            .is_private = is_private,
        };
      } catch (const nb::python_error& error) {
        throw_as_library_error(error, name);
        throw;
      }
    };
  }

  bool upload(std::optional<Count> base, const files::SharedBytes& content, const std::string& name,
              bool must_be_new) {
    using files::SharedBytes;
    const nb::gil_scoped_acquire acquired;
    const nb::capsule owner(new SharedBytes(content),
                            [](void* held) noexcept { delete static_cast<SharedBytes*>(held); });
    const nb::ndarray<nb::numpy, const std::uint8_t, nb::ndim<1>> array(
        content.bytes.data(), {content.bytes.size()}, owner);
    std::vector<std::string> sources;
    if (is_delta(content.bytes)) sources.push_back(index().find(base).name());
    return nb::cast<bool>(backend_.attr("upload")(name, array, must_be_new, sources));
  }

 private:
  static nb::bytes wrap(const std::string& text) { return nb::bytes(text.data(), text.size()); }

  nb::object backend_;
};

/// The tensors of a subscriber. The function returns nothing for one that it does not hold.
class HeldTensors : public files::References {
 public:
  using Function = std::function<std::optional<InputBytes>(const std::string&)>;
  explicit HeldTensors(Function held) : held_(std::move(held)) {}

  bool has(const std::string& /*name*/, DType /*dtype*/, Count /*bytes*/) const override {
    return true;
  }
  void read(const std::string& name, DType /*dtype*/, std::span<std::uint8_t> out) const override {
    const std::optional<InputBytes> data = held_(name);
    if (!data || data->size() != out.size()) throw files::ReferenceError("it was modified");
    std::ranges::copy(span_of(*data), out.begin());
  }

 private:
  Function held_;
};

using GivenTuple = std::tuple<InputBytes, std::string, Shape>;

files::Published publish(Publisher& publisher, PythonStore& store,
                         const files::PublishOptions& options,
                         std::vector<files::GivenTensor> tensors,
                         const std::function<GivenTuple(std::size_t)>& read,
                         const CompressOptions& coding, std::size_t expected_bytes) {
  GivenTuple current;
  files::TensorVersion version{
      .tensors = std::move(tensors),
      .read =
          [&](std::size_t index) {
            current = {};
            const auto& [data, dtype, shape] = current = read(index);
            return TensorView{.dtype = parse_dtype(dtype), .shape = shape, .data = span_of(data)};
          },
      .options = coding,
      .expected_bytes = expected_bytes,
      .save = nullptr,
  };
  return publisher.publish(store, options, [&](const versioning::Plan& plan, StoredVersion* base) {
    version.save = std::bind_front(&PythonStore::upload, &store, plan.base);
    return files::encode_tensors(version, plan, base);
  });
}

void bind_publisher(nb::module_& module) {
  using files::Published;
  nb::class_<files::GivenTensor>(module, "GivenTensor")
      .def(nb::init<std::string, std::size_t, double>(), "name"_a, "first"_a, "error"_a);
  nb::class_<files::PublishOptions>(module, "PublishOptions")
      .def(nb::init<Count, Count, bool, std::optional<Count>, int, bool>(), "version"_a,
           "anchor_every"_a, "rewind"_a, "keep"_a.none(), "threads"_a, "is_locked"_a);
  nb::class_<Published>(module, "Published")
      .def_ro("bytes", &Published::bytes)
      .def_ro("dense_bytes", &Published::dense_bytes)
      .def_ro("elements", &Published::elements)
      .def_ro("changed", &Published::changed)
      .def_ro("has_anchor", &Published::has_anchor);
  nb::class_<Publisher>(module, "Publisher")
      .def(nb::init<Publisher::History>(), "written"_a)
      .def_prop_ro("written", &Publisher::written)
      .def("publish", &publish, Released());
}

void bind_stored_version(nb::module_& module) {
  nb::class_<StoredVersion::Held>(module, "HeldVersion")
      .def(
          "__init__",
          [](StoredVersion::Held* self, Count version, const std::string& state,
             const HeldTensors::Function& tensors, bool is_required) {
            new (self) StoredVersion::Held();
            self->tensors = std::make_shared<HeldTensors>(tensors);
            self->is_required = is_required;
            self->version.version = version;
            self->version.state = state;
          },
          "version"_a, "state"_a, "tensors"_a, "is_required"_a);
  nb::class_<StoredVersion>(module, "StoredVersion")
      .def(nb::init<PythonStore&, Count, int, std::optional<StoredVersion::Held>>(), "store"_a,
           "version"_a, "threads"_a, "held"_a.none(), nb::keep_alive<1, 2>())
      .def(
          "open",
          [](StoredVersion& version) {
            const files::FrameFile& frame = version.open().frame();
            std::vector<std::tuple<std::string, std::string_view, Shape, std::size_t>> tensors;
            for (std::size_t i = 0; i < frame.tensor_count(); ++i) {
              const TensorInfo& info = frame.info(i);
              tensors.emplace_back(info.name, dtype_name(info.dtype), info.shape,
                                   frame.original(i));
            }
            return tensors;
          },
          Released())
      .def(
          "read",
          [](StoredVersion& version, const std::string& name, const OutputBytes& out) {
            version.read(name, span_of(out));
          },
          "name"_a, "out"_a.noconvert(), Released())
      .def("discard", &StoredVersion::discard, "name"_a)
      .def("files", &StoredVersion::files)
      .def("unreadable", &StoredVersion::unreadable);
}

using Notify = decltype(files::Listener::warn);

files::UpdateResult update_checkpoint(PythonStore& store, files::UpdateRequest request,
                                      const Notify& warn, const Notify& announce_wait) {
  request.fetch_start = store.fetch_by("fetch_start");
  request.listener.warn = warn;
  request.listener.announce_wait = announce_wait;
  request.listener.advance = [](Count /*bytes*/) {
    const nb::gil_scoped_acquire acquired;
    if (PyErr_CheckSignals() != 0) throw nb::python_error();
  };
  return files::update_checkpoint(store, request);
}

void bind_update(nb::module_& module) {
  using files::UpdateRequest, files::UpdateResult;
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
  module.def("update_checkpoint", &update_checkpoint, Released());
}

void bind_folders(nb::module_& module) {
  using versioning::FolderLock;
  module.def(
      "hash_text", [](const InputBytes& data) { return versioning::hash_text(span_of(data)); },
      "data"_a.noconvert(), Released());
  nb::class_<versioning::FileStatus>(module, "FileStatus")
      .def(nb::init<std::optional<Count>, std::optional<std::string>>(), "bytes"_a.none(),
           "hash"_a.none());
  module.def(
      "examine_local_file",
      [](const Path& path, bool may_read) {
        return versioning::examine_local_file(path, may_read);
      },
      "path"_a, "may_read"_a, Released());
  nb::class_<FolderLock>(module, "FolderLock")
      .def(nb::init<Path>(), "folder"_a, Released())
      .def_prop_ro("is_held", &FolderLock::is_held)
      .def("release", &FolderLock::release);
}

}  // namespace

void bind_store(nb::module_& module) {
  bind_checkpoint(module);
  bind_folders(module);
  nb::class_<VersionFile>(module, "VersionFile")
      .def_ro("version", &VersionFile::version)
      .def_ro("base", &VersionFile::base)
      .def_ro("bytes", &VersionFile::bytes)
      .def_ro("state", &VersionFile::state);
  using Store = PythonStore;
  nb::class_<Store>(module, "StoreIndex")
      .def(nb::init<nb::object, std::optional<Path>>(), "backend"_a, "folder"_a.none())
      .def("refresh", [](Store& store) { return store.index().refresh(); })
      .def("exists", [](Store& store) { return store.index().exists(); })
      .def("newest", [](Store& store) { return store.index().newest(); })
      .def(
          "find",
          [](Store& store, std::optional<Count> version) { return store.index().find(version); },
          "version"_a.none())
      .def("prune", [](Store& store, Count keep) { return store.index().prune(keep); })
      .def("warning", [](Store& store) { return store.index().warning(); })
      .def(
          "verify",
          [](Store& store, int threads) {
            std::vector<std::string> problems;
            for (const Error& error : files::verify_store(store, decompress_options(0, threads)))
              problems.emplace_back(error.what());
            return problems;
          },
          Released());
  bind_publisher(module);
  bind_stored_version(module);
  bind_update(module);
}

}  // namespace gradwire::python
