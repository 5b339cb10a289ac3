// Groups consecutive turns of a flow into batches, which a rank's threads code together. The
// messages do not depend on the batches, so ranks may have different numbers of threads.
#pragma once

#include "exchange/lossy/work.h"
#include "exchange/protocol/flow.h"

namespace gradwire::exchange {

class TurnBatches {
 public:
  using Write = std::function<void(std::size_t turn, const LossyWork& own)>;
  using Read = std::function<void(std::size_t turn, std::span<const Payload> payloads,
                                  const LossyWork& own)>;

  /// `sizes`: the elements that each turn codes. With one thread every turn is a batch.
  TurnBatches(const LossyWork& work, std::vector<std::uint64_t> sizes);
  /// A turn for each piece.
  TurnBatches(const LossyWork& work, const std::vector<LossyPiece>& pieces);

  /// Makes sure that `write` has been called for the turn, and for the rest of its batch.
  void write_through(std::size_t turn, const Write& write);
  /// Takes the turns in order. Calls `read` for a batch once its last turn has come.
  void read(std::size_t turn, std::span<const Payload> payloads, const Read& read);
  /// Calls `read` for the turns that wait, if this one is among them.
  void flush_through(std::size_t turn, const Read& read);

 private:
  struct Waiting {
    std::size_t turn = 0;
    std::vector<Payload> payloads;
    std::vector<Bytes> copies;  ///< that the payloads point to
  };
  void read_waiting(const Read& read);

  LossyWork work_;
  std::vector<std::uint64_t> sizes_;
  std::vector<std::size_t> ends_;  ///< of the batches
  std::size_t written_ = 0;
  std::vector<Waiting> waiting_;
};

}  // namespace gradwire::exchange
