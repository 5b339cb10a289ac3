#include "mpi/averager/checkpoint_folder.h"

#include <cerrno>
#include <charconv>
#include <fcntl.h>

#include "base/fail.h"
#include "base/hash.h"
#include "gradwire/staging.h"
#include "mpi/averager/other_calls.h"
#include "store/system_calls.h"

namespace gradwire::mpi {
namespace {

namespace fs = std::filesystem;

constexpr std::uint32_t kIndexMagic = 0x4b435747;  // "GWCK"
constexpr std::uint8_t kIndexVersion = 1;
constexpr const char* kIndexName = "checkpoint.gwck";
constexpr std::string_view kStatePrefix = "state-";
constexpr std::string_view kStateSuffix = ".gwav";
constexpr mode_t kFileMode = 0666;

fs::path state_path(const fs::path& folder, std::uint64_t generation, std::size_t rank) {
  return folder / formatted("{}{}-{}{}", kStatePrefix, generation, rank, kStateSuffix);
}

/// Returns the generation of a rank's state, and nothing for any other file.
std::optional<std::uint64_t> generation_of(const fs::path& path) {
  const std::string name = path.filename().string();
  if (!name.starts_with(kStatePrefix) || !name.ends_with(kStateSuffix)) return std::nullopt;
  std::uint32_t generation = 0;
  const auto [end, error] =
      std::from_chars(name.data() + kStatePrefix.size(), name.data() + name.size(), generation);
  return error == std::errc() && *end == '-' ? std::optional(generation) : std::nullopt;
}

/// It leaves out a bit, so that it fits into a rank's slot.
std::uint64_t state_hash(ByteSpan state) { return hash64(state) >> 1U; }

void write_and_flush(const staging::OpenFile& file, const fs::path& path,
                     std::initializer_list<ByteSpan> parts) {
  for (ByteSpan rest : parts) {
    while (!rest.empty()) {
      const ssize_t written = ::write(file.get(), rest.data(), rest.size());
      if (written < 0 && errno != EINTR) staging::fail_to_write(path, errno);
      if (written > 0) rest = rest.subspan(static_cast<std::size_t>(written));
    }
  }
  if (::fsync(file.get()) != 0 && !staging::is_unsupported(errno))
    staging::fail_to_write(path, errno);
}

Bytes read_whole_file(const fs::path& path) {
  const std::string text = staging::read_text(path);
  return {text.begin(), text.end()};
}

void replace_index(const fs::path& folder, std::uint64_t generation,
                   std::span<const std::uint64_t> hashes, ByteSpan model) {
  Bytes head;
  ByteWriter out(head);
  out.u32(kIndexMagic);
  out.u8(kIndexVersion);
  out.varint(generation);
  out.varint(hashes.size());
  for (const std::uint64_t hash : hashes) out.u64(hash);
  out.u64(hash64(model, hash64(head)));

  const fs::path path = folder / kIndexName;
  const auto [descriptor, temporary] = staging::create_temporary_for(
      path, kFileMode, "", [](const fs::path& /*other*/) { return false; });
  const staging::OpenFile file(descriptor);
  try {
    staging::copy_access(path, descriptor);
    write_and_flush(file, path, {head, model});
    staging::move_into_place(temporary.string(), path.string(), /*is_atomic=*/true);
  } catch (...) {
    std::error_code ignored;
    fs::remove(temporary, ignored);
    throw;
  }
  staging::flush_folder(folder);
}

/// The checkpoint is complete by now, so a file that stays is left to the next one.
void remove_other_generations(const fs::path& folder, std::uint64_t generation) {
  std::error_code error;
  for (fs::directory_iterator entry(folder, error); !error && entry != fs::directory_iterator();
       entry.increment(error)) {
    std::error_code ignored;
    if (generation_of(entry->path()).value_or(generation) != generation)
      fs::remove(entry->path(), ignored);
  }
}

Checkpoint parse_index(const fs::path& folder, Bytes bytes) {
  const std::string name = (folder / kIndexName).string();
  ByteReader in(bytes);
  if (in.left() < sizeof kIndexMagic || in.u32("magic") != kIndexMagic)
    fail(ErrorKind::corrupt, "{} does not come from save_checkpoint", name);
  if (const unsigned version = in.u8("version"); version != kIndexVersion) {
    fail(ErrorKind::unsupported, "{} has version {}, this build reads {}", name, version,
         kIndexVersion);
  }
  const std::uint64_t generation = in.varint("generation");
  std::vector<std::uint64_t> hashes(in.count("ranks", in.left() / sizeof(std::uint64_t)));
  for (std::uint64_t& hash : hashes) hash = in.u64("state's hash");
  const std::uint64_t seed = hash64(ByteSpan(bytes).first(in.offset()));
  if (const std::uint64_t checksum = in.u64("checksum"); checksum != hash64(in.rest(), seed))
    fail(ErrorKind::corrupt, "{} does not match its checksum", name);

  bytes.erase(bytes.begin(), bytes.begin() + static_cast<std::ptrdiff_t>(in.offset()));
  const auto read = [folder, generation, hashes](unsigned rank) {
    const fs::path path = state_path(folder, generation, rank);
    Bytes state = read_whole_file(path);
    if (state_hash(state) != hashes.at(rank))
      fail(ErrorKind::corrupt, "{} is damaged, or is from another checkpoint", path.string());
    return state;
  };
  return {
      .model = std::move(bytes),
      .job = {.ranks = static_cast<unsigned>(hashes.size()), .read = read},
  };
}

}  // namespace

void write_checkpoint(Membership& ranks, const fs::path& folder, ByteSpan model,
                      const std::function<Bytes()>& save) {
  const char* const name = "save_checkpoint";
  const std::uint64_t generation = ranks.gather(name, [&](std::uint64_t& next) {
    if (ranks.rank() != 0) return "";
    fs::create_directories(folder);
    for (const fs::directory_entry& entry : fs::directory_iterator(folder))
      if (const auto found = generation_of(entry.path())) next = std::max(next, *found + 1);
    return "";
  })[0];
  const std::vector<std::uint64_t> hashes = ranks.gather(name, [&](std::uint64_t& hash) {
    const Bytes state = save();
    hash = state_hash(state);
    // Another host may not see the new folder yet.
    fs::create_directories(folder);
    const fs::path path = state_path(folder, generation, ranks.rank());
    const staging::OpenFile file(
        staging::open_without_link(path, O_WRONLY | O_CREAT | O_TRUNC, kFileMode));
    if (!file) staging::fail_to_write(path, errno);
    staging::copy_access(folder / kIndexName, file.get());
    write_and_flush(file, path, {state});
    staging::flush_folder(folder);
    return "";
  });
  ranks.agree(name, [&] {
    if (ranks.rank() != 0) return "";
    staging::flush_folder(folder);
    for (std::size_t rank = 0; rank < hashes.size(); ++rank) {
      if (staging::status_of(state_path(folder, generation, rank))) continue;
      fail(ErrorKind::io, "the state of rank {} is not in {}; all ranks must share that folder",
           rank, folder.string());
    }
    replace_index(folder, generation, hashes, model);
    remove_other_generations(folder, generation);
    return "";
  });
}

std::optional<Checkpoint> read_checkpoint(Membership& ranks, const fs::path& folder) {
  const char* const name = "load_checkpoint";
  Bytes index;
  const std::uint64_t exists = ranks.gather(name, [&](std::uint64_t& found) {
    found = ranks.rank() == 0 && staging::status_of(folder / kIndexName) ? 1 : 0;
    if (found != 0) index = read_whole_file(folder / kIndexName);
    return "";
  })[0];
  if (exists == 0) return std::nullopt;
  index = broadcast_any_bytes(ranks, kIndexName, std::move(index), 0);
  std::optional<Checkpoint> checkpoint;
  ranks.agree(name, [&] {
    checkpoint = parse_index(folder, std::move(index));
    return "";
  });
  return checkpoint;
}

}  // namespace gradwire::mpi
