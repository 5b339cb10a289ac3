// What the connections of a process share: options, codec, threads, buffers and measurements.
#pragma once

#include <memory>

#include "transport/codec.h"
#include "transport/connection/piece_buffers.h"
#include "transport/connection/worker_pool.h"
#include "transport/link/load_meter.h"
#include "transport/link/wait_meter.h"
#include "transport/options.h"
#include "transport/policy/known_peers.h"
#include "transport/policy/waiting_receivers.h"

namespace gradwire::transport {

class Context {
 public:
  /// Without a codec, pieces are sent as they are, without checksums, and coded pieces are refused.
  explicit Context(Options options, Codec codec = Codec(),
                   std::shared_ptr<KnownPeers> peers = std::make_shared<KnownPeers>(),
                   std::shared_ptr<WaitingReceivers> waiting = std::make_shared<WaitingReceivers>())
      : options_(std::move(options)),
        codec_(std::move(codec)),
        peers_(std::move(peers)),
        waiting_receivers_(std::move(waiting)),
        workers_({
            .max_threads = options_.threads - 1,
            .needs_spare_cores = options_.needs_spare_cores,
            .threads_per_task = options_.threads_per_connection,
        }) {}

  const Options& options() const noexcept { return options_; }
  const Codec& codec() const noexcept { return codec_; }
  PieceBuffers& buffers() noexcept { return buffers_; }
  const std::shared_ptr<WaitMeter>& wait_meter() const noexcept { return wait_meter_; }
  WorkerPool& workers() noexcept { return workers_; }
  /// Tells the LoadMeter of a large piece, and whether it has waited for the link.
  void record_load(bool has_waited) {
    load_meter_.record({
        .time_s = now_s(),
        .work_s = wait_meter_->work_s() + workers_.work_s(),
        .threads = workers_.parallelism(),
        .has_waited = has_waited,
    });
  }
  bool is_overloaded() const noexcept { return load_meter_.is_overloaded(); }
  /// Counts the connections that have an open send.
  std::atomic<int>& busy_senders() noexcept { return busy_senders_; }
  KnownPeers& peers() noexcept { return *peers_; }
  WaitingReceivers& waiting_receivers() noexcept { return *waiting_receivers_; }

 private:
  Options options_;
  Codec codec_;
  std::shared_ptr<KnownPeers> peers_;
  std::shared_ptr<WaitingReceivers> waiting_receivers_;
  PieceBuffers buffers_;
  std::shared_ptr<WaitMeter> wait_meter_ = std::make_shared<WaitMeter>();
  LoadMeter load_meter_;
  std::atomic<int> busy_senders_ = 0;
  WorkerPool workers_;
};

}  // namespace gradwire::transport
