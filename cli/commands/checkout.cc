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

/// A version that was published in the output's format is restored byte for byte. Any other one
/// supplies only the tensors of a checkpoint, but -f overwrites a file that it does not fill.
void write_version(const FrameFile& frame, const CheckoutFlags& flags, OutputLock& lock) {
  const OutputFlags& output = flags.output;
  if (names_folder(output.output)) return update_folder(frame, flags.from, output, lock);
  if (has_extension(output.output, ".safetensors") &&
      is_checkpoint_file(frame, flags.from, output.output)) {
    const std::optional<std::string> lost = lost_tensor(frame, output.output);
    if (!lost && (frame.kind() == SourceKind::none || needs_conversion(frame, output.output)))
      return update_file(frame, flags.from, output);
    if (lost && output.force)
      report(output.output,
             "warning: it is replaced by a file that lacks tensor " + in_quotes(*lost));
  }
  const Destination destination{
      .path = output.output, .overwrite = output.force, .follows_link = true, .keeps_same = true};
  if (frame.kind() == SourceKind::none && has_extension(output.output, ".safetensors"))
    return write_converted(frame, destination, output.quiet);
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

/// A version that is continued from local tensors if possible, and else restored from an anchor.
class OpenedVersion {
 public:
  /// `local` is null if there is nothing to continue from.
  OpenedVersion(VersionStore& store, std::optional<std::uint64_t> wanted,
                const CheckoutFlags& flags, LocalTensors* local,
                const ContinuedVersion::Fallback& fallback) {
    const int threads = thread_count(flags.threads);
    const auto needed = [&](const FrameFile& file) { return needed_entries(file, flags, *local); };
    // Open files stay readable when a writer removes them, so only opening is retried.
    for (int attempt = 1; continued_ == nullptr && anchored_ == nullptr; ++attempt) {
      try {
        number_ = store.index().find(wanted).version;
        if (local != nullptr)
          continued_ = ContinuedVersion::open(store, number_, threads, *local, needed, fallback);
        if (continued_ == nullptr)
          anchored_ = std::make_unique<StoredVersion>(store, number_, threads);
      } catch (const Error&) {
        if (attempt == kReadAttempts || !store.index().refresh()) throw;
      }
    }
  }

  std::uint64_t number() const { return number_; }
  const FrameFile& frame() const { return anchored_ ? anchored_->frame() : continued_->frame(); }
  std::string origin() const {
    if (anchored_) return "an anchor";
    return fmt::format("local files and {} bytes of deltas", with_separators(continued_->bytes()));
  }

 private:
  std::uint64_t number_ = 0;
  std::unique_ptr<ContinuedVersion> continued_;
  std::unique_ptr<StoredVersion> anchored_;
};

void checkout(const CheckoutFlags& flags) {
  const OutputFlags& output = flags.output;
  if (output.output.empty()) {
    fail(ErrorKind::invalid_argument, "checkout needs -o: a file, a folder, or - for stdout");
  }
  if (is_same_file(output.output, flags.folder))
    fail(ErrorKind::invalid_argument, "-o names the store itself");
  if (!flags.from.empty() && !std::filesystem::exists(flags.from))
    fail_errno("cannot open " + flags.from, ENOENT);
  // The newest version and the local tensors are looked up only after another writer has finished.
  OutputLock lock(output.output, names_folder(output.output), true);
  if (std::filesystem::is_directory(output.output) || has_extension(output.output, ".safetensors"))
    lock.acquire();
  VersionStore store(flags.folder);
  store.open();
  const bool may_continue = !flags.from.empty() || std::filesystem::exists(output.output);
  LocalTensors local;
  std::optional<OpenedVersion> version, reopened;
  std::optional<FrameReferences> results;
  const auto fallback = [&]() -> const References& {
    if (results) return *results;
    reopened.emplace(store, version->number(), flags, &local, nullptr);
    return results.emplace(reopened->frame());
  };
  version.emplace(store, flags.version, flags, may_continue ? &local : nullptr, fallback);
  write_version(version->frame(), flags, lock);
  if (output.quiet || is_standard_stream(output.output) || !may_continue) return;
  print(fmt::format("version {}, restored from {}\n", version->number(),
                    reopened ? reopened->origin() : version->origin()));
}

}  // namespace

int run_checkout(const CheckoutFlags& flags) {
  return guarded(flags.folder, [&] { checkout(flags); });
}

}  // namespace gradwire::cli
