// sums_bench FILE... compares the plugin's coder for sums with level 0, on files of raw f32 values.
// The coders take turns on pieces of the plugin's size, and each piece counts with its median time.
#include <algorithm>
#include <chrono>
#include <fstream>
#include <iostream>
#include <iterator>

#include <benchmark/benchmark.h>

#include "base/fail.h"
#include "base/hash.h"
#include "lossless/sums/coder.h"
#include "lossless/sums/divisor.h"
#include "lossless/tensor_decoder.h"

namespace {

using namespace gradwire;
namespace sums = lossless::sums;

constexpr std::size_t kPieceBytes = std::size_t{256} << 10U, kRounds = 15;
/// NCCL's receive buffer has so many pieces.
constexpr std::size_t kReceivedPieces = 16;

class Contender {
 public:
  Contender(ByteSpan data, bool codes_sums)
      : data_(data), codes_sums_(codes_sums), seconds_(data.size() / kPieceBytes) {
    level0_.workers.resize(1);
    level0_.workers[0].prefetch_distance() = kPieceBytes;
  }

  void run_round(std::size_t round) {
    for (std::size_t i = 0; i < seconds_.size(); ++i) {
      const ByteSpan piece = data_.subspan(i * kPieceBytes, kPieceBytes);
      const std::span out(&received_[i % kReceivedPieces * kPieceBytes], kPieceBytes);
      benchmark::DoNotOptimize(hash64(piece));  // The plugin's checksum has read the piece too.
      const auto start = std::chrono::steady_clock::now();
      bytes_ += round_trip(piece, out);
      seconds_[i].at(round) =
          std::chrono::duration<double>(std::chrono::steady_clock::now() - start).count();
      if (!std::ranges::equal(piece, out)) fail(ErrorKind::corrupt, "piece {} differs", i);
    }
  }

  double share() const {
    return static_cast<double>(bytes_) /
           static_cast<double>(kRounds * kPieceBytes * seconds_.size());
  }

  double seconds() const {
    double total = 0;
    for (std::array<double, kRounds> times : seconds_) {
      std::ranges::sort(times);
      total += times[kRounds / 2];
    }
    return total;
  }

 private:
  std::size_t round_trip(ByteSpan piece, std::span<std::uint8_t> out) {
    if (const auto divisor = codes_sums_ ? sums::find_divisor(piece) : std::nullopt) {
      const std::size_t size = sums::encode(piece, *divisor, memory_, body_).value_or(0);
      sums::decode({body_.data(), size}, memory_, out);
      return size;
    }
    const std::array<std::uint64_t, 1> shape{piece.size() / 4};
    const TensorView tensor{.dtype = DType::f32, .shape = shape, .data = piece};
    const std::size_t size = lossless::encode_fast(tensor, level0_, body_.data());
    const auto body = frame::read_tensor_body({body_.data(), size}, 0, 0, false, out.size());
    lossless::TensorDecoder(body, false).decode_all(out, memory_.decoder);
    return size;
  }

  ByteSpan data_;
  bool codes_sums_;
  std::vector<std::array<double, kRounds>> seconds_;
  std::size_t bytes_ = 0;
  Bytes body_ = Bytes(2 * kPieceBytes), received_ = Bytes(kReceivedPieces * kPieceBytes);
  sums::Memory memory_;
  lossless::FastMemory level0_;
};

void compare_on(const char* path) {
  std::ifstream file(path, std::ios::binary);
  const Bytes data(std::istreambuf_iterator<char>(file), {});
  if (data.size() < kPieceBytes) fail(ErrorKind::io, "cannot read 256 KiB from {}", path);
  Contender level0(data, false);
  Contender coder(data, true);
  for (std::size_t round = 0; round < kRounds; ++round) {
    level0.run_round(round);
    coder.run_round(round);
  }
  std::cout << formatted(
      "{}: {:.3f} of the bytes against level 0's {:.3f}, in {:.2f} of its time\n", path,
      coder.share(), level0.share(), coder.seconds() / level0.seconds());
}

}  // namespace

int main(int count, char** arguments) {
  try {
    if (count < 2) throw Error(ErrorKind::invalid_argument, "usage: sums_bench FILE...");
    for (const char* const path : std::span(arguments, count).subspan(1)) compare_on(path);
    return 0;
  } catch (const std::exception& error) {
    std::cerr << error.what() << '\n';
    return 1;
  }
}
