#include "files/versions/publisher.h"

#include <algorithm>

#include <fmt/format.h>

#include "files/io/errors.h"
#include "gradwire/delta.h"

namespace gradwire::files {
namespace {

using versioning::Plan;

std::optional<Publisher::History::value_type> newest_in(VersionStore& store) {
  const std::optional<VersionFile> file = store.index().newest();
  return file ? std::optional(std::pair(file->version, file->state)) : std::nullopt;
}

/// Returns false if the version is lost.
bool open_base(StoredVersion& base) try {
  base.open();
  return true;
} catch (const Error& error) {
  const ErrorKind kind = error.kind();
  if (kind != ErrorKind::corrupt && kind != ErrorKind::io && kind != ErrorKind::truncated) throw;
  return false;
}

/// The name gets a tag if another writer may own the plain one.
VersionFile save_file(const EncodedFile& encoded, VersionFile file, bool is_locked) {
  file.bytes = encoded.bytes.size();
  file.hash = file_hash(encoded.bytes);
  if (!encoded.save(file.name(), file.tag.empty() && !is_locked)) {
    file.tag = versioning::unique_tag();
    encoded.save(file.name(), false);
  }
  return file;
}

/// Removes the files of a failed attempt, unless it failed only after its commit.
void withdraw(VersionStore& store, const std::vector<VersionFile>& added) try {
  const std::vector<VersionFile> listed = store.files();
  for (const VersionFile& file : added) {
    if (std::ranges::count(listed, file.name(), &VersionFile::name) == 0) store.remove(file.name());
  }
} catch (const std::exception&) {
  return;  // The first error is the one to report, and pruning finds what is left.
}

}  // namespace

Published Publisher::publish(VersionStore& store, const PublishOptions& options,
                             const Encode& encode) {
  constexpr int kAttempts = 4;  // A concurrent prune fails a commit too.
  store.index().refresh();
  const auto newest = newest_in(store);
  if (!written_.empty() && (!newest || std::ranges::count(written_, *newest) == 0)) {
    fail(ErrorKind::invalid_argument,
         fmt::format("this publisher wrote version {} last, another one {}; create a new "
                     "WeightPublisher to take the store over",
                     written_.front().first, newest ? std::to_string(newest->first) : "none"));
  }
  for (int attempt = 0; attempt < kAttempts && newest_in(store) == newest; ++attempt) {
    Plan plan = store.index().plan(options.version, options.anchor_every, options.rewind);
    if (attempt > 0) plan.tag = versioning::unique_tag();
    const EncodedVersion encoded = encode_version(store, plan, options.threads, encode);
    if (const auto published = commit(store, plan, options, encoded)) return *published;
  }
  fail(ErrorKind::invalid_argument,
       "the version was not published: another writer changed the store meanwhile; publish from "
       "one process only");
}

EncodedVersion Publisher::encode_version(VersionStore& store, Plan plan, int threads,
                                         const Encode& encode) {
  SharedBytes copy = std::exchange(copy_, {});  // Reading frees it.
  if (plan.base) {
    const VersionFile file = store.index().find(plan.base);
    StoredVersion base(store, file.version, threads);
    bool is_open = copy.owner && written_.front() == std::pair(file.version, file.state);
    if (is_open) base.open_copy(file, copy);
    copy = {};
    for (; is_open || open_base(base); is_open = false) {
      try {
        return encode(plan, &base);
      } catch (const Error& error) {
        if (!base.avoid_cause_of(error)) throw;
      }
    }
  }
  plan.needs_anchor = true;  // It serves all readers, whatever was lost.
  return encode(plan, nullptr);
}

std::optional<Published> Publisher::commit(VersionStore& store, const Plan& plan,
                                           const PublishOptions& options,
                                           const EncodedVersion& encoded) {
  Published published{
      .version = plan.version,
      .dense_bytes = encoded.dense_bytes,
      .elements = encoded.elements,
      .changed = encoded.changed,
      .replaced = store.index().count_from(plan.version),
  };
  VersionFile file;
  file.version = plan.version;
  file.dense_bytes = encoded.dense_bytes;
  file.state = encoded.state;
  file.tag = plan.tag;
  std::vector<VersionFile> added;
  try {
    for (const std::optional<EncodedFile>& archive : {encoded.anchor, encoded.delta}) {
      if (!archive) continue;
      // A delta in which no tensor needs the base is an anchor, and one of those is enough.
      file.base = is_delta(archive->bytes) ? plan.base : std::nullopt;
      if (!file.base && std::exchange(published.has_anchor, true)) continue;
      published.bytes += added.emplace_back(save_file(*archive, file, options.is_locked)).bytes;
    }
    if (!written_.empty()) written_.emplace_back(file.version, file.state);
    if (!store.index().commit(added, options.keep)) return std::nullopt;
  } catch (const Error&) {
    // After a remote back end's own exception the files stay, as its commit may yet take effect.
    if (!added.empty()) withdraw(store, added);
    throw;
  }
  written_ = {{file.version, file.state}};
  copy_ = encoded.copy;
  return published;
}

}  // namespace gradwire::files
