#include "formats/zip_members.h"

#include <algorithm>
#include <dlfcn.h>
#include <memory>
#include <new>
#include <zip.h>  // libzip

#include "files/formats/cursor.h"
#include "io/errors.h"

namespace gradwire::cli {
namespace {

// A shared libzip is loaded at its first use, so that nodes without it can still start jobs.
#ifdef GRADWIRE_LIBZIP_FILE
void* libzip_function(const char* name) {
  static void* const library = [] {
    void* const where_built = ::dlopen(GRADWIRE_LIBZIP_FOLDER "/" GRADWIRE_LIBZIP_FILE, RTLD_NOW);
    return where_built != nullptr ? where_built : ::dlopen(GRADWIRE_LIBZIP_FILE, RTLD_NOW);
  }();
  void* const function = library == nullptr ? nullptr : ::dlsym(library, name);
  if (function != nullptr) return function;
  throw MissingLibrary("zip files such as .npz and .pt need " GRADWIRE_LIBZIP_FILE
                       "; install libzip, or gradwire's wheel");
}

#define GRADWIRE_LIBZIP(name)                                                                  \
  [] {                                                                                         \
    static auto* const function = reinterpret_cast<decltype(&(name))>(libzip_function(#name)); \
    return function;                                                                           \
  }()
#else
#define GRADWIRE_LIBZIP(name) name
#endif

/// libzip does not tell where the data of a member are, but shows it by reading them from this.
struct WatchedBytes {
  ByteSpan bytes;
  std::uint64_t position = 0;
  std::uint64_t last_read = 0;
  zip_error_t error = {};

  zip_int64_t serve(void* data, zip_uint64_t size, zip_source_cmd_t command) {
    switch (command) {
      case ZIP_SOURCE_SUPPORTS:
        return ZIP_SOURCE_SUPPORTS_SEEKABLE;
      case ZIP_SOURCE_OPEN:
        position = 0;
        return 0;
      case ZIP_SOURCE_READ:
        size = std::min<std::uint64_t>(size, bytes.size() - position);
        std::ranges::copy(bytes.subspan(position, size), static_cast<std::uint8_t*>(data));
        last_read = position;
        position += size;
        return static_cast<zip_int64_t>(size);
      case ZIP_SOURCE_SEEK: {
        const auto to = GRADWIRE_LIBZIP(zip_source_seek_compute_offset)(position, bytes.size(),
                                                                        data, size, &error);
        if (to < 0) return -1;
        position = to;
        return 0;
      }
      case ZIP_SOURCE_TELL:
        return static_cast<zip_int64_t>(position);
      case ZIP_SOURCE_STAT:
        static_cast<zip_stat_t*>(data)->size = bytes.size();
        static_cast<zip_stat_t*>(data)->valid |= ZIP_STAT_SIZE;
        return sizeof(zip_stat_t);
      case ZIP_SOURCE_ERROR:
        return GRADWIRE_LIBZIP(zip_error_to_data)(&error, data, size);
      default:  // close and free
        return 0;
    }
  }
};

using ZipOwner = std::unique_ptr<zip_t, void (*)(zip_t*)>;

ZipOwner open_zip(WatchedBytes& file) {
  const auto serve = [](void* self, void* data, zip_uint64_t size, zip_source_cmd_t command) {
    return static_cast<WatchedBytes*>(self)->serve(data, size, command);
  };
  zip_error_t error = {};
  zip_source_t* const source = GRADWIRE_LIBZIP(zip_source_function_create)(serve, &file, &error);
  if (source == nullptr) throw std::bad_alloc();
  ZipOwner zip(GRADWIRE_LIBZIP(zip_open_from_source)(source, ZIP_RDONLY, &error),
               GRADWIRE_LIBZIP(zip_discard));
  if (zip != nullptr) return zip;
  GRADWIRE_LIBZIP(zip_source_free)(source);
  const std::string reason = GRADWIRE_LIBZIP(zip_error_strerror)(&error);
  GRADWIRE_LIBZIP(zip_error_fini)(&error);
  fail(ErrorKind::corrupt, fmt::format("the zip file is incomplete or damaged ({})", reason));
}

ZipMember::Coding coding_of(const zip_stat_t& status) {
  if (status.encryption_method != ZIP_EM_NONE) return ZipMember::Coding::other;
  if (status.comp_method == ZIP_CM_STORE) return ZipMember::Coding::stored;
  return status.comp_method == ZIP_CM_DEFLATE ? ZipMember::Coding::deflated
                                              : ZipMember::Coding::other;
}

bool read_first_byte(zip_t* zip, zip_uint64_t index) {
  const std::unique_ptr<zip_file_t, int (*)(zip_file_t*)> member(
      GRADWIRE_LIBZIP(zip_fopen_index)(zip, index, ZIP_FL_COMPRESSED | ZIP_FL_ENCRYPTED),
      GRADWIRE_LIBZIP(zip_fclose));
  std::uint8_t byte = 0;
  return member != nullptr && GRADWIRE_LIBZIP(zip_fread)(member.get(), &byte, 1) == 1;
}

}  // namespace

std::vector<ZipMember> list_members(ByteSpan zip) {
  WatchedBytes file{.bytes = zip};
  const ZipOwner archive = open_zip(file);
  std::vector<ZipMember> members(GRADWIRE_LIBZIP(zip_get_num_entries)(archive.get(), 0));
  for (std::size_t i = 0; i < members.size(); ++i) {
    zip_stat_t status = {};
    if (GRADWIRE_LIBZIP(zip_stat_index)(archive.get(), i, ZIP_FL_ENC_RAW, &status) != 0)
      fail(ErrorKind::corrupt,
           fmt::format("zip member {}: {}", i, GRADWIRE_LIBZIP(zip_strerror)(archive.get())));
    members[i] = {
        .name = status.name,
        .data = {},
        .coding = coding_of(status),
        .size = status.size,
        .crc = status.crc,
    };
    if (status.comp_size == 0) continue;
    const bool was_read = read_first_byte(archive.get(), i);
    if (!was_read && status.size == 0) {  // Recent releases of libzip do not read an empty member.
      members[i].coding = ZipMember::Coding::stored;
      continue;
    }
    if (!was_read || status.comp_size > zip.size() - file.last_read) {
      fail(ErrorKind::corrupt,
           fmt::format("zip member {} does not lie within the file", in_quotes(status.name)));
    }
    members[i].data = zip.subspan(file.last_read, status.comp_size);
    release_pages(members[i].data.first(0));
  }
  return members;
}

std::vector<ByteSpan> directory_entries(ByteSpan zip, const std::vector<ZipMember>& members) {
  constexpr std::string_view kSignature = "PK\1\2";
  std::size_t end = 0;
  for (const ZipMember& member : members) {
    if (!member.data.empty())
      end = std::max<std::size_t>(end, member.data.data() - zip.data() + member.data.size());
  }
  Cursor in(zip, "zip directory");
  in.take(std::min(as_text(zip).find(kSignature, end), zip.size()));
  std::vector<ByteSpan> entries;
  while (entries.size() < members.size()) {
    const ByteSpan entry = entries.emplace_back(in.take(46));
    in.require(as_text(entry).starts_with(kSignature), "no entry");
    Cursor lengths(entry.subspan(28), "zip directory");  // of name, extra field and comment
    for (int i = 0; i < 3; ++i) in.take(lengths.integer(2));
  }
  return entries;
}

}  // namespace gradwire::cli
