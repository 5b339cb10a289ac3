#include "mpi/control/lossy_call.h"

#include "base/fail.h"
#include "base/hash.h"
#include "mpi/collectives/lossy_allreduce.h"
#include "training/host/host_memory.h"

namespace gradwire::mpi {

Ending LossyCall::blame(const LossyBucket& bucket, const Error& error) {
  if (bucket.world() == bucket.group_world() || error.kind() != ErrorKind::invalid_argument)
    return {.cause = Ending::Cause::own, .kind = error.kind(), .what = error.what()};
  return {
      .cause = Ending::Cause::node,
      .kind = error.kind(),
      .what = formatted("node {}: {}", bucket.rank(), error.what()),
  };
}

std::pair<std::uint64_t, std::optional<std::uint64_t>> LossyCall::hash(const LossyBucket& bucket,
                                                                       const LossyStep& facts) {
  const std::string agreement = bucket.agreement(facts);
  const std::optional<std::string> decisions = bucket.decisions();
  if (!decisions) return {hash64(bytes_of(agreement)), std::nullopt};
  const ByteSpan call = bytes_of(agreement).first(agreement.size() - decisions->size());
  return {hash64(call), hash64(bytes_of(*decisions))};
}

std::string LossyCall::describe(const LossyBucket& bucket, const LossyStep& facts) {
  return bucket.agreement(facts) + (bucket.decisions() == "" ? "no plan or network\n" : "");
}

Transaction::Proposal LossyCall::propose() {
  const auto bytes = static_cast<std::size_t>(bucket_->bytes());
  if (data_ == nullptr && bytes > 0)
    fail(ErrorKind::invalid_argument, "data: a null pointer given for {} bytes", bytes);
  training::host::check_on_host("data", data_);
  context().communicator->nodes();
  counters().algorithm = Algorithm::coded;
  run(start_lossy(context(), *bucket_, {data_, bytes}, facts_));
  const auto [call, decisions] = hash(*bucket_, facts_);
  return {.signature = call, .decisions = decisions, .closing_words = 1};
}

}  // namespace gradwire::mpi
