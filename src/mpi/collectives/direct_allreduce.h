// An all-reduce for fast links. Values go straight from and into the caller's buffer, without a
// copy, a header or a checksum: it trusts MPI's transport as MPI_Allreduce does.
//
// Each party owns a share of the buffer. In a round, it gets a piece of that share from each other
// party, adds them, and sends the result back. Or each owns all, and no result travels.
#pragma once

#include <deque>

#include "gradwire/mpi.h"
#include "mpi/collectives/addition.h"
#include "mpi/collectives/collective.h"
#include "mpi/collectives/context.h"

namespace gradwire::mpi {

class DirectAllreduce final : public Collective {
 public:
  /// `parties` are the ranks that take part, in the order of addition. `tags` come from take_tags.
  DirectAllreduce(Context& context, int tags, const Addition& addition,
                  std::vector<unsigned> parties, Buffers buffers, Route route);

  /// Tells whether Way::whole differs from fragments, and its scratch memory stays small enough.
  static bool may_be_whole(std::size_t bytes, unsigned parties);

  bool progress() override;
  bool is_done() const override { return added_ == rounds_ && results_.empty(); }

 private:
  using Batch = PostedMessages::Batch;

  /// Returns where a piece of a party's share begins in the buffer, and its bytes.
  std::pair<std::size_t, std::size_t> piece_of(std::size_t party, std::size_t round) const;
  std::uint8_t* scratch_of(std::size_t party, std::size_t round) const;
  void send_terms();
  void receive_terms();
  void add();

  Context* context_;
  int tag_;
  Addition addition_;
  std::vector<unsigned> parties_;
  std::size_t own_;  ///< This rank is that one of them.
  Buffers buffers_;
  bool gathers_;
  bool is_whole_;  ///< Each share travels as one message.
  std::size_t share_bytes_ = 0;
  std::size_t piece_bytes_ = 0;
  std::size_t rounds_ = 0;
  std::size_t depth_ = 0;  ///< The scratch memory holds the terms of so many rounds.
  std::shared_ptr<Buffer> scratch_;
  std::vector<const std::uint8_t*> terms_;
  std::size_t added_ = 0;
  std::deque<Batch*> sends_, receives_;  ///< They are those of the rounds from `added_` on.
  std::deque<Batch*> results_;
};

}  // namespace gradwire::mpi
