#include "nccl/reporting/rank_counters.h"

#include <cerrno>
#include <csignal>
#include <unistd.h>

#include <sys/shm.h>

namespace gradwire::nccl {
namespace {

constexpr int kOwnerOnly = 0600;
/// gVisor reports no highest index, and numbers its segments from 1.
constexpr int kAssumedLastIndex = 1024;

/// Returns null after a failure.
std::shared_ptr<RankCounters> attach_counters(int segment, int flags) {
  void* const address = ::shmat(segment, nullptr, flags);
  if (reinterpret_cast<std::intptr_t>(address) == -1) return nullptr;
  return {static_cast<RankCounters*>(address), [](RankCounters* counters) { ::shmdt(counters); }};
}

int last_segment_index() {
  shmid_ds unused{};  // The kernel writes a smaller shm_info here.
  const int index = ::shmctl(0, SHM_INFO, &unused);
  return index == 0 ? kAssumedLastIndex : index;
}

}  // namespace

std::shared_ptr<RankCounters> share_counters(std::uint64_t job_key) {
  const int segment = ::shmget(IPC_PRIVATE, sizeof(RankCounters), kOwnerOnly);
  if (segment < 0) return nullptr;
  std::shared_ptr<RankCounters> counters = attach_counters(segment, 0);
  ::shmctl(segment, IPC_RMID, nullptr);
  if (counters) counters->job_key = job_key;
  return counters;
}

std::vector<FoundRank> find_shared_counters(std::uint64_t job_key) {
  std::vector<FoundRank> found;
  for (int index = last_segment_index(); index >= 0; --index) {
    shmid_ds status{};
    const int segment = ::shmctl(index, SHM_STAT, &status);
    if (segment < 0 || status.shm_segsz != sizeof(RankCounters) || status.shm_nattch == 0 ||
        status.shm_perm.cuid != ::geteuid() || has_ended(status.shm_cpid))
      continue;
    // gVisor returns 0 instead of the segment's id, which is its index there.
    const auto counters = attach_counters(segment == 0 ? index : segment, SHM_RDONLY);
    if (counters && counters->started_at != 0 && counters->job_key == job_key)
      found.push_back({.counters = counters, .process = status.shm_cpid});
  }
  return found;
}

bool has_ended(int process) { return process > 0 && ::kill(process, 0) != 0 && errno == ESRCH; }

}  // namespace gradwire::nccl
