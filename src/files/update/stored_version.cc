#include "store/continued_version.h"

#include "io/errors.h"

namespace gradwire::cli {

ContinuedVersion::Step::Step(const VersionStore& store, const VersionFile& file, int threads)
    : stored(store, file, threads), own(stored.frame()) {
  stored.frame().set_references(*this);
}

void ContinuedVersion::Step::read(const std::string& name, DType dtype,
                                  std::span<std::uint8_t> out) const {
  if (const auto found = held.find(name); found != held.end()) {
    found->second->copy_to(out);
  } else if (earlier != nullptr && earlier->own.has(name, dtype, out.size())) {
    earlier->own.read(name, dtype, out);
  } else {
    fail(ErrorKind::corrupt, "the version before it has no such tensor");
  }
}

bool ContinuedVersion::Step::recover(const std::string& name, DType dtype,
                                     std::span<std::uint8_t> out) const {
  if (!fallback || !fallback().has(name, dtype, out.size())) return false;
  fallback().read(name, dtype, out);
  return true;
}

bool ContinuedVersion::Step::meet(LocalTensors& local, const versioning::DeltaEntry& entry,
                                  std::uint64_t hash) {
  const SourceTensor* found =
      witness == nullptr ? nullptr : local.unread_beside(*witness, entry.name, entry.bytes);
  if (found == nullptr) {
    found = local.find(entry.name, entry.bytes, hash);
    if (found == nullptr) return false;
    if (hash == entry.result_hash) results.insert(entry.name);
    if (hash != entry.result_hash && fallback) witness = found;
  }
  held.emplace(entry.name, found);
  return true;
}

std::unique_ptr<ContinuedVersion> ContinuedVersion::open(VersionStore& store, std::uint64_t version,
                                                         int threads, LocalTensors& local,
                                                         const Needed& needed,
                                                         const Fallback& fallback) {
  auto result = std::make_unique<ContinuedVersion>();
  std::vector<std::unique_ptr<Step>>& steps = result->steps_;
  const auto open_step = [&](const VersionFile& file) {
    result->bytes_ += file.bytes;
    Step& step = *steps.emplace_back(std::make_unique<Step>(store, file, threads));
    const FrameFile& frame = step.stored.frame();
    std::vector<bool> is_listed(frame.size(), steps.size() > 1);
    if (steps.size() > 1) {
      steps[steps.size() - 2]->earlier = &step;
    } else {
      step.fallback = fallback;
      for (const std::size_t i : needed(frame)) is_listed.at(i) = true;
    }
    std::vector<versioning::DeltaEntry> entries;
    for (std::size_t i = 0; i < frame.size(); ++i) {
      if (!is_listed[i]) continue;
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
  const auto meet = [&](auto& entry, auto hash) { return steps.back()->meet(local, entry, hash); };
  try {
    if (versioning::walk_back(store.index(), version, {}, open_step, meet)) return result;
  } catch (const Error&) {
    return nullptr;  // the route from an anchor goes around the file, or reports it
  }
  return nullptr;
}

}  // namespace gradwire::cli
