#include "store/readers.h"

#include <fmt/format.h>

#include "io/errors.h"
#include "io/text.h"

namespace gradwire::cli {
namespace {

constexpr const char* kFirstReadersName = ".gradwire-readers";

std::optional<Rights> rights_of(const FolderStore& store) {
  return staging::rights_of(store.folder() / versioning::kManifestName);
}

std::string readers_text(const Rights& rights) {
  std::string text = "owner";
  const auto add = [&](unsigned bits, std::string_view kind, unsigned id) {
    if ((bits & rights.mask() & 4U) != 0) text += fmt::format(" {}:{}", kind, id);
  };
  add(rights.group_bits, "group", rights.group.value_or(0));
  for (const auto& [id, bits] : rights.groups) add(bits, "group", id);
  for (const auto& [id, bits] : rights.users) add(bits, "user", id);
  return text + ((rights.other_bits() & 4U) != 0 ? " others\n" : "\n");
}

}  // namespace

void check_readers(FolderStore& store, const Access& sources) {
  const std::optional<Rights> rights = rights_of(store);
  if (!rights) return;
  // Only those who may enter all folders around the store can read it.
  Access rest = sources;
  for (auto folder = std::filesystem::canonical(store.folder()); folder.has_relative_path();
       folder = folder.parent_path())
    rest = rest.beyond(folder);
  const std::optional<std::string> source = rest.closed_source(*rights);
  if (!source) return;
  const std::optional<std::string> first = store.read(kFirstReadersName);
  if (first && first != readers_text(*rights)) return;
  fail(ErrorKind::io,
       fmt::format("not publishing {}, which is closed to users who may read the store; open it to "
                   "them (chmod go+rX), close the store (chmod go-rwx), or put an empty file {} "
                   "into the store to publish private sources from now on",
                   printable(*source), kFirstReadersName));
}

void note_first_readers(FolderStore& store, const Access& sources) {
  const std::optional<Rights> rights = rights_of(store);
  if (!rights || (rights->common_bits() & 4U) != 0) return;
  if (!store.read(kFirstReadersName)) store.write(kFirstReadersName, readers_text(*rights));
  Rights usual{.group = rights->group};
  usual.set_mode(staging::mode_of_new(store.folder() / versioning::kManifestName, 0666U));
  if (const std::optional<std::string> source = sources.closed_source(usual)) {
    terminal().warn(store.folder(),
                    fmt::format("the new store is private, because {} is; if other users are to "
                                "read it, run chmod -R go+rX on the store once",
                                printable(*source)));
  }
}

}  // namespace gradwire::cli
