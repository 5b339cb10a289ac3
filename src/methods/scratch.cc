#include "methods/scratch.h"

#include "base/fail.h"
#include "methods/node_stages.h"
#include "methods/state.h"

namespace gradwire::lossy {

void release_scratch(LossyState& state) {
  exchange::LossyParameters::of(state).team.release_memory();
}

void share_means(LossyBucket& bucket, std::span<std::uint8_t> memory) {
  using exchange::NodeStages;
  constexpr auto kAdded = exchange::TensorBuffer::Input::added;
  if (memory.size() != bucket.bytes())
    fail(ErrorKind::invalid_argument, "share_means: {} bytes given, the bucket has {}",
         memory.size(), bucket.bytes());
  const std::size_t width = element_size(NodeStages::dtype_of(bucket));
  for (const auto& member : NodeStages::members_of(bucket)) {
    exchange::TensorBuffer& buffer = *member.part.buffer;
    if (buffer.input() != kAdded) continue;
    buffer.reset(memory.data() + member.part.first * width);
    buffer.set_input(kAdded);
  }
}

}  // namespace gradwire::lossy
