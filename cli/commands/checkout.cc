// gradwire checkout: a version of a store as a file or a folder.
#include "commands/commands.h"
#include "formats/restored_file.h"
#include "io/errors.h"
#include "store/version_store.h"

namespace gradwire::cli {
namespace {

void checkout(const CheckoutFlags& flags) {
  const OutputFlags& output = flags.output;
  if (output.output.empty()) {
    fail(ErrorKind::invalid_argument, "checkout needs -o: a file, a folder, or - for stdout");
  }
  if (is_same_file(output.output, flags.folder))
    fail(ErrorKind::invalid_argument, "-o names the store itself");
  VersionStore store(flags.folder);
  store.open();
  // Open files stay readable when a writer removes them, so only opening is retried.
  std::optional<StoredVersion> version;
  for (int attempt = 1; !version; ++attempt) {
    try {
      version.emplace(store, store.index().find(flags.version).version,
                      thread_count(flags.threads));
    } catch (const Error&) {
      if (attempt == kReadAttempts || !store.index().refresh()) throw;
    }
  }
  const bool is_folder = holds_folder(version->frame());
  if (names_folder(output.output)) {
    if (is_folder) return write_restored_folder(version->frame(), output);
    fail(ErrorKind::invalid_argument,
         "this version was not published as a folder; give a file name with -o");
  }
  const Destination destination{output.output, output.force, true};
  if (needs_conversion(version->frame(), output.output)) {
    write_converted(version->frame(), destination, output.quiet);
    if (!output.quiet) print("wrote the weights only, converted to a .safetensors file\n");
    return;
  }
  write_restored(version->frame(), destination, flags.folder, output.quiet);
  if (is_folder && !output.quiet && !is_standard_stream(output.output)) {
    print("wrote the weights only; -o FOLDER/ restores every file of this version\n");
  }
}

}  // namespace

int run_checkout(const CheckoutFlags& flags) {
  return guarded(flags.folder, [&] { checkout(flags); });
}

}  // namespace gradwire::cli
