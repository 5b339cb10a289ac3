#include "store/continued_version.h"

#include "io/errors.h"

namespace gradwire::cli {
namespace {

std::uint64_t bytes_from_anchor(VersionStore& store, std::uint64_t version) {
  std::uint64_t bytes = 0;
  try {
    for (const VersionFile& file : store.index().route(version, {})) bytes += file.bytes;
  } catch (const Error&) {
    return UINT64_MAX;
  }
  return bytes;
}

}  // namespace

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

void ContinuedVersion::resolve(Step& step, LocalTensors& local, Wanted& wanted) {
  const FrameFile& frame = step.stored.frame();
  Wanted unresolved;
  const SourceTensor* witness = nullptr;  // shows that its file has the previous version
  for (std::size_t i = 0; i < frame.size(); ++i) {
    const TensorInfo& info = frame.info(i);
    const auto entry = wanted.find(info.name);
    if (entry == wanted.end() || entry->second != info.original_bytes) continue;
    wanted.erase(entry);
    if (!frame.is_delta(i)) continue;
    const SourceTensor* found = witness == nullptr
                                    ? nullptr
                                    : local.unread_beside(*witness, info.name, info.original_bytes);
    if (found == nullptr && info.result_hash != info.reference_hash) {
      found = local.find(info.name, info.original_bytes, info.reference_hash);
      if (found != nullptr && step.fallback) witness = found;
    }
    if (found == nullptr) {
      found = local.find(info.name, info.original_bytes, info.result_hash);
      if (found != nullptr) step.results.insert(info.name);
    }
    if (found != nullptr) {
      step.held.emplace(info.name, found);
    } else {
      unresolved.emplace(info.name, info.original_bytes);
    }
  }
  if (!wanted.empty()) fail(ErrorKind::corrupt, "a delta needs a tensor that its base lacks");
  wanted = std::move(unresolved);
}

std::unique_ptr<ContinuedVersion> ContinuedVersion::open(VersionStore& store, std::uint64_t version,
                                                         int threads, LocalTensors& local,
                                                         const Needed& needed,
                                                         const Fallback& fallback) {
  auto result = std::make_unique<ContinuedVersion>();
  std::vector<std::unique_ptr<Step>>& steps = result->steps_;
  std::optional<std::uint64_t> most_bytes;  // finding it may read older pages of the manifest
  Wanted wanted;
  try {
    for (auto file = store.index().delta_of(version); file;
         file = store.index().delta_of(file->base.value_or(0))) {
      result->bytes_ += file->bytes;
      if (!steps.empty() && !most_bytes) most_bytes = bytes_from_anchor(store, version);
      if (result->bytes_ > most_bytes.value_or(UINT64_MAX)) break;
      Step& step = *steps.emplace_back(std::make_unique<Step>(store, *file, threads));
      if (steps.size() > 1) {
        steps[steps.size() - 2]->earlier = &step;
      } else {
        step.fallback = fallback;
        const FrameFile& frame = step.stored.frame();
        for (const std::size_t i : needed(frame))
          wanted.emplace(frame.info(i).name, frame.info(i).original_bytes);
      }
      resolve(step, local, wanted);
      if (wanted.empty()) return result;
    }
  } catch (const Error&) {
    return nullptr;  // the route from an anchor goes around the file, or reports it
  }
  return nullptr;
}

}  // namespace gradwire::cli
