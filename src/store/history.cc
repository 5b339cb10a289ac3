#include "store/history.h"

#include <algorithm>

#include "base/fail.h"
#include "store/names.h"

namespace gradwire::versioning {
namespace {

// Every commit rewrites the head, so it stays short. A subscriber that is fewer than kMinHead
// versions behind reads no page.
constexpr std::size_t kMinHead = 9, kMaxHead = 40;

void append_names(const Version& version, std::vector<std::string>& names) {
  if (version.anchor) names.push_back(version.anchor->name());
  if (version.delta) names.push_back(version.delta->name());
}

void assign(Version& version, const VersionFile& file) {
  version.number = file.version;
  (file.base ? version.delta : version.anchor) = file;
}

}  // namespace

History::History(Storage& storage, const Manifest& head) : storage_(&storage), first_(head.first) {
  add_older(head);
}

void History::add_older(const Manifest& manifest) {
  unread_ = manifest.earlier;
  for (std::size_t i = manifest.files.size(); i-- > 0;) {
    const VersionFile& file = manifest.files[i];
    if (file.version <= first_) unread_.clear();
    if (file.version < first_) break;
    if (versions_.empty() || versions_.back().number != file.version) versions_.emplace_back();
    assign(versions_.back(), file);
  }
}

void History::read_page() {
  const std::string name = page_name(unread_);
  const std::uint64_t next = versions_.back().number;
  const std::optional<std::string> text = storage_->read(name);
  if (!text) fail(ErrorKind::corrupt, "{}, which lists versions below {}, is missing", name, next);
  const Manifest page = parse_manifest(name, *text);
  if (page.files.empty() || page.files.back().version >= next)
    fail(ErrorKind::corrupt, "{}: expected versions below {}", name, next);
  pages_.push_back({.tag = unread_, .newest = page.files.back().version});
  add_older(page);
}

const Version* History::at(std::size_t age) {
  while (age >= versions_.size() && !unread_.empty()) read_page();
  return age < versions_.size() ? &versions_[age] : nullptr;
}

const Version* History::readable_at(std::size_t age) {
  try {
    return at(age);
  } catch (const Error& error) {
    if (error.kind() != ErrorKind::corrupt) throw;
    return nullptr;
  }
}

std::size_t History::age_below(std::uint64_t number) {
  while (!unread_.empty() && versions_.back().number >= number) read_page();
  const auto found = std::ranges::partition_point(
      versions_, [&](const Version& version) { return version.number >= number; });
  return static_cast<std::size_t>(found - versions_.begin());
}

const Version* History::find(std::uint64_t number) {
  const Version* const version = at(age_below(number + 1));
  return version != nullptr && version->number == number ? version : nullptr;
}

std::vector<std::string> History::page_names() const {
  std::vector<std::string> names;
  names.reserve(pages_.size());
  for (const Page& page : pages_) names.push_back(page_name(page.tag));
  return names;
}

void History::push(const std::vector<VersionFile>& files, std::vector<std::string>& dropped) {
  Version added;
  for (const VersionFile& file : files) assign(added, file);
  for (std::size_t replaced = age_below(added.number); replaced > 0; --replaced) {
    append_names(versions_.front(), dropped);
    versions_.pop_front();
  }
  // What is left of a page that lost versions returns to the head.
  for (; !pages_.empty() && pages_.front().newest >= added.number; pages_.pop_front())
    dropped.push_back(page_name(pages_.front().tag));
  versions_.push_front(added);
}

void History::drop_below(std::uint64_t oldest, std::vector<std::string>& dropped) {
  readable_at(SIZE_MAX);  // the names of all older files
  unread_.clear();
  for (; versions_.back().number < oldest; versions_.pop_back())
    append_names(versions_.back(), dropped);
  for (; !pages_.empty() && pages_.back().newest < oldest; pages_.pop_back())
    dropped.push_back(page_name(pages_.back().tag));
}

Manifest History::slice(std::size_t first_age, std::size_t end_age) const {
  Manifest manifest;
  for (std::size_t age = end_age; age-- > first_age;) versions_[age].append_to(manifest.files);
  manifest.earlier = pages_.empty() ? unread_ : pages_.front().tag;
  manifest.first = unread_.empty() && !versions_.empty() ? versions_.back().number : first_;
  return manifest;
}

Manifest History::seal() {
  const std::size_t head = pages_.empty() ? versions_.size() : age_below(pages_.front().newest + 1);
  if (head <= kMaxHead) return slice(0, head);
  const std::string tag = unique_tag();
  storage_->write(page_name(tag), manifest_text(slice(kMinHead, head)));
  pages_.push_front({.tag = tag, .newest = versions_[kMinHead].number});
  return slice(0, kMinHead);
}

}  // namespace gradwire::versioning
