#include "exchange/lossy/work.h"

#include "exchange/protocol/stats.h"
#include "frame/tensor_body.h"
#include "lossy/coder/team.h"

namespace gradwire::exchange {

std::span<const float> LossyWork::select(const LossyPart& part,
                                         std::span<const float> gradient) const {
  const std::span<const float> values = part.coder->select_rounded(gradient, step, memory);
  stats.lossy.elements += part.n;
  stats.lossy.asked += part.coder->asked(step);
  stats.lossy.selected += values.size();
  return values;
}

void LossyWork::for_each(std::span<const std::uint64_t> sizes, const Task& task) const {
  if (memory.team == nullptr) {
    for (std::size_t i = 0; i < sizes.size(); ++i) task(i, *this);
    return;
  }
  std::vector<ExchangeStats> counted(memory.team->size());
  memory.team->run(sizes, memory, [&](std::size_t i, std::size_t worker, lossy::CoderMemory& own) {
    task(i,
         {{tensors, own, dtype, data, step, place, rank, world, roles, buckets}, counted[worker]});
  });
  for (const ExchangeStats& one : counted) {
    add(stats.to_owners, one.to_owners);
    add(stats.from_owners, one.from_owners);
    add(stats.lossy, one.lossy);
  }
}

void LossyWork::for_each_tensor(const Task& task) const {
  std::vector<std::uint64_t> sizes;
  sizes.reserve(tensors.size());
  for (const LossyPart& tensor : tensors) sizes.push_back(tensor.n);
  for_each(sizes, task);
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

void append_slack(Bytes& payload) {
  const std::size_t size = payload.size() + frame::kTrailerSlack;
  payload.reserve(size);  // resize alone would double the capacity
  payload.resize(size);
}

ByteSpan without_slack(const Bytes& payload) {
  return ByteSpan(payload).first(payload.size() - frame::kTrailerSlack);
}

}  // namespace gradwire::exchange
