#include "exchange/lossy/gather.h"

namespace gradwire::exchange {
namespace {

void encode_tensor(const LossyPart& part, const LossyWork& work, Bytes& payload) {
  Bytes& body = work.memory.encoded;
  body.clear();
  const lossy::BodyBytes bytes = part.coder->encode(work.gradient(part), work.dtype, work.step,
                                                    frame::BodyEnd::none, work.memory, body);
  append_body(body, bytes, part.coder->asked(work.step), work.stats.lossy, payload);
  work.stats.to_owners.original += (work.world - 1) * work.bytes(part);
}

}  // namespace

std::size_t LossyGather::write(unsigned /*peer*/, std::size_t k, PayloadWriter& out) {
  return out.copy(encode_piece(k));
}

void LossyGather::run_alone() {
  for (std::size_t k = 0; k < pieces_->size(); ++k) {
    encode_piece(k);
    read(k, {});
  }
}

ByteSpan LossyGather::encode_piece(std::size_t k) {
  batches_.write_through(k, [this](std::size_t piece, const LossyWork& work) {
    Bytes& payload = own_[piece];
    if (auto& spare = work.memory.spare_payloads; !spare.empty()) {
      payload = std::move(spare.back());
      spare.pop_back();
      payload.clear();
    }
    for (const LossyPart& part : (*pieces_)[piece].parts) encode_tensor(part, work, payload);
    append_slack(payload);
  });
  return without_slack(own_[k]);
}

Bytes LossyGather::take_own(std::size_t k) { return std::exchange(own_[k], {}); }

void LossyGather::read(std::size_t k, std::span<const Payload> payloads) {
  batches_.read(k, payloads, std::bind_front(&LossyGather::add_piece, this));
}

void LossyGather::add_piece(std::size_t k, std::span<const Payload> payloads,
                            const LossyWork& work) {
  Bytes own = take_own(k);
  std::vector<ByteReader> readers;
  for (const Payload& payload : payloads) readers.emplace_back(payload.bytes);
  readers.emplace(readers.begin() + work.rank, without_slack(own));
  for (const LossyPart& part : (*pieces_)[k].parts) {
    const bool is_exact = work.is_exact(part);
    LossySum sum(part.coder->pipeline().majority, work.memory);
    sum.begin(work.dtype, part.coder->shape(), static_cast<std::size_t>(part.n), is_exact);
    for (unsigned r = 0; r < work.world; ++r) from_peer(r, [&] { sum.add_next(readers[r]); });
    if (is_exact) {
      const std::span<float> mean = sum.mean();
      part.coder->finish_dense(mean);
      work.put(mean, part);
    } else {
      sum.write_mean(work.elements(part));
    }
    counts_[k] += sum.counts();
  }
  for (const ByteReader& in : readers) in.expect_end("piece");
  // Any spare may grow to the largest payload, so their number is limited.
  constexpr std::size_t kMostSpares = 8;
  if (auto& spare = work.memory.spare_payloads; spare.size() < kMostSpares)
    spare.push_back(std::move(own));
}

ExchangeFactory plan_gather(const LossyLayout& layout) {
  return [pieces = cut_lossy(layout.tensors, layout.dtype)](const LossyCall& call) {
    auto flows = std::make_unique<LossyFlows>();
    auto handler = std::make_unique<LossyGather>(LossyWork{call, flows->counters()}, pieces);
    if (call.world == 1)
      flows->failure().attempt([&] { handler->run_alone(); });
    else
      flows->add(call.flow(kToAll, pieces.size()), std::move(handler), &ExchangeStats::to_owners);
    return flows;
  };
}

}  // namespace gradwire::exchange
