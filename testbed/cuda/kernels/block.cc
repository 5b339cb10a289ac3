#include "block.h"

#include <algorithm>
#include <span>

namespace cuda_on_cpu {

bool Block::advance() {
  if (slices.empty()) return false;
  if (!has_begun) {
    has_begun = true;
    for (Connection& connection : in) connection.begin_receiving();
    for (Connection& connection : out) connection.begin_sending();
  }
  const Slice slice = slices.front();
  const std::span receivers(in.data(), slice.receives ? in.size() : 0);
  const std::span senders(out.data(), slice.sends ? out.size() : 0);

  std::vector<const std::byte*> sources;
  if (slice.input != nullptr) sources.push_back(slice.input);
  for (Connection& receiver : receivers) {
    if (sources.emplace_back(receiver.try_receive(slice.size)) == nullptr) return false;
  }
  std::vector<std::byte*> targets;
  if (slice.output != nullptr) targets.push_back(slice.output);
  for (Connection& sender : senders) {
    if (targets.emplace_back(sender.try_reserve(slice.size)) == nullptr) return false;
  }

  if (slice.size > 0) {
    const std::byte* result = sources.front();
    if (factor && slice.input != nullptr) {
      scale(targets.front(), slice.input, *factor, slice.size);
      result = targets.front();
    }
    for (const std::byte* source : std::span(sources).subspan(1)) {
      reduction(targets.front(), result, source, slice.size);
      result = targets.front();
    }
    for (std::byte* target : targets) {
      if (target != result) std::copy_n(result, slice.size, target);
    }
  }
  for (Connection& sender : senders) sender.send(slice.size);
  for (Connection& receiver : receivers) receiver.release();
  slices.pop_front();
  return true;
}

}  // namespace cuda_on_cpu
