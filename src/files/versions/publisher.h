// Adds versions to a store, for `gradwire delta --chain` and for Python's WeightPublisher.
#pragma once

#include <utility>

#include "files/versions/stored_version.h"

namespace gradwire::files {

/// An archive that is complete, but has no name in the store yet.
struct EncodedFile {
  ByteSpan bytes;
  /// Gives it a name. With `must_be_new`, it returns false unless no other writer can get that one.
  std::function<bool(const std::string& name, bool must_be_new)> save;
};

struct EncodedVersion {
  std::optional<EncodedFile> anchor, delta;
  std::uint64_t dense_bytes = 0;
  std::string state;
  std::uint64_t elements = 0, changed = 0;
  /// If set, an archive of all tensors, which saves reading the next version's base from the store.
  SharedBytes copy;
};

/// Encodes an anchor if the plan needs one, and a delta if there is a base, which is open.
using Encode = std::function<EncodedVersion(const versioning::Plan&, StoredVersion* base)>;

struct PublishOptions {
  std::optional<std::uint64_t> version;  ///< absent: the one after the newest
  std::uint64_t anchor_every = 20;       ///< versions from one anchor to the next
  bool rewind = false;                   ///< replace the versions from this one on
  std::optional<std::uint64_t> keep;     ///< remove the versions that so many do not need
  int threads = 1;
  bool is_locked = false;  ///< The caller excludes other writers.
};

struct Published {
  std::uint64_t version = 0;
  std::uint64_t bytes = 0;  ///< of its files
  std::uint64_t dense_bytes = 0, elements = 0, changed = 0;
  bool has_anchor = false;
  std::size_t replaced = 0;  ///< versions that a rewind has removed
};

/// Readers see a version whole or not at all: its files are written first, the manifest last.
class Publisher {
 public:
  /// The number and state of the version that it has published last, then of later commits whose
  /// outcome is unknown.
  using History = std::vector<std::pair<std::uint64_t, std::string>>;

  explicit Publisher(History written = {}) : written_(std::move(written)) {}

  /// Throws Error(invalid_argument) if another writer has added a version since the last call.
  Published publish(VersionStore& store, const PublishOptions& options, const Encode& encode);
  const History& written() const { return written_; }

 private:
  EncodedVersion encode_version(VersionStore& store, versioning::Plan plan, int threads,
                                const Encode& encode);
  std::optional<Published> commit(VersionStore& store, const versioning::Plan& plan,
                                  const PublishOptions& options, const EncodedVersion& encoded);

  History written_;
  SharedBytes copy_;  ///< of the first of written_
};

}  // namespace gradwire::files
