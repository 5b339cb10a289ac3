#include "files/versions/tensor_version.h"

#include <algorithm>
#include <cstdlib>
#include <tuple>

#include "base/huge_pages.h"
#include "gradwire/delta.h"
#include "gradwire/hash.h"

namespace gradwire::files {
namespace {

/// Collects an archive in one block of memory. Unlike a vector, which would be held twice while it
/// grows, realloc() moves the pages of a large block.
class MemoryArchive {
 public:
  /// Tensors with equal keys are tied: memory, error bound, hash, and the hash of the reference.
  using Key = std::tuple<std::size_t, double, std::uint64_t, std::optional<std::uint64_t>>;

  MemoryArchive(const CompressOptions& options, std::size_t expected_bytes) : writer_(options) {
    if (resize(expected_bytes)) advise_huge_pages(data_.get(), capacity_);
  }

  /// Returns how many elements differ from the reference.
  std::uint64_t add(const std::string& name, const TensorView& tensor, const Key& key,
                    std::optional<ByteSpan> reference = std::nullopt) {
    const auto [entry, is_new] = added_.try_emplace(key, count_++, DeltaReport());
    auto& [index, report] = entry->second;
    if (!is_new) {
      writer_.add_alias(name, index);
    } else if (reference) {
      writer_.add_delta(name, tensor, *reference, &report, std::get<double>(key));
    } else {
      writer_.add(name, tensor);
      report.changed =
          name == kStructureTensor ? 0 : tensor.data.size() / element_size(tensor.dtype);
    }
    if (writer_.size() + kFrontBytes >= size_ + kPieceBytes) {
      writer_.drain(piece_);
      append_piece();
    }
    return report.changed;
  }

  SharedBytes finish() {
    Bytes front;
    writer_.finish_drained(front, piece_);
    append_piece();
    resize(size_);
    const auto bytes = std::span(data_.get(), size_).subspan(kFrontBytes - front.size());
    std::ranges::copy(front, bytes.begin());
    return {.bytes = bytes, .owner = std::move(data_), .is_private = true, .is_trusted = true};
  }

 private:
  /// An archive without a source has only its prelude and a section's head before the tensors.
  static constexpr std::size_t kFrontBytes = 64;
  static constexpr std::size_t kPieceBytes = std::size_t{1} << 20U;

  bool resize(std::size_t capacity) {
    // NOLINTNEXTLINE(cppcoreguidelines-no-malloc,cppcoreguidelines-owning-memory)
    void* const block = std::realloc(data_.get(), capacity + 1);
    if (block == nullptr) return false;
    std::ignore = data_.release();
    data_.reset(static_cast<std::uint8_t*>(block));
    capacity_ = capacity;
    return true;
  }

  void append_piece() {
    const std::size_t needed = size_ + piece_.size();
    if (needed > capacity_ && !resize(needed + (needed / 2))) throw std::bad_alloc();
    std::ranges::copy(piece_, data_.get() + size_);
    size_ += piece_.size();
  }

  ArchiveWriter writer_;
  std::map<Key, std::pair<std::size_t, DeltaReport>> added_;
  std::size_t count_ = 0, size_ = kFrontBytes, capacity_ = 0;
  Bytes piece_;
  std::unique_ptr<std::uint8_t, void (*)(void*)> data_{nullptr, std::free};
};

class TensorEncoder {
 public:
  TensorEncoder(const TensorVersion& version, bool needs_anchor, StoredVersion* base)
      : version_(&version),
        needs_anchor_(needs_anchor),
        base_(base),
        whole_(needs_anchor ? version.options
                            : CompressOptions{.level = 0, .threads = version.options.threads},
               version.expected_bytes),
        delta_(version.options, 0) {}

  EncodedVersion run() {
    const std::vector<GivenTensor>& tensors = version_->tensors;
    const bool is_lossy =
        base_ != nullptr && std::ranges::any_of(tensors, [](auto& x) { return x.error > 0; });
    std::vector<std::size_t> names(tensors.size());  // for the same memory
    for (const GivenTensor& given : tensors) ++names.at(given.first);
    for (std::size_t i = 0; i < tensors.size(); ++i) {
      const TensorView tensor = version_->read(i);
      const std::uint64_t hash = xxh3_64(tensor.data);
      if (base_ != nullptr) add_delta(tensors[i], tensor, hash, names[tensors[i].first] > 1);
      if (!is_lossy) add_whole(tensors[i].name, tensor, hash, tensors[i].first);
    }
    if (base_ != nullptr) {
      const SharedBytes delta = delta_.finish();
      encoded_.delta = file_of(delta);
      if (is_lossy) add_as_restored(delta.bytes);
    }
    encoded_.copy = whole_.finish();
    if (needs_anchor_) encoded_.anchor = file_of(encoded_.copy);
    if (base_ == nullptr) encoded_.changed = encoded_.elements;
    encoded_.state = versioning::state_hash(std::move(hashes_));
    return encoded_;
  }

 private:
  EncodedFile file_of(const SharedBytes& content) const {
    return {.bytes = content.bytes, .save = std::bind_front(version_->save, content)};
  }

  std::span<std::uint8_t> scratch(std::size_t bytes) {
    if (scratch_.size() < bytes) {
      scratch_ = Bytes();
      reserve_output(scratch_, bytes);
      scratch_.resize(bytes);
    }
    return std::span(scratch_).first(bytes);
  }

  void add_delta(const GivenTensor& given, const TensorView& tensor, std::uint64_t hash,
                 bool is_tied) {
    const TensorInfo* const former = base_->newest().find(given.name);
    std::optional<ByteSpan> reference;
    std::optional<std::uint64_t> reference_hash;
    if (former != nullptr && given.name != kStructureTensor && former->dtype == tensor.dtype &&
        std::ranges::equal(former->shape, tensor.shape)) {
      base_->newest().read(given.name, tensor.dtype, scratch(tensor.data.size()));
      reference = scratch(tensor.data.size());
      if (is_tied) reference_hash = xxh3_64(*reference);
    }
    encoded_.changed +=
        delta_.add(given.name, tensor, {given.first, given.error, hash, reference_hash}, reference);
  }

  void add_whole(const std::string& name, const TensorView& tensor, std::uint64_t hash,
                 std::size_t first) {
    if (base_ != nullptr) base_->discard(name);
    encoded_.elements += whole_.add(name, tensor, {first, 0, hash, std::nullopt});
    encoded_.dense_bytes += tensor.data.size();
    hashes_.push_back({
        .name = name,
        .dtype = std::string(dtype_name(tensor.dtype)),
        .shape = {tensor.shape.begin(), tensor.shape.end()},
        .hash = hash,
    });
  }

  /// The version is what subscribers decode, so that errors do not accumulate.
  void add_as_restored(ByteSpan delta) {
    FrameFile frame(delta, {.max_output = UINT64_MAX, .threads = version_->options.threads});
    frame.set_references(base_->newest());
    for (std::size_t i = 0; i < frame.size(); ++i) {
      const TensorInfo& info = frame.info(i);
      const auto data = scratch(info.original_bytes);
      frame.read(i, data);
      add_whole(info.name, {.dtype = info.dtype, .shape = info.shape, .data = data}, xxh3_64(data),
                frame.original(i));
    }
  }

  const TensorVersion* version_;
  bool needs_anchor_;
  StoredVersion* base_;
  MemoryArchive whole_, delta_;
  Bytes scratch_;
  std::vector<versioning::HashedTensor> hashes_;
  EncodedVersion encoded_;
};

}  // namespace

EncodedVersion encode_tensors(const TensorVersion& version, const versioning::Plan& plan,
                              StoredVersion* base) {
  return TensorEncoder(version, plan.needs_anchor, base).run();
}

}  // namespace gradwire::files
