// All-reduces over MPI, in MPI's order of arguments: exact, in a stated order, compressed where
// that pays; and means by a lossy method. Of the component `mpi`: find_package(gradwire COMPONENTS
// mpi), target gradwire::mpi. See docs/guide/mpi.md.
#pragma once

#include <chrono>
#include <cstdint>
#include <memory>
#include <mpi.h>
#include <string_view>
#include <vector>

#include "gradwire/dtype.h"
#include "gradwire/error.h"
#include "gradwire/exchange.h"
#include "gradwire/gossip.h"
#include "gradwire/lossy.h"
#include "gradwire/options.h"

namespace gradwire::mpi {

/// How the values travel between ranks that share no memory; results are bit-identical.
enum class Route : std::uint8_t {
  automatic = 0,     ///< two_shot for more than two ranks, and for large uncoded calls
  two_shot = 1,      ///< shards to owners, which add them, and sums back
  gather_merge = 2,  ///< every rank sends everything to all others
};

/// The same on all ranks, except for `compress.threads`.
struct Options {
  /// By default a call is coded, at level 0, only where that saves time. With a level it is always
  /// coded, and so it is at level 2 if you choose `coder`, `tables`, `zeros` or `pairs`. With
  /// Coder::stored it never is.
  /// `threads` code pieces in parallel. They include the caller's, which alone calls MPI.
  CompressOptions compress = {};
  bool mean = false;  ///< the mean over ranks instead of the sum
  /// `node` sends the least between nodes of several ranks, but its bits depend on their placement.
  /// Those of `gloo` depend on `split_elements`, and those of `rank` on the values alone.
  SumOrder order = SumOrder::node;
  Route route = Route::automatic;
  /// Shapes of the tensors in the buffer, which lie densely and have `count` elements together.
  /// Empty: one vector. From level 2 on, matrices compress better than vectors.
  std::vector<BucketTensor> tensors = {};
  std::uint32_t piece_elements = 65536;  ///< elements that are encoded and sent at a time
  /// Elements of one exchange; larger buffers take several, one after the other.
  std::uint64_t split_elements = std::uint64_t{1} << 30;
};

/// What an all-reduce has done with the values. All give the same bits.
enum class Algorithm : std::uint8_t {
  none = 0,           ///< There were none.
  in_vote = 1,        ///< They were few, and travelled with the comparison of the ranks' calls.
  shared_memory = 2,  ///< All ranks are on one node, and have added them there.
  direct = 3,         ///< They were sent uncoded.
  coded = 4,          ///< They were compressed.
};

/// What this rank has sent. `groups` is empty unless the call was coded.
struct AllreduceStats : ExchangeStats {
  Algorithm algorithm = Algorithm::none;
};

/// How long a rank waits or polls without any progress before it throws Error(transport), which
/// leaves that communicator unusable. It first takes 0.5 to 10 s to find out which ranks are
/// absent. Applies to the whole process; 30 minutes by default. Throws Error(invalid_argument)
/// unless it is positive.
void set_timeout(std::chrono::duration<double> duration);
std::chrono::duration<double> timeout() noexcept;

/// A non-blocking all-reduce. Progress happens only inside test() and wait(), which also advance
/// the requests of other communicators, so requests may be completed in any order. One thread at a
/// time for all calls of one communicator.
class Request {
 public:
  Request() noexcept;  ///< of nothing; test() is true
  /// Waits for the end, as peers wait for this rank; an error is dropped.
  ~Request();
  Request(Request&&) noexcept;
  Request& operator=(Request&&) noexcept;

  /// Does what can be done without waiting: at most a few pieces are encoded, or one message is
  /// decoded. True once the result is in the buffer, or throws as wait() does.
  bool test();
  /// Returns when the result is in the buffer. Throws Error, the same on all ranks,
  /// when one has failed; the buffer is then of no use.
  void wait();
  /// What this rank has sent so far.
  const AllreduceStats& stats() const noexcept;

 private:
  friend class Starter;
  struct State;
  explicit Request(std::unique_ptr<State> state) noexcept;
  std::unique_ptr<State> state_;
};

/// Adds `count` values of all ranks of an intracommunicator, as MPI_Allreduce does with MPI_SUM,
/// and returns what this rank has sent. `sendbuf`: MPI_IN_PLACE, or a buffer that does not overlap
/// `recvbuf`. All ranks get the same bits, or all throw the same Error: `invalid_argument` for a
/// call that one of them could fix, `transport` where calls differ, `corrupt` for damage on the
/// way. Only a timeout, a call before MPI_Init, or with no intracommunicator, throws on its own
/// rank alone. The first call on a communicator duplicates it, which all ranks wait for.
AllreduceStats allreduce(const void* sendbuf, void* recvbuf, MPI_Count count,
                         MPI_Datatype datatype,  ///< MPI_FLOAT or MPI_DOUBLE
                         MPI_Op op,              ///< MPI_SUM
                         MPI_Comm comm, const Options& options = {});

/// The same for DType::bf16 and f16, which MPI has no name for, and f32 and f64.
AllreduceStats allreduce(const void* sendbuf, void* recvbuf, MPI_Count count, DType dtype,
                         MPI_Op op, MPI_Comm comm, const Options& options = {});

/// The same without waiting; buffers are the library's until the request is done. Calls of one
/// communicator are carried out one after the other, in their order, which all ranks share.
[[nodiscard]] Request iallreduce(const void* sendbuf, void* recvbuf, MPI_Count count,
                                 MPI_Datatype datatype, MPI_Op op, MPI_Comm comm,
                                 const Options& options = {});
[[nodiscard]] Request iallreduce(const void* sendbuf, void* recvbuf, MPI_Count count, DType dtype,
                                 MPI_Op op, MPI_Comm comm, const Options& options = {});

/// Collective. Returns the LocalGroup for a bucket of these tensors: it finds the nodes, which may
/// differ in size and have any ranks, and divides the tensors among each node's ranks by size. The
/// bucket's state is `LossyState(spec, group.node(), group.node_count())`. All ranks throw the same
/// Error if an argument is invalid or if they differ.
///
/// Each rank counts as a node of its own if all are on one node, where there is no link to share.
/// So it does under a policy such as "lgreco", because every rank's optimizer needs its decisions.
LocalGroup local_group(MPI_Comm comm, std::string_view spec,
                       const std::vector<LossyTensor>& tensors);

/// The mean over all ranks of a bucket's tensors by its state's method, in place in `data` of
/// `bucket.bytes()` bytes: the bits that every transport of the library gives. The state is that of
/// this rank of `comm`, or of its node in the bucket's LocalGroup, which must not be `is_summed`.
/// Call its `end_step` after the buckets of a step, with false on all ranks where one of them
/// threw. Errors are those of all ranks, as above: `invalid_argument` too for a gradient that is
/// not finite, `transport` where methods, tensors, steps or `keep` differ. After an error the
/// bucket has been reset. The mean may include momentum: see LossyState::momentum.
AllreduceStats allreduce(LossyBucket& bucket, void* data, MPI_Comm comm,
                         const LossyStep& facts = {});
/// The same without waiting; the bucket, its state and `data` stay until the request is done.
[[nodiscard]] Request iallreduce(LossyBucket& bucket, void* data, MPI_Comm comm,
                                 const LossyStep& facts = {});

/// Runs the rounds of gradwire/gossip.h on a duplicate of a communicator.
class GossipGroup {
 public:
  /// Collective. All ranks throw the same Error if an argument is invalid or if they differ.
  GossipGroup(MPI_Comm comm, std::string_view spec, const std::vector<LossyTensor>& tensors,
              const std::optional<Graph>& graph = {});
  ~GossipGroup();
  GossipGroup(const GossipGroup&) = delete;
  GossipGroup& operator=(const GossipGroup&) = delete;
  GossipGroup(GossipGroup&&) = delete;
  GossipGroup& operator=(GossipGroup&&) = delete;

  /// One round, in place; it waits for neighbors only, up to timeout(). A failure is final, and the
  /// other ranks throw it too, in this round or one of their next.
  ExchangeStats round(std::span<float> values);
  /// For `restart`, `save` and `load`.
  Gossip& state() noexcept;

 private:
  class State;
  std::unique_ptr<State> state_;
};

}  // namespace gradwire::mpi
