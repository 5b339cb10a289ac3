#include "store/run_reader.h"

#include <fcntl.h>

#include <sys/stat.h>

#include "base/fail.h"
#include "gradwire/hash.h"

namespace gradwire::runs {
namespace {

namespace fs = std::filesystem;

std::uint64_t hash_of(const Archive& archive) {
  constexpr std::size_t kFooterSectionBytes = 18;
  RunningHash hash;
  for (std::size_t i = 0; i < archive.reader->size(); ++i) {
    if (archive.reader->original(i) == i) hash_checksums(archive.reader->body(i), hash);
    release_pages(archive.reader->body(i));
  }
  hash_checksums(archive.file->bytes().last(kFooterSectionBytes), hash);
  return hash.digest();
}

void decode(const Archive& archive) {
  for (std::size_t i = 0; i < archive.reader->size(); ++i, release_pages(archive.file->bytes()))
    naming_file(archive.path, [&] { archive.reader->tensor(i); });
}

Search search(const fs::path& folder, const Listing& listing) {
  Search partial;
  std::optional<Error> newest;
  const auto warning = [&] {
    return newest ? formatted("a newer checkpoint is passed over: {}", newest->what()) : "";
  };
  for (const auto& [number, paths] : listing) {
    const Generation files{.folder = folder, .number = number};
    const bool is_unfinished = paths.contains(files.unfinished());
    // Without a choice, reading may wait until the bytes are needed.
    const bool reads = is_unfinished || number != listing.rbegin()->first;
    try {
      Checkpoint own(files);
      if (reads) decode(own.model), decode(own.training);
      try {
        own.check_states(reads);
      } catch (const Error&) {
        if (!partial.checkpoint) partial = {.checkpoint = std::move(own), .warning = warning()};
        throw;
      }
      return {.checkpoint = std::move(own), .warning = warning(), .is_sure = !newest};
    } catch (const Error& error) {
      if (is_unfinished) continue;
      if (error.kind() != ErrorKind::corrupt && error.kind() != ErrorKind::truncated) throw;
      if (!newest) newest = error;
    }
  }
  if (partial.checkpoint || listing.empty()) return partial;
  if (fs::exists(folder / kFirstIndexName)) return {.checkpoint = {}, .warning = warning()};
  if (!newest && listing.begin()->first == 1)
    return {.checkpoint = {}, .warning = folder.string() + " has only an unfinished first save"};
  fail(newest ? newest->kind() : ErrorKind::corrupt,
       "{}; restore the folder's checkpoint, or remove its files to start anew",
       newest ? newest->what() : folder.string() + " has only an unfinished save");
}

}  // namespace

int HeldFiles::hold(const fs::path& path) {
  constexpr std::size_t kMostFiles = 256;
  if (const auto found = files_.find(path); found != files_.end()) return found->second.get();
  OpenFile file(::open(path.c_str(), O_RDONLY | O_CLOEXEC));  // NOLINT(*-vararg)
  if (!file && errno == ENOENT) fail(ErrorKind::corrupt, "{} is missing", path.string());
  if (!file) fail_errno("cannot read " + path.string(), errno, path);
  return files_.size() < kMostFiles ? (files_[path] = std::move(file)).get() : -1;
}

std::shared_ptr<const Mapping> HeldFiles::map(const fs::path& path) {
  const int file = hold(path);
  if (file < 0) return std::make_shared<const Mapping>(path);
  struct stat status = {};
  if (::fstat(file, &status) != 0) fail_errno("cannot read " + path.string(), errno, path);
  return naming_file(path, [&] { return std::make_shared<const Mapping>(file, status.st_size); });
}

std::shared_ptr<const Mapping> HeldFiles::map_state(const fs::path& path, std::uint64_t hash) {
  auto state = map(path);
  if (xxh3_64_in_parts(state->bytes(), release_pages) >> 1U != hash)
    fail(ErrorKind::corrupt, "{} is damaged, or is from another checkpoint", path.string());
  return state;
}

Checkpoint::Checkpoint(Generation generation)
    : files(std::move(generation)),
      model{.path = files.model(), .file = held.map(files.model()), .reader = {}},
      training{.path = files.training(), .file = held.map(files.training()), .reader = {}} {
  for (Archive* own : {&model, &training})
    naming_file(own->path,
                [&] { own->reader = std::make_shared<ArchiveReader>(own->file->bytes()); });
  index = naming_file(training.path, [&] {
    const std::size_t count = training.reader->size();
    if (count == 0 || training.reader->name(count - 1) != kIndexTensor)
      fail(ErrorKind::corrupt, "it does not come from save_checkpoint");
    return Index::parse(training.reader->tensor(count - 1).data);
  });
  if (!index.model_hash) return;
  naming_file(model.path, [&] {
    if (hash_of(model) != index.model_hash)
      fail(ErrorKind::corrupt, "it is damaged, or of another save than {}", training.path.string());
  });
}

void Checkpoint::check_states(bool reads) {
  for (std::size_t k = 0; k < index.objects.size(); ++k) {
    const std::vector<std::uint64_t>& hashes = index.objects[k].state_hashes;
    for (std::size_t rank = 0; rank < hashes.size(); ++rank) {
      held.hold(files.state(k, rank));
      if (reads) held.map_state(files.state(k, rank), hashes[rank]);
    }
  }
}

Search find_checkpoint(const fs::path& folder) {
  if (!fs::is_directory(folder)) return {};
  for (int attempt = 1;; ++attempt) {
    const Listing listing = list_generations(folder);
    const auto is_final = [&] {
      return attempt == kAttempts || list_generations(folder) == listing;
    };
    try {
      Search found = search(folder, listing);
      if (found.is_sure || is_final()) return found;
    } catch (const Error&) {
      if (is_final()) throw;
    }
  }
}

Search find_archives(const fs::path& folder) {
  Search found = find_checkpoint(folder);
  if (found.checkpoint || !fs::exists(folder / kFirstIndexName)) return found;
  fail(ErrorKind::unsupported,
       "this checkpoint is from release 0.18, and has no named tensors; call load_checkpoint and "
       "save_checkpoint once in its program to convert it");
}

void hash_checksums(ByteSpan sections, RunningHash& hash) {
  constexpr std::uint8_t kTrailer = 9;
  constexpr std::uint8_t kFooter = 36;
  for (ByteReader in(sections); in.left() > 0;) {
    const std::uint8_t id = in.u8("section");
    const ByteSpan payload = in.bytes("section", in.varint("length of a section"));
    if (id == kTrailer || id == kFooter) hash.update(payload);
  }
}

}  // namespace gradwire::runs
