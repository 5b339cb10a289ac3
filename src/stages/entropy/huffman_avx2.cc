#include "stages/entropy/huffman_avx2.h"

#ifdef GRADWIRE_HAS_AVX2

#include <algorithm>
#include <immintrin.h>

#include "base/simd/unroll.h"
#include "base/simd/vector.h"

namespace gradwire::entropy {
namespace {

/// Appends up to kMostBits at a time. Each call stores eight bytes, of which some are rewritten
/// later.
class StreamWriter {
 public:
  static constexpr std::uint64_t kMostBits = 56;

  explicit StreamWriter(std::uint8_t* dst) noexcept : out_(dst) {}

  void put(std::uint64_t bits, std::uint64_t length) noexcept {
    pending_ |= bits << count_;
    count_ += length;
    store(out_, pending_);
    out_ += count_ >> 3U;
    pending_ >>= count_ & ~std::uint64_t{7};
    count_ &= 7U;
  }
  void put_each(const SmallCode& code, ByteSpan symbols) noexcept {
    for (const std::uint8_t s : symbols)
      put(code.low[s] | unsigned{code.high[s]} << 8U, code.lengths[s]);
  }
  std::uint8_t* end() const noexcept { return count_ == 0 ? out_ : out_ + 1; }

 private:
  std::uint64_t pending_ = 0, count_ = 0;
  std::uint8_t* out_;
};

GRADWIRE_AVX2 inline __m256i look_up(const std::array<std::uint8_t, 16>& table, __m256i symbols) {
  return lookup(vec::load_halves(table.data(), table.data()), vec::Vec{symbols}).v;
}

/// Joins the four codes of each 32-bit lane. The result is wrong if they do not fit into it.
GRADWIRE_AVX2 inline __m256i join_fours(__m256i low, __m256i high, __m256i lengths) {
  const __m256i odd_bytes = _mm256_set1_epi16(-256);
  const __m256i even = _mm256_blendv_epi8(low, _mm256_slli_epi16(high, 8), odd_bytes);
  const __m256i odd = _mm256_blendv_epi8(_mm256_srli_epi16(low, 8), high, odd_bytes);
  // Byte k of this product is the sum of the lengths before code k, and so that code's shift.
  const __m256i shifts = _mm256_mullo_epi32(lengths, _mm256_set1_epi32(0x01010100));
  const __m256i half = _mm256_set1_epi32(0xFFFF);
  const __m256i first = even & half;
  const __m256i second = _mm256_sllv_epi32(odd & half, lengths & _mm256_set1_epi32(0xFF));
  const __m256i third = _mm256_sllv_epi32(_mm256_srli_epi32(even, 16),
                                          _mm256_srli_epi32(_mm256_slli_epi32(shifts, 8), 24));
  const __m256i fourth =
      _mm256_sllv_epi32(_mm256_srli_epi32(odd, 16), _mm256_srli_epi32(shifts, 24));
  return (first | second) | (third | fourth);
}

/// The codes of a batch of symbols, with each eight joined into one.
struct Eights {
  static constexpr std::size_t kSymbols = 256;
  alignas(32) std::array<std::uint64_t, kSymbols / 8> bits, lengths;
};

/// Where several rare symbols meet, eight codes may not fit. They get a length above kMostBits.
GRADWIRE_AVX2 inline void join_eights(const SmallCode& code, ByteSpan batch, Eights& eights) {
  const __m256i low_lane = _mm256_set1_epi64x(0xFFFFFFFF);
  for (std::size_t i = 0; i < batch.size(); i += sizeof(__m256i)) {
    const __m256i symbols = vec::load(&batch[i]).v;
    const __m256i lengths = look_up(code.lengths, symbols);
    const __m256i fours =
        join_fours(look_up(code.low, symbols), look_up(code.high, symbols), lengths);
    const __m256i four_lengths =
        _mm256_madd_epi16(_mm256_maddubs_epi16(lengths, _mm256_set1_epi8(1)), _mm256_set1_epi16(1));
    const __m256i second = _mm256_sllv_epi64(_mm256_srli_epi64(fours, 32), four_lengths & low_lane);
    const __m256i overflows = _mm256_cmpgt_epi32(four_lengths, _mm256_set1_epi32(32));
    _mm256_store_si256(reinterpret_cast<__m256i*>(&eights.bits[i / 8]),
                       (fours & low_lane) | second);
    _mm256_store_si256(reinterpret_cast<__m256i*>(&eights.lengths[i / 8]),
                       _mm256_sad_epu8(lengths, _mm256_setzero_si256()) | overflows);
  }
}

/// The vector loop and the scalar one take turns by batches, so that neither waits for the other.
GRADWIRE_AVX2 std::uint8_t* put_all(const SmallCode code, ByteSpan symbols, std::uint8_t* dst) {
  StreamWriter out(dst);
  Eights eights;  // NOLINT(*-member-init): join_eights writes it.
  while (symbols.size() >= sizeof(__m256i)) {
    const std::size_t n = std::min(Eights::kSymbols, symbols.size() & ~(sizeof(__m256i) - 1));
    join_eights(code, symbols.first(n), eights);
    for (std::size_t first = 0; first < n / 8; first += 4) {
      GRADWIRE_UNROLL
      for (std::size_t k = 0; k < 4; ++k) {
        const std::size_t i = first + k;
        if (eights.lengths[i] <= StreamWriter::kMostBits) [[likely]] {
          out.put(eights.bits[i], eights.lengths[i]);
        } else {
          out.put_each(code, symbols.subspan(8 * i, 8));
        }
      }
    }
    symbols = symbols.subspan(n);
  }
  out.put_each(code, symbols);
  return out.end();
}

}  // namespace

std::size_t encode_stream_avx2(const SmallCode& code, ByteSpan symbols,
                               std::uint8_t* dst) noexcept {
  return put_all(code, symbols, dst) - dst;
}

}  // namespace gradwire::entropy

#endif
