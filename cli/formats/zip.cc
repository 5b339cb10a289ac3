#include "formats/zip.h"

#include <algorithm>
#include <utility>

#include "files/formats/cursor.h"
#include "files/formats/deflate.h"
#include "formats/torch.h"
#include "formats/zip_members.h"

namespace gradwire::cli {
namespace {

using Coding = ZipMember::Coding;

std::uint64_t field_at(ByteSpan bytes, std::size_t offset, std::size_t width) {
  return Cursor(bytes.subspan(offset), "zip").integer(width);
}

/// Debian's minizip took the marker of a zip64 field, 2^32 - 1, for the size or the offset.
void ignore_zip64(ByteSpan zip, std::vector<ZipMember>& members) {
  const std::vector<ByteSpan> entries = directory_entries(zip, members);
  std::vector<ZipMember> found;
  for (std::size_t i = 0; i < members.size(); ++i) {
    ZipMember& member = members[i];
    if (field_at(entries[i], 42, 4) == UINT32_MAX) continue;
    if (field_at(entries[i], 20, 4) == UINT32_MAX) {
      if (member.name.ends_with(".npy") || member.data.size() < UINT32_MAX) continue;
      member.data = member.data.first(UINT32_MAX);
    }
    found.push_back(std::move(member));
  }
  members = std::move(found);
}

/// A distributed checkpoint is one zip file per tensor, concatenated. PyTorch ends each with the
/// three zip64 end records, the second of which gives the offset of the first.
std::size_t last_zip_size(ByteSpan bytes) {
  constexpr std::size_t kRecord64 = 56;
  constexpr std::size_t kLocator = 20;
  constexpr std::size_t kRecord = 22;
  constexpr std::size_t kAll = kRecord64 + kLocator + kRecord;
  if (bytes.size() < kAll) return bytes.size();
  Cursor locator(bytes.last(kLocator + kRecord), "zip");
  const bool is_zip64 = as_text(locator.take(8)).starts_with("PK\6\7");
  return is_zip64 ? std::min<std::uint64_t>(locator.integer(8), bytes.size() - kAll) + kAll
                  : bytes.size();
}

void check_coding(const ZipMember& member) {
  if (member.coding == Coding::other)
    fail(ErrorKind::limit, "it is encrypted, or compressed by another method than deflate");
  if (member.coding == Coding::deflated && member.size / kMaxDeflateRatio > member.data.size())
    fail(ErrorKind::corrupt, "it claims more bytes than its deflate stream can hold");
}

Contents read_arrays(const ZipMember& member) {
  Contents contents;
  if (member.coding == Coding::stored) {
    contents = read_npy(member.data);
  } else {
    contents.tensors.push_back(read_deflated_npy(member.data, member.size));
    if (auto& inflated = contents.tensors.back().inflated) inflated->crc = member.crc;
  }
  const std::string key = member.name.substr(0, std::min(member.name.rfind('.'), kMaxKeyBytes));
  for (SourceTensor& array : contents.tensors) array.name.replace(0, kSingleName.size(), key);
  release_pages(member.data);
  return contents;
}

/// Appends what `read` returns. `place` precedes its errors, including the one that it may throw.
void add_part(const std::string& place, const std::function<Contents()>& read, Contents& all) {
  Contents part;
  try {
    part = read();
  } catch (const Error& error) {
    part.unread.push_back(error);
  }
  std::ranges::move(part.tensors, std::back_inserter(all.tensors));
  std::ranges::move(part.notes, std::back_inserter(all.notes));
  for (const Error& error : part.unread)
    all.unread.emplace_back(error.kind(), place + error.what());
}

/// The tensors of the first torch.save pickle, or else the arrays.
Contents member_contents(const std::vector<ZipMember>& members, Parser parser) {
  const auto is_readable = [&](const ZipMember& m) {
    return m.coding == Coding::stored ||
           (m.coding == Coding::deflated && parser == Parser::current &&
            m.size / kMaxDeflateRatio <= m.data.size());
  };
  ZipMembers readable;
  for (const ZipMember& member : members) {
    if (is_readable(member)) readable.emplace(member.name, member);
  }
  const auto is_pickle = [](const ZipMember& m) { return m.name.ends_with("/data.pkl"); };
  const auto pickle = std::ranges::find_if(
      members, [&](const ZipMember& m) { return is_pickle(m) && is_readable(m); });
  Contents contents;
  for (const ZipMember& member : members) {
    if (!is_pickle(member) && !member.name.ends_with(".npy")) continue;
    const auto read = [&] {
      if (pickle != members.end() && &member == &*pickle)
        return torch_contents(readable, member.name.substr(0, member.name.rfind('/') + 1), parser);
      if (pickle != members.end())
        fail(ErrorKind::limit, "only the tensors of the first torch.save pickle are listed");
      check_coding(member);
      if (is_pickle(member))
        fail(ErrorKind::limit, "the file was zipped again after torch.save; load and save it");
      return read_arrays(member);
    };
    add_part(fmt::format("zip member {}: ", in_quotes(member.name)), read, contents);
  }
  return contents;
}

std::vector<ByteSpan> split_zips(ByteSpan bytes) {
  std::vector<ByteSpan> zips;
  for (; !bytes.empty(); bytes = bytes.first(bytes.size() - zips.back().size())) {
    release_pages(zips.emplace_back(bytes.last(last_zip_size(bytes))));
  }
  std::ranges::reverse(zips);
  return zips;
}

/// The offset of a member's CRC-32 in its data descriptor, or else in its local header.
std::size_t local_crc_offset(ByteSpan zip, const ZipMember& member, ByteSpan entry) {
  constexpr unsigned kHasDescriptor = 8;
  constexpr std::size_t kHeader = 30;
  const auto start = static_cast<std::size_t>(member.data.data() - zip.data());
  if ((field_at(entry, 8, 2) & kHasDescriptor) != 0) {
    const std::size_t end = start + member.data.size();
    return end + (as_text(zip).substr(end).starts_with("PK\7\10") ? 4 : 0);
  }
  for (std::size_t size = kHeader; size <= start; ++size) {
    Cursor header(zip.subspan(start - size), "zip");
    if (!as_text(header.take(kHeader - 4)).starts_with("PK\3\4")) continue;
    const std::uint64_t name_bytes = header.integer(2);
    if (kHeader + name_bytes + header.integer(2) == size) return start - size + 14;
  }
  return zip.size();
}

void update_checksums_of(ByteSpan zip, std::size_t zip_offset, OutputFile& output) {
  std::vector<ZipMember> members;
  try {
    members = list_members(zip);
  } catch (const Error&) {
    return;  // so it had no tensors either, and its bytes are exact
  }
  const std::vector<ByteSpan> entries = directory_entries(zip, members);
  for (std::size_t i = 0; i < members.size(); ++i) {
    const ZipMember& member = members[i];
    if (member.coding != Coding::stored || member.data.empty()) continue;
    const std::uint32_t crc = crc32_of(member.data);
    Bytes field;
    for (unsigned shift = 0; shift < 32; shift += 8)
      field.push_back(static_cast<std::uint8_t>(crc >> shift));
    const auto central = static_cast<std::size_t>(entries[i].data() - zip.data()) + 16;
    for (const std::size_t at : {local_crc_offset(zip, member, entries[i]), central}) {
      if (at <= zip.size() - 4 && field_at(zip, at, 4) == member.crc)
        output.overwrite(zip_offset + at, field);
    }
  }
}

}  // namespace

void update_zip_checksums(OutputFile& output) {
  const ByteSpan file = output.content();
  if (!as_text(file).starts_with("PK\3\4")) return;
  for (const ByteSpan zip : split_zips(file))
    update_checksums_of(zip, zip.data() - file.data(), output);
}

Contents zip_contents(ByteSpan bytes, Parser parser) {
  const std::vector<ByteSpan> zips = split_zips(bytes);
  Contents all;
  for (std::size_t i = 0; i < zips.size(); ++i) {
    const auto read = [&] {
      std::vector<ZipMember> members = list_members(zips[i]);
      if (parser == Parser::legacy_without_zip64) ignore_zip64(zips[i], members);
      Contents contents = member_contents(members, parser);
      for (SourceTensor& tensor : contents.tensors) {
        if (zips.size() > 1) tensor.name = fmt::format("{}/{}", i, tensor.name);
      }
      return contents;
    };
    add_part(zips.size() > 1 ? fmt::format("part {}: ", i) : "", read, all);
    release_pages(zips[i]);
  }
  return all;
}

}  // namespace gradwire::cli
