// The transaction of `allreduce` for a lossy bucket.
#pragma once

#include "mpi/control/transaction.h"

namespace gradwire::mpi {

class LossyCall final : public Transaction {
 public:
  LossyCall(LossyBucket& bucket, void* data, const LossyStep& facts)
      : bucket_(&bucket), data_(static_cast<std::uint8_t*>(data)), facts_(facts) {}

  /// In a local group a rank compresses the sum of its node, so it cannot tell whose gradient is
  /// bad. This returns how such an error of the bucket is reported.
  static Ending blame(const LossyBucket& bucket, const Error& error);
  /// Returns the hash of the bucket's agreement without its decisions, and theirs if it has any.
  static std::pair<std::uint64_t, std::optional<std::uint64_t>> hash(const LossyBucket& bucket,
                                                                     const LossyStep& facts);
  static std::string describe(const LossyBucket& bucket, const LossyStep& facts);

 private:
  std::string_view name() const override { return "allreduce"; }
  Proposal propose() override;
  std::string describe() const override { return describe(*bucket_, facts_); }
  Ending ending_of(const Error& error) const override { return blame(*bucket_, error); }
  /// The thread that owns a LossyState may be using it.
  bool needs_own_thread() const override { return true; }
  void forget() override { bucket_->reset(); }

  LossyBucket* bucket_;
  std::uint8_t* data_;
  LossyStep facts_;
};

}  // namespace gradwire::mpi
