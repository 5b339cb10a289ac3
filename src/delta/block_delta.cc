#include "delta/block_delta.h"

#include <memory>

#include "base/fail.h"
#include "base/per_thread.h"
#include "base/simd/fetch.h"
#include "base/simd/vector.h"
#include "stages/cascade/cascade.h"

namespace gradwire::delta {
namespace {

constexpr std::uint16_t kDensePlane = 0xFFFF;
/// A plane lists its changes if they are at least this far apart on average. With more of them a
/// bitmap is about as small, and much faster.
constexpr std::size_t kMinListedGap = 16;
constexpr std::size_t kMaxListStep = 255;
constexpr std::size_t kFetchDistance = 1024;

using Plane = std::array<std::uint8_t, kBlockBytes / 2 + cascade::kPadding>;

struct DeltaMemory {
  alignas(64) std::array<Plane, 2> planes{};
  Plane values{};
  std::array<std::uint8_t, kBlockBytes / 16 + cascade::kPadding> bitmap{};
  std::array<cascade::Code, 2> dense_codes, list_codes;  ///< by plane
  cascade::Workspace workspace;
};

DeltaMemory& delta_memory() { return per_thread<DeltaMemory>(); }

#ifdef GRADWIRE_VECTOR
/// Returns how many words it has done.
GRADWIRE_VECTOR std::size_t subtract_vectors(const std::uint8_t* block, std::uint8_t* copy,
                                             std::size_t words, std::array<Plane, 2>& planes) {
  std::size_t i = 0;
  for (; i + 32 <= words; i += 32, block += 64, copy += 64) {
    fetch_ahead(copy, 64, kFetchDistance);
    const vec::Pair now = vec::load_planes(block);
    const vec::Pair before = vec::load_planes(copy);
    vec::store(&planes[0][i], now.low - before.low);
    vec::store(&planes[1][i], now.high - before.high);
    vec::store(copy, vec::load(block));
    vec::store(copy + 32, vec::load(block + 32));
  }
  return i;
}
#endif

void subtract(const std::uint8_t* block, std::uint8_t* copy, std::size_t words,
              std::array<Plane, 2>& planes) {
  std::size_t done = 0;
#ifdef GRADWIRE_VECTOR
  if (simd::target() != simd::Target::scalar) done = subtract_vectors(block, copy, words, planes);
#endif
  for (std::size_t at = 2 * done; at < 2 * words; ++at) {
    planes[at % 2][at / 2] = static_cast<std::uint8_t>(block[at] - copy[at]);
    copy[at] = block[at];
  }
}

/// Writes a step and a value for each set bit, and returns their number.
std::size_t list_changes(ByteSpan differences, const std::uint8_t* bitmap, std::uint8_t* steps,
                         std::uint8_t* values) {
  std::size_t count = 0;
  std::size_t position = 0;
  for (std::size_t first = 0; first < differences.size(); first += 64) {
    for (auto bits = load<std::uint64_t>(bitmap + first / 8); bits != 0; bits &= bits - 1) {
      const std::size_t next = first + std::countr_zero(bits);
      for (; next - position > kMaxListStep; position += kMaxListStep) {
        steps[count] = kMaxListStep;
        values[count++] = 0;
      }
      steps[count] = static_cast<std::uint8_t>(next - std::exchange(position, next));
      values[count++] = differences[next];
    }
  }
  return count;
}

std::uint8_t* encode_plane(std::size_t plane, std::size_t words, DeltaMemory& memory,
                           std::uint8_t* out) {
  const ByteSpan differences = ByteSpan(memory.planes[plane]).first(words);
  std::uint8_t* const bitmap = memory.bitmap.data();
  store<std::uint64_t>(bitmap + words / 64 * 8, 0);
  std::size_t count = cascade::kernels().mark(differences.data(), words, 0xFF, 0, bitmap);
  if (count > words / kMinListedGap) {
    store(out, kDensePlane);
    // The coder reuses a code for as long as its size stays the same, which it does if a code for
    // many changes meets few.
    cascade::Code& code = memory.dense_codes[plane];
    if (code.bytes > count + words / 8) code.uses_left = 0;
    return cascade::encode(differences, code, memory.workspace, out + 2);
  }
  if (count > 0) count = list_changes(differences, bitmap, out + 2, memory.values.data());
  store(out, static_cast<std::uint16_t>(count));
  if (count == 0) return out + 2;
  return cascade::encode(ByteSpan(memory.values).first(count), memory.list_codes[plane],
                         memory.workspace, out + 2 + count);
}

/// Returns the plane's differences.
const std::uint8_t* decode_plane(ByteReader& in, std::size_t words, DeltaMemory& memory,
                                 Plane& plane) {
  const std::size_t count = in.u16("delta");
  if (count == kDensePlane && words > 0)
    return cascade::decode(in, words, memory.workspace, plane.data());
  if (count > words) fail(ErrorKind::corrupt, "a delta changes {} of {} words", count, words);
  std::memset(plane.data(), 0, words);
  const ByteSpan steps = in.bytes("delta", count);
  const auto* const values = cascade::decode(in, count, memory.workspace, memory.values.data());
  std::size_t position = 0;
  for (std::size_t i = 0; i < count; ++i) {
    position += steps[i];
    if (position >= words) fail(ErrorKind::corrupt, "a delta reaches past its block");
    plane[position] += values[i];
  }
  return plane.data();
}

#ifdef GRADWIRE_VECTOR
/// Returns how many words it has done.
GRADWIRE_VECTOR std::size_t add_vectors(const std::uint8_t* low, const std::uint8_t* high,
                                        std::size_t words, std::uint8_t* stored,
                                        std::uint8_t* out) {
  std::size_t i = 0;
  for (; i + 32 <= words; i += 32, stored += 64, out += 64) {
    fetch_ahead(stored, 64, kFetchDistance);
    fetch_ahead(out, 64, kFetchDistance);
    const vec::Pair before = vec::load_planes(stored);
    const vec::Pair now{
        .low = before.low + vec::load(low + i),
        .high = before.high + vec::load(high + i),
    };
    vec::store_planes(stored, now);
    vec::store_planes(out, now);
  }
  return i;
}
#endif

}  // namespace

std::size_t encode_block(ByteSpan block, std::uint8_t* copy, std::uint8_t* out) {
  DeltaMemory& memory = delta_memory();
  const std::size_t words = block.size() / 2;
  subtract(block.data(), copy, words, memory.planes);
  // The next block and its copy most likely follow these.
  memory.workspace.ahead =
      Prefetcher(block.data(), block.size(), kBlockBytes, copy, block.size(), kBlockBytes);
  std::uint8_t* end = encode_plane(1, words, memory, encode_plane(0, words, memory, out));
  if (block.size() % 2 != 0) *end++ = copy[2 * words] = block.back();
  return end - out;
}

void apply_block(ByteSpan delta, std::uint8_t* stored, std::span<std::uint8_t> block) {
  DeltaMemory& memory = delta_memory();
  ByteReader in(delta);
  const std::size_t words = block.size() / 2;
  memory.workspace.ahead = Prefetcher(stored, 0, block.size(), block.data(), 0, block.size());
  const std::uint8_t* const low = decode_plane(in, words, memory, memory.planes[0]);
  const std::uint8_t* const high = decode_plane(in, words, memory, memory.planes[1]);
  std::size_t done = 0;
#ifdef GRADWIRE_VECTOR
  if (simd::target() != simd::Target::scalar)
    done = add_vectors(low, high, words, stored, block.data());
#endif
  for (std::size_t i = done; i < words; ++i) {
    stored[2 * i] += low[i];
    stored[2 * i + 1] += high[i];
  }
  if (block.size() % 2 != 0) stored[2 * words] = in.u8("delta");
  std::memmove(block.data() + 2 * done, stored + 2 * done, block.size() - 2 * done);
  in.expect_end("delta");
}

}  // namespace gradwire::delta
