// gradwire checkout: a version of a store as a file or a folder.
#include <filesystem>
#include <numeric>

#include <fmt/format.h>

#include "commands/commands.h"
#include "formats/restored_file.h"
#include "io/errors.h"
#include "store/continued_version.h"
#include "store/model_update.h"
#include "store/version_store.h"

namespace gradwire::cli {
namespace {

/// The entries that the output is made of. Adds the local files that may hold earlier versions.
std::vector<std::size_t> needed_entries(const FrameFile& frame, const CheckoutFlags& flags,
                                        LocalTensors& local) {
  const std::string& output = flags.output.output;
  const bool is_whole_folder = names_folder(output) && holds_folder(frame);
  const bool has_layout = frame.kind() == SourceKind::files;
  // Tied tensors are no part of a file, but of a conversion.
  std::vector<std::size_t> entries(is_whole_folder ? 0 : frame.tensor_count());
  std::iota(entries.begin(), entries.end(), 0);
  for (const std::string& place : {output, flags.from}) {
    if (!place.empty()) local.add_model(place);
  }
  if (!has_layout || (names_folder(output) && !is_whole_folder)) return entries;
  for (const LayoutFile& file : frame.layout().files) {
    if (file.path.empty() == is_whole_folder) continue;
    for (const Segment& segment : file.segments) entries.push_back(segment.entry);
    if (!is_whole_folder) continue;
    local.add_file(std::filesystem::path(output) / file.path);
    if (!flags.from.empty()) local.add_file(std::filesystem::path(flags.from) / file.path);
  }
  return entries;
}

void write_version(const FrameFile& frame, const CheckoutFlags& flags) {
  const OutputFlags& output = flags.output;
  if (names_folder(output.output)) {
    if (holds_folder(frame)) return write_restored_folder(frame, output);
    return update_model(frame, flags.from, output);
  }
  const Destination destination{output.output, output.force, true};
  if (needs_conversion(frame, output.output)) {
    write_converted(frame, destination, output.quiet);
    if (!output.quiet) print("wrote the weights only, converted to a .safetensors file\n");
    return;
  }
  write_restored(frame, destination, flags.folder, output.quiet);
  if (holds_folder(frame) && !output.quiet && !is_standard_stream(output.output)) {
    print("wrote the weights only; -o FOLDER/ restores every file of this version\n");
  }
}

void checkout(const CheckoutFlags& flags) {
  const OutputFlags& output = flags.output;
  if (output.output.empty()) {
    fail(ErrorKind::invalid_argument, "checkout needs -o: a file, a folder, or - for stdout");
  }
  if (is_same_file(output.output, flags.folder))
    fail(ErrorKind::invalid_argument, "-o names the store itself");
  if (!flags.from.empty() && !std::filesystem::exists(flags.from))
    fail_errno("cannot open " + flags.from, ENOENT);
  VersionStore store(flags.folder);
  store.open();
  const int threads = thread_count(flags.threads);
  const bool may_continue = !flags.from.empty() || std::filesystem::exists(output.output);
  LocalTensors local;
  const auto needed = [&](const FrameFile& frame) { return needed_entries(frame, flags, local); };
  // Open files stay readable when a writer removes them, so only opening is retried.
  std::unique_ptr<ContinuedVersion> continued;
  std::optional<StoredVersion> anchored;
  std::uint64_t version = 0;
  for (int attempt = 1; continued == nullptr && !anchored; ++attempt) {
    try {
      version = store.index().find(flags.version).version;
      if (may_continue) continued = ContinuedVersion::open(store, version, threads, local, needed);
      if (continued == nullptr) anchored.emplace(store, version, threads);
    } catch (const Error&) {
      if (attempt == kReadAttempts || !store.index().refresh()) throw;
    }
  }
  write_version(anchored ? anchored->frame() : continued->frame(), flags);
  if (output.quiet || is_standard_stream(output.output) || !may_continue) return;
  print(anchored ? fmt::format("version {}, restored from an anchor\n", version)
                 : fmt::format("version {}, restored from local files and {} bytes of deltas\n",
                               version, with_separators(continued->bytes())));
}

}  // namespace

int run_checkout(const CheckoutFlags& flags) {
  return guarded(flags.folder, [&] { checkout(flags); });
}

}  // namespace gradwire::cli
