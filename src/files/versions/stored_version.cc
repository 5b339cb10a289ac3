#include "files/versions/stored_version.h"

#include <algorithm>
#include <ranges>

#include <fmt/format.h>

#include "files/io/errors.h"

namespace gradwire::files {

StoredVersion::Step::Step(const Fetch& fetch, const VersionFile& listed, int threads)
    : file(listed), stored(fetch, listed, threads) {
  stored.frame().set_references(*this);
}

bool StoredVersion::Step::has(const std::string& name, DType dtype, std::uint64_t bytes) const {
  // A continued version has no references for the entries that it does not need.
  return is_continued || (earlier != nullptr && earlier->has(name, dtype, bytes));
}

void StoredVersion::Step::read(const std::string& name, DType dtype,
                               std::span<std::uint8_t> out) const {
  // A chain can have more deltas than the stack could hold calls.
  std::vector<const Step*> steps;  // that lead to the reference, newest first
  for (const Step* step = this; step->previous != nullptr; step = step->previous) {
    if (step->held.contains(name) || !step->previous->stored.has(name, dtype, out.size())) break;
    steps.push_back(step->previous);
    if (!step->previous->stored.is_delta(name)) break;
  }
  if (!steps.empty()) {
    steps.back()->stored.read(name, dtype, out);
    steps.pop_back();
    for (const Step* step : std::views::reverse(steps)) step->stored.apply(name, out);
  } else if (const auto found = held.find(name); found != held.end()) {
    found->second->copy_to(out);
  } else if (earlier != nullptr && earlier->has(name, dtype, out.size())) {
    earlier->read(name, dtype, out);
  } else {
    fail(ErrorKind::corrupt, "the version before it has no such tensor");
  }
}

bool StoredVersion::Step::meet(LocalTensors& local, const versioning::DeltaEntry& entry,
                               std::uint64_t hash, bool may_assume) {
  const LocalTensor* found =
      witness == nullptr ? nullptr : local.unread_beside(*witness, entry.name, entry.bytes);
  if (found == nullptr) {
    found = local.find(entry.name, entry.bytes, hash);
    if (found == nullptr) return false;
    if (hash == entry.result_hash) results.insert(entry.name);
    if (hash != entry.result_hash && may_assume) witness = found;
  }
  held.emplace(entry.name, found);
  return true;
}

StoredVersion::Step& StoredVersion::prepend(const VersionFile& file) try {
  const Fetch fetch_once = [&](const std::string& name) {
    if (!fetched_.contains(name)) fetched_.emplace(name, fetch_(name));
    return fetched_.at(name);
  };
  Step& step = steps_.emplace_front(fetch_once, file, threads_);
  if (steps_.size() > 1) {
    steps_[1].earlier = &step.stored;
    steps_[1].previous = &step;
  }
  return step;
} catch (const Error&) {
  note_unreadable(file, std::current_exception());
  throw;
}

void StoredVersion::note_unreadable(const VersionFile& file, const std::exception_ptr& error) {
  if (!first_error_) first_error_ = error;
  unreadable_.push_back(file.name());
  fetched_.erase(file.name());
}

const StoredFile& StoredVersion::open() {
  while (true) {
    steps_.clear();
    std::vector<VersionFile> route;
    try {
      route = index_->route(version_, unreadable_,
                            held_ ? std::optional(held_->version) : std::nullopt);
      for (const VersionFile& file : std::views::reverse(route)) prepend(file);
      if (held_ && route.front().base) steps_.front().earlier = held_->tensors.get();
      return newest();
    } catch (const Error&) {
      if (route.empty())
        std::rethrow_exception(first_error_ ? first_error_ : std::current_exception());
    }
  }
}

void StoredVersion::open_copy(VersionFile version, const SharedBytes& copy) {
  version.tag = "copy";  // An error is not the fault of a file in the store.
  version.bytes = copy.bytes.size();
  steps_.emplace_front([&](const std::string& /*name*/) { return copy; }, version, threads_);
}

void StoredVersion::read(const std::string& name, std::span<std::uint8_t> out) {
  for (;; open()) {
    const TensorInfo* const info = newest().find(name);
    if (info == nullptr || info->original_bytes != out.size())
      fail(ErrorKind::corrupt, in_file(steps_.back().file, "it lacks tensor " + in_quotes(name)));
    try {
      newest().read(name, info->dtype, out);
      return;
    } catch (const Error& error) {
      if (!avoid_cause_of(error)) throw;
    }
  }
}

void StoredVersion::discard(const std::string& name) {
  fetched_.clear();  // Another route needs them whole.
  for (Step& step : steps_) step.stored.discard(name);
}

const StoredFile& StoredVersion::open(LocalTensors& local, const Needed& needed) {
  const auto open_step = [&](const VersionFile& file) {
    Step& step = prepend(file);
    step.is_continued = true;
    const FrameFile& frame = step.stored.frame();
    const bool is_newest = steps_.size() == 1;
    const std::set<std::size_t> wanted = is_newest ? needed(frame) : std::set<std::size_t>();
    std::vector<versioning::DeltaEntry> entries;
    for (std::size_t i = 0; i < frame.size(); ++i) {
      if (is_newest && !wanted.contains(i)) continue;
      const TensorInfo& info = frame.info(i);
      entries.push_back({
          .name = info.name,
          .bytes = info.original_bytes,
          .needs_reference = frame.is_delta(i),
          .reference_hash = info.reference_hash,
          .result_hash = info.result_hash,
      });
    }
    return entries;
  };
  const auto meet = [&](const versioning::DeltaEntry& entry, std::uint64_t hash) {
    return steps_.front().meet(local, entry, hash, may_assume_ && steps_.size() == 1);
  };
  steps_.clear();
  const std::vector<std::string> avoided = unreadable_;
  try {
    if (versioning::walk_back(*index_, version_, avoided, open_step, meet)) return newest();
  } catch (const Error&) {
    if (unreadable_ == avoided) throw;
  }
  return open();
}

bool StoredVersion::avoid_cause_of(const Error& error) {
  // A failure passes through all later deltas, so the oldest file that has seen it is its cause.
  const auto cause = std::ranges::find_if(
      steps_, [](const Step& step) { return step.stored.frame().has_failed(); });
  if (cause == steps_.end()) return false;
  if (steps_.back().witness != nullptr) {
    may_assume_ = false;
    return true;
  }
  if (held_ && cause->earlier == held_->tensors.get() &&
      error.kind() == ErrorKind::invalid_argument) {
    if (held_->is_required) {
      fail(error.kind(), fmt::format("the tensors are not those of version {} any more: {}",
                                     held_->version.version, error.what()));
    }
    steps_.clear();
    held_.reset();
    return true;
  }
  // Unless a local file has changed meanwhile, a wrong reference is the store's fault.
  const bool is_corrupt = error.kind() == ErrorKind::invalid_argument && cause->held.empty();
  const Error named(is_corrupt ? ErrorKind::corrupt : error.kind(),
                    in_file(cause->file, error.what()));
  note_unreadable(cause->file, std::make_exception_ptr(named));
  return true;
}

std::vector<VersionFile> StoredVersion::files() const {
  std::vector<VersionFile> listed;
  listed.reserve(steps_.size());
  for (const Step& step : steps_) listed.push_back(step.file);
  return listed;
}

}  // namespace gradwire::files
