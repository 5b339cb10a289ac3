// Pruning through a storage that implements only the required members.
#include "gradwire/store.h"

#include <map>

#include <gtest/gtest.h>

namespace gradwire::versioning {
namespace {

class MapStorage : public Storage {
 public:
  std::optional<std::string> read(const std::string& name) override {
    const auto found = files_.find(name);
    return found == files_.end() ? std::nullopt : std::optional(found->second);
  }
  void write(const std::string& name, const std::string& content) override {
    files_[name] = content;
  }
  void remove(const std::string& name) override { files_.erase(name); }
  std::vector<std::string> names() override {
    std::vector<std::string> found;
    found.reserve(files_.size());
    for (const auto& entry : files_) found.push_back(entry.first);
    return found;
  }

 private:
  std::map<std::string, std::string> files_;
};

void publish_next(Index& index, Storage& storage, std::uint64_t anchor_every,
                  std::optional<std::uint64_t> keep = std::nullopt) {
  index.refresh();
  const Plan plan = index.plan(std::nullopt, anchor_every, false);
  const std::vector<std::uint8_t> content(4, 'x');
  VersionFile file;
  file.version = plan.version;
  file.bytes = content.size();
  file.hash = file.state = hash_text(content);
  std::vector<VersionFile> added;
  if (plan.needs_anchor) added.push_back(file);
  file.base = plan.base;
  if (plan.base) added.push_back(file);
  for (const VersionFile& each : added) storage.write(each.name(), "xxxx");
  EXPECT_TRUE(index.commit(added, keep));
}

TEST(StoreIndex, KeepsTheRouteAroundADamagedAnchor) {
  const std::string anchor = "00000004.anchor.gw";
  for (const std::string damaged : {"", "xx", "xxxy"}) {
    MapStorage storage;
    Index index(storage);
    for (int version = 0; version < 5; ++version) publish_next(index, storage, 2);
    storage.remove(anchor);
    if (!damaged.empty()) storage.write(anchor, damaged);

    publish_next(index, storage, 2, 1);
    EXPECT_EQ(index.files().front().version, 0U);
    EXPECT_TRUE(index.warning().starts_with("no old version was removed: " + anchor));
    EXPECT_EQ(index.prune(1), 2U);
    EXPECT_EQ(index.route(5, {anchor}).front().version, 2U);
    EXPECT_TRUE(index.warning().starts_with(anchor));

    storage.write(anchor, "xxxx");
    EXPECT_EQ(index.prune(1), 3U);
    EXPECT_EQ(index.warning(), "");
  }
}

TEST(StoreIndex, PrunesAStorageThatReadsOnlyItsManifest) {
  class ManifestStorage : public MapStorage {
   public:
    std::optional<std::string> read(const std::string& name) override {
      return is_version_file(name) ? std::nullopt : MapStorage::read(name);
    }
  } storage;
  Index index(storage);
  for (int version = 0; version < 5; ++version) publish_next(index, storage, 2, 1);
  EXPECT_EQ(index.files().front().version, 4U);
}

TEST(StoreIndex, DropsASingleVersionOnlyIfTheNextAnchorExists) {
  MapStorage storage;
  Index index(storage);
  for (int version = 0; version < 3; ++version) publish_next(index, storage, 1, 2);
  EXPECT_EQ(index.files().front().version, 1U);
  storage.remove("00000002.anchor.gw");
  publish_next(index, storage, 1, 2);
  EXPECT_EQ(index.files().front().version, 1U);
}

}  // namespace
}  // namespace gradwire::versioning
