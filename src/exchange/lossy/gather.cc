#include "exchange/lossy/gather.h"

#include "exchange/protocol/stats.h"
#include "frame/tensor_body.h"

namespace gradwire::exchange {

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
  const Timer timer(work_.stats.encode_s);
  Bytes& payload = own_[k];
  if (auto& spare = work_.memory.spare_payloads; !spare.empty()) {
    payload = std::move(spare.back());
    spare.pop_back();
    payload.clear();
  }
  for (const LossyPart& part : (*pieces_)[k].parts) encode_part(part, payload);
  const std::size_t size = payload.size();
  payload.reserve(size + frame::kTrailerSlack);  // resize alone would double the capacity
  payload.resize(size + frame::kTrailerSlack);
  return ByteSpan(payload).first(size);
}

void LossyGather::encode_part(const LossyPart& part, Bytes& payload) {
  Bytes& body = work_.memory.encoded;
  body.clear();
  const lossy::BodyBytes bytes = part.coder->encode(work_.gradient(part), work_.dtype, work_.step,
                                                    frame::BodyEnd::none, work_.memory, body);
  append_body(body, bytes, part.coder->asked(work_.step), work_.stats.lossy, payload);
  work_.stats.to_owners.original += (work_.world - 1) * work_.bytes(part);
}

Bytes LossyGather::take_own(std::size_t k) {
  Bytes own = std::move(own_.at(k));
  own_.erase(k);
  return own;
}

void LossyGather::read(std::size_t k, std::span<const Payload> payloads) {
  const Timer timer(work_.stats.decode_s);
  Bytes own = take_own(k);
  std::vector<ByteReader> readers;
  for (const Payload& payload : payloads) readers.emplace_back(payload.bytes);
  readers.emplace(readers.begin() + work_.rank, without_slack(own));
  for (const LossyPart& part : (*pieces_)[k].parts) {
    const bool is_exact = work_.is_exact(part);
    LossySum sum(part.coder->pipeline().majority, work_.memory);
    sum.begin(work_.dtype, part.coder->shape(), static_cast<std::size_t>(part.n), is_exact);
    for (unsigned r = 0; r < work_.world; ++r) from_peer(r, [&] { sum.add_next(readers[r]); });
    if (is_exact) {
      const std::span<float> mean = sum.mean();
      part.coder->finish_dense(mean);
      work_.put(mean, part);
    } else {
      sum.write_mean(work_.elements(part));
    }
    counts_ += sum.counts();
  }
  for (const ByteReader& in : readers) in.expect_end("piece");
  // Any spare may grow to the largest payload, so their number is limited.
  constexpr std::size_t kMostSpares = 8;
  if (auto& spare = work_.memory.spare_payloads; spare.size() < kMostSpares)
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
