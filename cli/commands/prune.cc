// gradwire prune: fewer versions in a store.
#include <fmt/format.h>

#include "commands/commands.h"
#include "io/errors.h"
#include "store/folder_store.h"

namespace gradwire::cli {

int run_prune(const PruneFlags& flags) {
  return guarded(flags.folder, [&] {
    FolderStore store(flags.folder);
    store.open();
    const versioning::FolderLock lock(flags.folder);
    const std::size_t removed = store.index().prune(flags.keep);
    if (const std::string warning = store.index().warning(); !warning.empty())
      report(flags.folder, "warning: " + warning);
    if (flags.quiet) return;
    print(fmt::format("{}: {} files removed, {} versions remain\n", printable(flags.folder),
                      removed, versions_of(store.index().files()).size()));
  });
}

}  // namespace gradwire::cli
