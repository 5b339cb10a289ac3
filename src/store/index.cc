#include <algorithm>
#include <set>
#include <utility>

#include "base/fail.h"
#include "gradwire/store.h"
#include "store/history.h"
#include "store/manifest.h"
#include "store/names.h"
#include "store/retention.h"

namespace gradwire::versioning {

struct Index::State {
  explicit State(Storage& backend) : storage(&backend), history(backend, {}) {}

  void load(std::optional<std::string> found) {
    const Manifest head = found ? parse_manifest(kManifestName, *found) : Manifest();
    history = History(*storage, head);
    revision = head.revision;
    text = std::move(found);
    is_edited = false;
  }

  /// Writes the history, unless the manifest has changed since it was read.
  bool save() {
    Manifest head = history.seal();
    head.revision = (revision + 1) & kMaxVersion;
    std::string written = manifest_text(head);
    if (!storage->replace(name, text, written)) return false;
    revision = head.revision;
    text = std::move(written);
    is_edited = false;
    return true;
  }

  /// The same; if the storage is full, removes the expendable files first to make room.
  bool save_making_room(const std::vector<std::string>& expendable) {
    try {
      return save();
    } catch (...) {  // the storage's own exceptions pass through
      if (expendable.empty() || !storage->is_full()) throw;
    }
    for (const std::string& file : expendable) storage->remove(file);
    return save();
  }

  void apply(Retention retention, std::vector<std::string>& dropped) {
    if (retention.oldest) history.drop_below(*retention.oldest, dropped);
    warning = std::move(retention.warning);
  }

  Storage* storage;
  std::string name{kManifestName};
  std::optional<std::string> text;
  std::uint64_t revision = 0;
  History history;         ///< kept, with its pages, while the text stays the same
  bool is_edited = false;  ///< the history has changes that were not saved
  PublisherRetention publisher;
  std::string warning;
};

Index::Index(Storage& storage) : state_(std::make_unique<State>(storage)) {}
Index::~Index() = default;

bool Index::refresh() {
  Storage& storage = *state_->storage;
  std::optional<std::string> text = storage.read(state_->name);
  if (!text && std::ranges::any_of(storage.names(), is_version_file)) {
    text = storage.read(state_->name);  // the first writer may have started in between
    if (!text)
      fail(ErrorKind::corrupt, "the store has versions but no {}; it was lost", kManifestName);
  }
  const bool has_changed = text != state_->text;
  if (has_changed || state_->is_edited) state_->load(std::move(text));
  return has_changed;
}

bool Index::exists() const { return state_->text.has_value(); }

std::optional<VersionFile> Index::newest() const {
  const Version* const version = state_->history.at(0);
  if (version == nullptr) return std::nullopt;
  return version->any_file();
}

VersionFile Index::find(std::optional<std::uint64_t> version) {
  History& history = state_->history;
  const Version* const last = history.at(0);
  if (last == nullptr) fail(ErrorKind::invalid_argument, "the store holds no version yet");
  const std::uint64_t wanted = version.value_or(last->number);
  if (const Version* const found = history.find(wanted)) return found->any_file();
  const std::size_t count = history.age_below(0);
  fail(ErrorKind::invalid_argument, "version {} is not in the store, which holds {}, {} to {}",
       wanted, count, history.at(count - 1)->number, last->number);
}

std::optional<VersionFile> Index::delta_of(std::uint64_t version) {
  const Version* const found = state_->history.find(version);
  return found == nullptr ? std::nullopt : found->delta;
}

std::size_t Index::count_from(std::uint64_t version) { return state_->history.age_below(version); }

std::vector<VersionFile> Index::files() {
  std::vector<VersionFile> all;
  for (std::size_t age = state_->history.age_below(0); age-- > 0;)
    state_->history.at(age)->append_to(all);
  return all;
}

std::vector<VersionFile> Index::route(std::uint64_t version,
                                      const std::vector<std::string>& without,
                                      const std::optional<VersionFile>& held) {
  History& history = state_->history;
  const auto usable = [&](const std::optional<VersionFile>& file) {
    return file && std::ranges::find(without, file->name()) == without.end() ? &*file : nullptr;
  };
  std::vector<VersionFile> deltas;  // newest first, like `best`
  std::vector<VersionFile> best;
  std::uint64_t bytes = 0;
  std::uint64_t best_bytes = UINT64_MAX;
  std::uint64_t number = version;
  for (std::size_t age = history.age_below(version + 1); bytes < best_bytes; ++age) {
    const Version* at = best.empty() ? history.at(age) : history.readable_at(age);
    if (at != nullptr && at->number > number) continue;
    if (at != nullptr && at->number < number) at = nullptr;
    const bool is_held = held && held->version == number && !deltas.empty();
    if (is_held && (at == nullptr || at->any_file().state == held->state))
      return {deltas.rbegin(), deltas.rend()};
    if (at == nullptr) break;
    if (const VersionFile* const anchor = usable(at->anchor); anchor != nullptr && best.empty()) {
      best = deltas;
      best.push_back(*anchor);
      best_bytes = bytes + anchor->bytes;
    }
    const VersionFile* const delta = usable(at->delta);
    if (delta == nullptr || (!best.empty() && (!held || held->version >= number))) break;
    deltas.push_back(*delta);
    bytes += delta->bytes;
    number = delta->base.value_or(0);
  }
  if (!best.empty()) return {best.rbegin(), best.rend()};
  fail(ErrorKind::corrupt,
       "version {} cannot be restored: the store has no file of version {}, which it depends on, "
       "and no later anchor",
       version, number);
}

Plan Index::plan(std::optional<std::uint64_t> version, std::uint64_t anchor_every, bool rewind) {
  // The manifest precedes the first version's files, so that its loss can be detected.
  if (!exists() && !state_->save()) refresh();
  History& history = state_->history;
  const Version* const last = history.at(0);
  Plan plan;
  plan.version = version.value_or(last != nullptr ? last->number + 1 : 0);
  if (plan.version > kMaxVersion) {
    fail(ErrorKind::invalid_argument, "version {} is above {}, the last there can be", plan.version,
         kMaxVersion);
  }
  if (last != nullptr && plan.version <= last->number) {
    if (!rewind) {
      fail(ErrorKind::invalid_argument,
           "version {0} is not above {1}, the store's newest; to resume from an earlier step and "
           "replace the versions from {0} on, use a new WeightPublisher(store, rewind=True), or "
           "--rewind",
           plan.version, last->number);
    }
    plan.tag = unique_tag();
  }
  const std::size_t start = history.age_below(plan.version);
  if (const Version* const base = history.at(start)) plan.base = base->number;
  for (std::size_t back = 0; plan.needs_anchor && back + 1 < anchor_every; ++back) {
    const Version* const earlier = history.readable_at(start + back);
    if (earlier == nullptr) break;
    plan.needs_anchor = !earlier->anchor;
  }
  return plan;
}

bool Index::commit(const std::vector<VersionFile>& added, std::optional<std::uint64_t> keep) {
  if (added.empty() || added.size() > 2 || added.front().version != added.back().version)
    fail(ErrorKind::invalid_argument, "commit takes the anchor, the delta or both of one version");
  std::vector<std::string> dropped;
  state_->is_edited = true;
  state_->history.push(added, dropped);
  state_->warning.clear();
  if (keep)
    state_->apply(state_->publisher.decide(state_->history, *state_->storage, *keep), dropped);
  if (!state_->save()) {
    // A client that repeats a request after a lost response conflicts with its own write.
    refresh();
    const Version* const listed = state_->history.find(added[0].version);
    if (listed == nullptr || (listed->anchor != added[0] && listed->delta != added[0])) {
      for (const VersionFile& file : added) state_->storage->remove(file.name());
      return false;
    }
  }
  for (const VersionFile& file : added) std::erase(dropped, file.name());
  try {
    for (const std::string& name : dropped) state_->storage->remove(name);
  } catch (const Error&) {
    return true;  // the version is published, and prune() finds what is left
  }
  return true;
}

std::size_t Index::prune(std::uint64_t keep) {
  constexpr int kAttempts = 8;
  state_->warning.clear();
  for (int attempt = 0; attempt < kAttempts; ++attempt) {
    // Listed first: a writer of one of these files has either committed by the refresh, or read a
    // manifest that save() replaces, so that its commit fails.
    std::vector<std::string> names = state_->storage->names();
    refresh();
    if (!exists()) return 0;
    std::vector<std::string> dropped;
    state_->is_edited = true;
    state_->apply(retention_for_prune(*this, state_->history, *state_->storage, keep), dropped);
    std::set<std::string> needed;
    for (const VersionFile& file : files()) needed.insert(file.name());
    for (const std::string& name : state_->history.page_names()) needed.insert(name);
    const std::optional<VersionFile> last = newest();
    std::erase_if(names, [&](const std::string& name) {
      const std::optional<std::uint64_t> version = version_of(name);
      const bool is_past = version && last && *version <= last->version;
      return needed.contains(name) || !(is_past || is_page(name) || is_temporary(name));
    });
    if (names.empty() && dropped.empty()) return 0;
    // Pages stay until the manifest is written, so that a repeated prune can read it.
    std::erase_if(dropped, is_page);
    std::ranges::copy_if(names, std::back_inserter(dropped), is_temporary);
    if (!state_->save_making_room(dropped)) continue;
    for (const std::string& name : names) state_->storage->remove(name);
    return names.size();
  }
  fail(ErrorKind::io, "cannot prune: another writer keeps changing the store");
}

std::string Index::warning() const { return state_->warning; }

}  // namespace gradwire::versioning
