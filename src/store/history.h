#pragma once

#include <cstdint>
#include <deque>
#include <optional>
#include <string>
#include <vector>

#include "gradwire/store.h"
#include "store/manifest.h"

namespace gradwire::versioning {

/// The files of one version; at least one of the two is there.
struct Version {
  std::uint64_t number = 0;
  std::optional<VersionFile> anchor, delta;

  VersionFile any_file() const { return anchor ? *anchor : delta.value_or(VersionFile()); }
  void append_to(std::vector<VersionFile>& files) const {
    if (anchor) files.push_back(*anchor);
    if (delta) files.push_back(*delta);
  }
};

/// The versions that a manifest and its pages list, by age: 0 is the newest. Pages are read when a
/// version in them is asked for, which leaves pointers to other versions valid.
class History {
 public:
  History(Storage& storage, const Manifest& head);

  /// Null beyond the oldest version. Throws Error(corrupt) for a lost or damaged page.
  const Version* at(std::size_t age);
  /// The same, but such a page ends the history, so that it does not stop a writer.
  const Version* readable_at(std::size_t age);
  /// The age of the newest version below `number`; the number of versions if there is none.
  std::size_t age_below(std::uint64_t number);
  const Version* find(std::uint64_t number);
  /// The file names of the pages read so far.
  std::vector<std::string> page_names() const;

  /// Adds a version in place of all from its number on. Appends unlisted files to `dropped`.
  void push(const std::vector<VersionFile>& files, std::vector<std::string>& dropped);
  /// Drops the versions below this one.
  void drop_below(std::uint64_t oldest, std::vector<std::string>& dropped);
  /// The manifest to write. If it has grown long, its older part is first written as a page.
  Manifest seal();

 private:
  struct Page {
    std::string tag;
    std::uint64_t newest = 0;
  };

  void add_older(const Manifest& manifest);
  void read_page();
  Manifest slice(std::size_t first_age, std::size_t end_age) const;

  Storage* storage_;
  std::deque<Version> versions_;  ///< newest first
  std::deque<Page> pages_;        ///< newest first
  std::string unread_;            ///< tag of the next page to read
  std::uint64_t first_;
};

}  // namespace gradwire::versioning
