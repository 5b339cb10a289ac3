#include "files/versions/stored_file.h"

#include <unistd.h>

#include <fmt/format.h>
#include <sys/mman.h>

#include "files/io/errors.h"
#include "gradwire/hash.h"
#include "gradwire/safetensors.h"

namespace gradwire::files {

std::string file_hash(ByteSpan bytes) {
  return fmt::format("{:016x}", xxh3_64_in_parts(bytes, release_pages));
}

std::string in_file(const VersionFile& file, const std::string& message) {
  return fmt::format("version {}: {}: {}", file.version, file.name(), message);
}

StoredFile::StoredFile(const Fetch& fetch, const VersionFile& file, int threads) try
    : content_(fetch(file.name())) {
  const ByteSpan bytes = content_.bytes;
  if (!content_.is_trusted && (bytes.size() != file.bytes || file_hash(bytes) != file.hash))
    file.check(bytes);  // throws
  // A version is restored in full or not at all, so the limit is what the manifest names, plus an
  // allowance for attachments.
  DecompressOptions options;
  options.max_output =
      file.dense_bytes + safetensors::kMaxTextBytes + default_file_limit(file.bytes);
  options.threads = threads;
  frame_ = std::make_unique<FrameFile>(bytes, options);
  std::uint64_t dense_bytes = 0;
  if (content_.is_private) users_.resize(frame_->size());
  for (std::size_t i = 0; i < frame_->size(); ++i) {
    if (frame_->info(i).pipeline == "view") users_.clear();  // It reads another entry's body.
    if (!users_.empty()) ++users_[frame_->original(i)];
    by_name_.emplace(frame_->info(i).name, i);
    if (i < frame_->tensor_count()) dense_bytes += frame_->info(i).original_bytes;
  }
  if (dense_bytes != file.dense_bytes) {
    fail(ErrorKind::corrupt, fmt::format("its tensors take {} bytes, the manifest names {}",
                                         dense_bytes, file.dense_bytes));
  }
} catch (const SystemError& error) {
  throw SystemError(in_file(file, error.what()), error.number, error.path);
} catch (const Error& error) {
  fail(error.kind(), in_file(file, error.what()));
}

const TensorInfo* StoredFile::find(const std::string& name) const {
  const auto found = by_name_.find(name);
  return found == by_name_.end() ? nullptr : &frame_->info(found->second);
}

void StoredFile::discard(const std::string& name) {
  const auto entry = by_name_.extract(name);
  if (!entry || users_.empty() || --users_[frame_->original(entry.mapped())] > 0) return;
  const ByteSpan body = frame_->body(entry.mapped());
  const auto page = static_cast<std::size_t>(::sysconf(_SC_PAGESIZE));
  // NOLINTNEXTLINE(cppcoreguidelines-pro-type-const-cast): The memory is private.
  void* start = const_cast<std::uint8_t*>(body.data());
  if (std::size_t size = body.size(); std::align(page, page, start, size) != nullptr)
    ::madvise(start, size / page * page, MADV_DONTNEED);
}

bool StoredFile::has(const std::string& name, DType dtype, std::uint64_t bytes) const {
  const TensorInfo* const info = find(name);
  return info != nullptr && info->dtype == dtype && info->original_bytes == bytes;
}

void StoredFile::read(const std::string& name, DType /*dtype*/, std::span<std::uint8_t> out) const {
  frame_->read(by_name_.at(name), out);
}

}  // namespace gradwire::files
