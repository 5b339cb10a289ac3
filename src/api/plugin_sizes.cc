#include "api/plugin_sizes.h"

#include "base/fail.h"
#include "delta/block_delta.h"
#include "lossless/sums/coder.h"
#include "lossless/sums/divisor.h"

namespace gradwire {

std::size_t coded_size_of_sums(ByteSpan values) {
  const std::optional<unsigned> divisor = lossless::sums::find_divisor(values);
  if (!divisor || values.size() % 4 != 0) return 0;
  lossless::sums::Memory memory;
  Bytes out(2 * (values.size() + lossless::kFastSlack));
  return lossless::sums::encode(values, *divisor, memory, out).value_or(0);
}

std::size_t coded_size_of_deltas(ByteSpan before, ByteSpan after) {
  if (before.size() != after.size())
    fail(ErrorKind::invalid_argument, "the versions have {} and {} bytes", before.size(),
         after.size());
  Bytes copy(before.begin(), before.end());
  Bytes out(delta::kBlockBytes + delta::kBlockSlackBytes);
  std::size_t size = 0;
  for (std::size_t at = 0; at < after.size(); at += delta::kBlockBytes) {
    const ByteSpan block = after.subspan(at, std::min(delta::kBlockBytes, after.size() - at));
    size += delta::encode_block(block, &copy[at], out.data());
  }
  return size;
}

}  // namespace gradwire
