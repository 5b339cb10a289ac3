#include "exchange/lossy/work.h"

#include "frame/tensor_body.h"

namespace gradwire::exchange {

std::span<const float> LossyWork::select(const LossyPart& part,
                                         std::span<const float> gradient) const {
  const std::span<const float> values = part.coder->select_rounded(gradient, step, memory);
  stats.lossy.elements += part.n;
  stats.lossy.asked += part.coder->asked(step);
  stats.lossy.selected += values.size();
  return values;
}

void append_body(ByteSpan body, Bytes& payload) {
  ByteWriter out(payload);
  out.varint(body.size());
  out.bytes(body);
}

void append_body(ByteSpan body, const lossy::BodyBytes& bytes, std::uint64_t asked,
                 LossyBytes& total, Bytes& payload) {
  append_body(body, payload);
  if (!lossy::is_lossy_body(body)) {
    total.exact += bytes.whole;
    return;
  }
  total.elements += bytes.elements;
  total.asked += asked;
  total.selected += bytes.selected;
  total.index += bytes.index;
  total.values += bytes.values + bytes.scales;
  total.frames += bytes.whole - bytes.index - bytes.values - bytes.scales;
}

ByteSpan next_body(ByteReader& in) {
  return in.bytes("body", static_cast<std::size_t>(in.count("body length", in.left())));
}

ByteSpan without_slack(const Bytes& payload) {
  return ByteSpan(payload).first(payload.size() - frame::kTrailerSlack);
}

bool PiecePayloads::take(unsigned rank, unsigned world, ByteSpan payload) {
  payloads_.resize(world);
  Bytes& kept = payloads_[rank];
  kept.reserve(payload.size() + frame::kTrailerSlack);
  kept.assign(payload.begin(), payload.end());
  kept.resize(payload.size() + frame::kTrailerSlack);
  return ++arrived_ == world;
}

std::vector<ByteReader> PiecePayloads::readers() const {
  std::vector<ByteReader> readers;
  for (const Bytes& payload : payloads_) readers.emplace_back(without_slack(payload));
  return readers;
}

}  // namespace gradwire::exchange
