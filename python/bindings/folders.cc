// The parts of the command that restore a published folder.
#include <nanobind/stl/filesystem.h>

#include "bindings.h"
#include "formats/layout.h"
#include "io/output_folder.h"
#include "io/weight_names.h"

namespace gradwire::python {
namespace {

void bind_layout(nb::module_& module) {
  using cli::LayoutEntry, cli::LayoutFile, cli::Transform;
  nb::class_<cli::Segment>(module, "Segment")
      .def_ro("entry", &cli::Segment::entry)
      .def_ro("size", &cli::Segment::bytes);
  nb::class_<LayoutFile>(module, "LayoutFile")
      .def_prop_ro("path", [](const LayoutFile& file) { return std::filesystem::path(file.path); })
      .def_prop_ro("is_main", [](const LayoutFile& file) { return file.path.empty(); })
      .def_ro("is_folder", &LayoutFile::is_folder)
      .def_prop_ro("mode", [](const LayoutFile& file) { return file.attributes.mode; })
      .def_prop_ro("modified",
                   [](const LayoutFile& file) {
                     const timespec& time = file.attributes.modified;
                     return std::pair(time.tv_sec, time.tv_nsec);
                   })
      .def_ro("segments", &LayoutFile::segments);
  nb::class_<LayoutEntry>(module, "LayoutEntry")
      .def_ro("size", &LayoutEntry::bytes)
      .def_prop_ro("is_zstd",
                   [](const LayoutEntry& entry) { return entry.transform == Transform::zstd; })
      .def_prop_ro("is_verbatim", &LayoutEntry::is_verbatim)
      .def("decompress",
           [](const LayoutEntry& entry, const InputBytes& frame) {
             cli::Bytes block(entry.bytes);
             cli::zstd_decompress(span_of(frame), block);
             return to_array(std::move(block));
           })
      .def("to_file_bytes", [](const LayoutEntry& entry, const InputBytes& elements,
                               std::string_view dtype, const Shape& shape) {
        cli::Bytes data(elements.data(), elements.data() + elements.size());
        cli::to_file_bytes(entry, parse_dtype(dtype), shape, data);
        return to_array(std::move(data));
      });
  nb::class_<cli::Layout>(module, "Layout")
      .def_ro("entries", &cli::Layout::entries)
      .def_ro("files", &cli::Layout::files);
}

}  // namespace

void bind_folders(nb::module_& module) {
  using cli::OutputFolder, std::filesystem::path;
  bind_layout(module);
  module.def("find_stale_weights", &cli::find_stale_weights);
  nb::class_<OutputFolder>(module, "OutputFolder")
      .def("__init__",
           [](OutputFolder* self, const path& root, const std::vector<cli::LayoutFile>& files) {
             new (self) OutputFolder(root, cli::folders_in(files), true);
           })
      .def("prepare", [](OutputFolder& self, const path& file) { return path(self.prepare(file)); })
      .def("inherit_access", &OutputFolder::inherit_access)
      .def("adopt_root", &OutputFolder::adopt_root)
      .def("create_empty", &OutputFolder::create_empty)
      .def("finish", &OutputFolder::finish)
      .def("restore_modes", &OutputFolder::restore_modes);
}

}  // namespace gradwire::python
