// The collectives of gradwire/cuda.h on one NCCL communicator.
//
// A node's ranks sum and gather uncoded. Each exchanges its share of the node's values with the
// ranks at its own position in the other nodes.
#pragma once

#include <deque>
#include <map>

#include "device/exchange.h"
#include "gradwire/cuda_detail.h"

namespace gradwire::device {

class Communicator {
 public:
  using Call = cuda::detail::Call;
  using Nccl = cuda::detail::Nccl;

  explicit Communicator(std::unique_ptr<Nccl> all) : all_(std::move(all)) {}
  Communicator(const Communicator&) = delete;
  Communicator& operator=(const Communicator&) = delete;
  Communicator(Communicator&&) = delete;
  Communicator& operator=(Communicator&&) = delete;
  ~Communicator();

  /// As in NCCL, one thread at a time uses a communicator.
  static Communicator& of(cuda::detail::Handle handle);
  static std::unique_ptr<Communicator>& entry_of(void* communicator);

  const cuda::Stats& stats() const { return stats_; }

  /// Returns false if NCCL is to make the call.
  bool run(const std::optional<Call>& call);
  void begin_overlap(std::optional<Stream> stream = {});
  void end_overlap(bool completes);
  /// All ranks call it. Without that, the node's communicator is aborted, which waits for no rank.
  void release();

  // These serve an averager.
  /// Sets up, and returns each rank's party: its node, unless the calls are left to NCCL because of
  /// the nodes. Throws Error(unsupported) on all ranks if one has no kernels.
  std::vector<u32> connect(Stream stream);
  Device& device() const { return *device_; }
  u32 rank() const { return static_cast<u32>(all_->rank()); }
  u32 position() const { return position_; }
  u32 next_number() { return exchanges_++; }
  void run_or_leave(const Call& call, bool may_code);
  void run_in_node(std::span<const Call> calls) const;
  /// Queues it within an overlap, which it must outlive.
  void add(Schedule& schedule);
  /// Takes the largest of all ranks' numbers at each position, and waits.
  void maximum(std::span<std::int64_t> numbers, Stream stream);

 private:
  struct OpenCall {
    Call call{};
    std::optional<DeviceBuffer> node_sums;
    std::optional<Exchange> exchange;
  };
  /// The collective, the dtype, the count, and how many such calls precede it in its Overlap.
  using SeriesKey = std::tuple<cuda::detail::Collective, DType, std::size_t, std::size_t>;

  bool codes(const Call& call);
  std::string set_up(Stream stream);
  Request sum_in_node(OpenCall& open);
  void gather_in_node(const Call& call) const;
  Series& series_of(const Call& call);
  void queue(Schedule& schedule);
  void wait();
  void finish();

  std::unique_ptr<Nccl> all_;
  std::unique_ptr<Nccl> node_;
  bool is_set_up_ = false;
  bool has_kernels_ = false;
  bool has_failed_ = false;
  Device* device_ = nullptr;
  u32 node_size_ = 1;
  u32 nodes_ = 1;
  u32 node_index_ = 0;
  u32 position_ = 0;

  Stream stream_ = nullptr;
  std::optional<DeviceBuffer> workspace_;
  std::map<SeriesKey, Series> series_;
  std::deque<OpenCall> open_;
  std::vector<Schedule*> added_;
  std::optional<DeviceBuffer> numbers_;
  bool is_overlapping_ = false;
  u32 exchanges_ = 0;
  cuda::Stats stats_;
};

}  // namespace gradwire::device
