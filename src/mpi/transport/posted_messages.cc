#include "mpi/transport/posted_messages.h"

#include <algorithm>

namespace gradwire::mpi {
namespace {

/// The request is listed before MPI knows it, so that no exception can lose it.
MPI_Request* add_request(PostedMessages::Batch& batch, int source) {
  batch.sources.resize(batch.requests.size() + 1);
  batch.sources.back() = source;
  return &batch.requests.emplace_back(MPI_REQUEST_NULL);
}

}  // namespace

PostedMessages::Batch* PostedMessages::open(bool is_whole) {
  if (closed_.empty()) closed_.push_back(&batches_.emplace_back());
  Batch* const batch = closed_.back();
  closed_.pop_back();
  batch->is_whole = is_whole;
  return batch;
}

void PostedMessages::send(Batch* batch, unsigned peer, int tag, ByteSpan bytes) {
  const bool is_cut = !batch->is_whole && communicator_->has_fragments(communicator_->rank(), peer);
  const std::size_t most = is_cut ? kFragmentBytes : bytes.size();
  for (std::size_t at = 0; at < bytes.size(); at += most, ++sent_[peer]) {
    check(MPI_Isend(&bytes[at], to_int(std::min(most, bytes.size() - at)), MPI_BYTE,
                    static_cast<int>(peer), tag, communicator_->posted(), add_request(*batch, -1)),
          "MPI_Isend");
  }
}

void PostedMessages::receive(Batch* batch, unsigned peer, int tag, std::span<std::uint8_t> bytes) {
  const bool is_cut = !batch->is_whole && communicator_->has_fragments(peer, communicator_->rank());
  const std::size_t most = is_cut ? kFragmentBytes : bytes.size();
  const auto source = static_cast<int>(peer);
  for (std::size_t at = 0; at < bytes.size(); at += most, ++taken_[peer]) {
    check(MPI_Irecv(&bytes[at], to_int(std::min(most, bytes.size() - at)), MPI_BYTE, source, tag,
                    communicator_->posted(), add_request(*batch, source)),
          "MPI_Irecv");
  }
}

bool PostedMessages::close(Batch*& batch) {
  if (batch == nullptr) return true;
  if (!all_ended(batch->requests.data(), batch->requests.size())) return false;
  batch->requests.clear();
  closed_.push_back(std::exchange(batch, nullptr));
  return true;
}

void PostedMessages::cancel() {
  for (Batch& batch : batches_) {
    for (std::size_t k = 0; k < batch.requests.size(); ++k) {
      if (batch.sources[k] >= 0 && batch.requests[k] != MPI_REQUEST_NULL)
        check(MPI_Cancel(&batch.requests[k]), "MPI_Cancel");
    }
  }
}

bool PostedMessages::are_receives_over() {
  for (Batch& batch : batches_) {
    for (std::size_t k = 0; k < batch.requests.size(); ++k) {
      if (batch.sources[k] < 0 || batch.requests[k] == MPI_REQUEST_NULL) continue;
      int flag = 0;
      MPI_Status status;
      check(MPI_Test(&batch.requests[k], &flag, &status), "MPI_Test");
      if (flag == 0) return false;
      MPI_Test_cancelled(&status, &flag);
      if (flag != 0) --taken_[static_cast<unsigned>(batch.sources[k])];
    }
  }
  return all_ended(&dropping_, 1);
}

bool PostedMessages::drain(unsigned peer, std::uint64_t count) {
  for (const auto source = static_cast<int>(peer); are_receives_over(); ++taken_[peer]) {
    if (taken_[peer] == count) return true;
    int found = 0;
    int bytes = 0;
    MPI_Status status;
    check(MPI_Iprobe(source, MPI_ANY_TAG, communicator_->posted(), &found, &status), "MPI_Iprobe");
    if (found == 0) break;
    check(MPI_Get_count(&status, MPI_BYTE, &bytes), "MPI_Get_count");
    dropped_.resize(static_cast<std::size_t>(bytes));
    check(MPI_Irecv(dropped_.data(), bytes, MPI_BYTE, source, status.MPI_TAG,
                    communicator_->posted(), &dropping_),
          "MPI_Irecv");
  }
  return false;
}

bool PostedMessages::close_all() {
  for (Batch& batch : batches_)
    if (!all_ended(batch.requests.data(), batch.requests.size())) return false;
  closed_.clear();
  batches_.clear();
  return true;
}

}  // namespace gradwire::mpi
