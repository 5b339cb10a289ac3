#include "store/run_folder.h"

#include <algorithm>
#include <charconv>

#include "base/bytes.h"
#include "base/fail.h"
#include "base/mapping.h"
#include "gradwire/frame.h"

namespace gradwire::runs {
namespace {

namespace fs = std::filesystem;

constexpr std::uint8_t kVersion = 3;

/// A file's name with a slash, which no name has, for each number, and the first of those.
struct Pattern {
  explicit Pattern(const fs::path& path) {
    const std::string name = path.filename();
    for (std::string_view rest = name; !rest.empty();) {
      std::uint64_t number = 0;
      const auto [end, error] = std::from_chars(rest.begin(), rest.end(), number);
      const bool is_number = error == std::errc() && (rest[0] != '0' || end == rest.begin() + 1);
      if (is_number && !first) first = number;
      text += is_number ? '/' : rest[0];
      rest.remove_prefix(is_number ? static_cast<std::size_t>(end - rest.begin()) : 1);
    }
  }

  std::string text;
  std::optional<std::uint64_t> first;
};

/// `gradwire compress` gives a user's file checkpoint-5.model the name of a save's archive.
bool is_compressed_file(const fs::path& path) {
  try {
    return ArchiveReader(Mapping(path).bytes()).source_kind() != SourceKind::none;
  } catch (const Error&) {
    return false;
  }
}

std::optional<std::uint64_t> generation_of(const fs::path& path) {
  const Pattern name(path);
  for (const std::string kind : {"state-/-/.gwav", "unfinished", "complete"})
    if (name.text == "checkpoint-/." + kind) return name.first;
  const bool is_archive =
      name.text == "checkpoint-/.model.gw" || name.text == "checkpoint-/.training.gw";
  return is_archive && !is_compressed_file(path) ? name.first : std::nullopt;
}

// Each of these writes or reads a field, so that one function has the order of all.

template <typename Stream, typename Item>
void code_field(Stream& stream, std::vector<Item>& items);

void code_field(ByteWriter& out, std::uint64_t number) { out.varint(number); }
void code_field(ByteReader& in, std::uint64_t& number) { number = in.varint("number"); }
void code_field(ByteReader& in, bool& flag) { flag = in.count("flag", 1) != 0; }
void code_field(ByteWriter& out, const std::string& text) {
  out.varint(text.size());
  out.bytes(bytes_of(text));
}
void code_field(ByteReader& in, std::string& text) {
  const ByteSpan bytes = in.bytes("text", in.count("length", in.left()));
  text.assign(bytes.begin(), bytes.end());
}
void code_field(auto& stream, OptimizerIndex& own) {
  code_field(stream, own.kind);
  code_field(stream, own.is_opaque);
  code_field(stream, own.groups);
}
void code_field(auto& stream, ObjectIndex& own) {
  code_field(stream, own.name);
  code_field(stream, own.writer);
  code_field(stream, own.spec);
  code_field(stream, own.steps);
  code_field(stream, own.state_hashes);
  code_field(stream, own.optimizers);
  code_field(stream, own.rank_states);
}
void code_field(auto& stream, Index& own) {
  code_field(stream, own.step);
  code_field(stream, own.stamp);
  code_field(stream, own.objects);
}

/// A list grows with the bytes that are read, so a damaged count allocates nothing.
template <typename Stream, typename Item>
void code_field(Stream& stream, std::vector<Item>& items) {
  std::uint64_t count = items.size();
  code_field(stream, count);
  for (std::size_t i = 0; i < count; ++i)
    code_field(stream, i < items.size() ? items[i] : items.emplace_back());
}

}  // namespace

fs::path Generation::file(const std::string& kind) const {
  return folder / formatted("checkpoint-{}.{}", number, kind);
}

fs::path Generation::state(std::size_t object, std::size_t rank) const {
  return file(formatted("state-{}-{}.gwav", object, rank));
}

bool is_own_file(const fs::path& path) {
  return path.filename() == kFirstIndexName || generation_of(path);
}

Listing list_generations(const fs::path& folder) {
  Listing listing;
  for (const fs::path& path : fs::directory_iterator(folder))
    if (const auto number = generation_of(path)) listing[*number].insert(path);
  return listing;
}

void remove_generations(const fs::path& folder,
                        const std::function<bool(std::uint64_t)>& is_removed) try {
  std::error_code error;
  // In the order of names, a model goes before its states, and the note of an unfinished save last.
  for (const auto& [number, paths] : list_generations(folder))
    for (const fs::path& path : paths)
      if (is_removed(number)) fs::remove(path, error);
} catch (const fs::filesystem_error&) {  // NOLINT(*-empty-catch): the next save tries again
}

void remove_first_format(const fs::path& folder) try {
  if (!fs::exists(folder / kFirstIndexName)) return;
  for (const fs::path& path : std::vector<fs::path>(fs::directory_iterator(folder), {}))
    if (Pattern(path).text == "state-/-/.gwav") fs::remove(path);
  fs::remove(folder / kFirstIndexName);
} catch (const fs::filesystem_error&) {  // NOLINT(*-empty-catch): the next save tries again
}

Index Index::parse(const Bytes& bytes) {
  ByteReader in(bytes);
  const unsigned version = in.u8("version");
  if (version != 2 && version != kVersion) {
    fail(ErrorKind::unsupported, "the checkpoint has version {}, this build reads up to {}",
         version, kVersion);
  }
  Index index;
  code_field(in, index);
  if (version > 2) index.model_hash = in.u64("model's hash");
  in.expect_end("checkpoint's index");
  return index;
}

Bytes Index::bytes() const {
  Bytes bytes{model_hash ? kVersion : std::uint8_t{2}};
  ByteWriter out(bytes);
  Index own = *this;
  code_field(out, own);
  if (model_hash) out.u64(*model_hash);
  return bytes;
}

}  // namespace gradwire::runs
