#include "methods/lgc/training/replay_buffer.h"

#include <algorithm>
#include <cmath>

#include "base/fail.h"
#include "base/numeric/counter_random.h"

namespace gradwire::lossy {

void ReplayBuffer::add(const LearningSample& sample, const Architecture& architecture) {
  const std::size_t per_rank = sample.values.size() / sample.world;
  // Above 1,024 ranks, blocks must be shorter to fit into the buffer.
  const std::size_t count =
      std::min({per_rank, kBlockValues, std::bit_floor(kCapacity / sample.world)});
  const std::size_t length = padded_length(architecture, count);
  for (std::size_t first = 0; count > 0 && first + count <= per_rank; first += count) {
    std::vector<float> values(sample.world * length);
    for (std::size_t rank = 0; rank < sample.world; ++rank)
      std::copy_n(&sample.values[rank * per_rank + first], count, &values[rank * length]);
    if (!std::ranges::all_of(values, [](float value) { return std::isfinite(value); })) continue;
    values_ += values.size();
    blocks_.push_back(
        {.leader = sample.leader, .world = sample.world, .values = std::move(values)});
    for (; values_ > kCapacity; blocks_.pop_front()) values_ -= blocks_.front().values.size();
  }
}

std::vector<const LearningSample*> ReplayBuffer::draw(std::size_t values,
                                                      std::uint64_t seed) const {
  std::uint64_t draws = 0;
  const auto below = [&](std::size_t bound) -> std::size_t {
    return random_below(seed, draws++, static_cast<std::uint32_t>(bound));
  };
  auto chosen = blocks_.begin();
  for (std::size_t at = below(values_); at >= chosen->values.size(); ++chosen)
    at -= chosen->values.size();
  std::vector<const LearningSample*> batch;
  for (const LearningSample& block : blocks_)
    if (block.world == chosen->world && block.values.size() == chosen->values.size())
      batch.push_back(&block);
  const auto count = std::clamp<std::size_t>(values / chosen->values.size(), 1, batch.size());
  for (std::size_t i = 0; i < count; ++i) std::swap(batch[i], batch[i + below(batch.size() - i)]);
  batch.resize(count);
  return batch;
}

void ReplayBuffer::write(ByteWriter& out) const {
  out.u32(static_cast<std::uint32_t>(blocks_.size()));
  for (const LearningSample& block : blocks_) {
    out.u32(block.leader);
    out.u32(block.world);
    out.u32(static_cast<std::uint32_t>(block.values.size() / block.world));
    out.bytes(bytes_of(block.values));
  }
}

void ReplayBuffer::read(ByteReader& in, const Architecture& architecture) {
  for (std::uint32_t left = in.u32("blocks"); left > 0; --left) {
    const std::size_t at = in.offset();
    const unsigned leader = in.u32("leader");
    const unsigned world = in.u32("world");
    const std::size_t length = in.u32("length");
    if (leader >= world || length == 0 || length > kBlockValues)
      fail(ErrorKind::corrupt,
           "LGC training state: the block at byte {} has leader {} of {} ranks and length {}", at,
           leader, world, length);
    add({.leader = leader, .world = world, .values = read_floats(in, "block", world * length)},
        architecture);
  }
}

std::size_t ReplayBuffer::stored_bound(const Architecture& architecture) noexcept {
  const std::size_t blocks = kCapacity / padded_length(architecture, 1);
  return sizeof(std::uint32_t) * (1 + 3 * blocks) + sizeof(float) * kCapacity;
}

}  // namespace gradwire::lossy
