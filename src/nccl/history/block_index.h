// The blocks that are worth keeping, and the search for the one that a new block repeats.
#pragma once

#include "nccl/history/fingerprint.h"
#include "nccl/history/key_table.h"
#include "nccl/history/retention.h"
#include "nccl/history/slot.h"

namespace gradwire::nccl::history {

struct Block {
  Fingerprint print;  ///< of the stored version; its size is 0 in an unused entry
  std::uint64_t second_hash = 0;
  Slot slot;  ///< at the receiver, unless that memory was given back
  Slot copy;  ///< at the sender, if the block changes
  std::uint64_t last_write = 0, last_use = 0;  ///< numbers of messages
  Traffic seen;
  std::uint64_t last_gain = 0, last_change = 0;  ///< in bytes of traffic
  LongestGap gap;

  std::uint32_t number = kNoEntry;
  /// The blocks that followed this one: within its piece, and at the start of the next piece in a
  /// forward and a backward pass.
  std::uint32_t next = kNoEntry;
  std::array<std::uint32_t, 2> next_pieces{kNoEntry, kNoEntry};
  /// Blocks that are nearly equal, such as those of a model and its frozen reference, form a ring.
  std::uint32_t sibling = kNoEntry;
  std::array<std::uint32_t, 4> earlier_hashes{};  ///< of overwritten versions, the latest first

  bool is_anchor = false;
  bool has_changed = false, has_gained = false;
  bool has_returned = false;  ///< this version came back after a similar one had overwritten it
  bool is_shared = false;     ///< by two tensors, because there was no memory for a sibling
  bool is_presumed = false;   ///< it was admitted because a block before it had recurred
  bool is_busy = false;       ///< a thread is encoding a new version
};

class BlockIndex {
 public:
  /// An upper estimate for an entry, its keys and its place in the lists of two segments.
  static constexpr std::size_t kBytesPerBlock = sizeof(Block) + 88;

  struct Match {
    Block* block = nullptr;
    bool is_earlier_version = false;  ///< of that block
  };

  /// `previous` is the last known block of the same piece, or kNoEntry. A block that is only
  /// similar must not have been used since `message`.
  Match find(const Fingerprint& print, std::uint32_t previous, std::uint64_t message);
  /// Records that `block` has followed `previous`.
  void link(std::uint32_t previous, const Block& block);

  /// Entries never move.
  Block& add(const Fingerprint& print, Block* sibling);
  void update(Block& block, const Fingerprint& print);
  void remove(Block& block);

  Block& operator[](std::uint32_t number) { return chunks_[number / kChunk][number % kChunk]; }
  /// All numbers are below this one.
  std::uint32_t end() const noexcept { return end_; }
  bool is_full() const noexcept { return first_unused_ == kNoEntry; }
  std::size_t size() const noexcept { return size_; }

 private:
  static constexpr std::uint32_t kChunk = 1024;

  Match choose_sibling(Block& first, const Fingerprint& print, std::uint64_t message);

  std::vector<std::vector<Block>> chunks_;
  KeyTable keys_{256};
  std::uint32_t end_ = 0, size_ = 0;
  std::uint32_t first_unused_ = kNoEntry;  ///< The unused entries are linked by `sibling`.
  std::uint32_t last_piece_ = kNoEntry;    ///< the first known block of the latest piece
};

}  // namespace gradwire::nccl::history
