#include "methods/policy/timing.h"

#include "exchange/exact/piece_coder.h"
#include "exchange/protocol/stats.h"
#include "frame/tensor_body.h"

namespace gradwire::lossy {
namespace {

/// The first run allocates and builds tables, which training reuses.
constexpr int kTimedRuns = 2;

/// How often a rank sends and decodes a tensor's worth of bytes.
double traffic_of(Route route, unsigned world) {
  const double peers = std::max(world, 2U) - 1;
  return route == Route::two_shot ? 2 * peers / (peers + 1) : peers;
}

/// Copies evenly spaced rows, or the middle of a tensor that has no short rows.
exchange::Part sample_rows(const TensorView& tensor, Bytes& sample) {
  constexpr std::uint64_t kElements = 65536;
  const std::size_t width = element_size(tensor.dtype);
  const std::uint64_t n = tensor.data.size() / width;
  const bool has_rows = tensor.shape.size() > 1 && n / tensor.shape[0] <= kElements;
  const std::uint64_t row = has_rows ? n / tensor.shape[0] : std::min(n, kElements);
  const std::uint64_t rows = std::min(n, kElements) / row;
  for (std::uint64_t i = 0; i < rows; ++i) {
    const std::uint64_t first = (2 * i + 1) * (n / row) / (2 * rows) * row;
    ByteWriter(sample).bytes(tensor.data.subspan(first * width, row * width));
  }
  exchange::Part part{.n = rows * row, .shape = {rows * row}};
  if (has_rows) {
    part.shape.assign(tensor.shape.begin(), tensor.shape.end());
    part.shape[0] = rows;
  }
  return part;
}

}  // namespace

Estimate time_lossless(const CompressOptions& options, const TensorView& tensor, Route route,
                       unsigned world) {
  Bytes sample;
  const exchange::Part part = sample_rows(tensor, sample);
  const exchange::Piece piece{.parts = {part}, .elements = part.n};
  exchange::PieceCoder coder(tensor.dtype, {.compress = options});
  Bytes payload(coder.room(piece) + frame::kTrailerSlack);
  std::vector<GroupBytes> counted(1);
  const double traffic = traffic_of(route, world);
  Estimate estimate{.codec_s = 1e100, .timed_bytes = static_cast<double>(sample.size())};
  for (int run = 0; run < kTimedRuns; ++run) {
    double encode_s = 0;
    double decode_s = 0;
    std::optional<exchange::Timer> timer(encode_s);
    const std::size_t size = coder.encode(piece, sample.data(), nullptr, payload.data(), counted);
    timer.emplace(decode_s);
    coder.decode(piece, ByteSpan(payload).first(size), nullptr, sample.data());
    timer.reset();
    if (route == Route::reduce_scatter) encode_s *= traffic;  // a different shard for each peer
    estimate.codec_s = std::min(estimate.codec_s, encode_s + traffic * decode_s);
    estimate.bytes = traffic * static_cast<double>(size) * static_cast<double>(tensor.data.size()) /
                     estimate.timed_bytes;
  }
  return estimate;
}

std::optional<Estimate> time_lossy(LossyMethod& method, const exchange::LossyPart& part,
                                   const exchange::LossyCall& call) {
  const auto shape = part.coder->shape();
  TensorCoder coder =
      method.make_coder({.name = part.coder->name(), .shape = {shape.begin(), shape.end()}}, 0, 1);
  exchange::TensorBuffer buffer(call.dtype, part.n);
  const exchange::LossyLayout layout{
      .tensors = {{.coder = &coder, .buffer = &buffer, .n = part.n}},
      .dtype = call.dtype,
      .world = 1,
  };
  const exchange::ExchangeFactory reduce = method.plan(layout);
  const exchange::Roles alone({}, 1);
  exchange::RoundBuckets buckets;
  Bytes copy(call.bytes(part));
  const double traffic =
      traffic_of(method.gathers(call.world) ? Route::gather_merge : Route::two_shot, call.world);
  Estimate estimate{.codec_s = 1e100, .timed_bytes = static_cast<double>(copy.size())};
  for (int run = 0; run < kTimedRuns; ++run) {
    std::ranges::copy(elements_of(part), copy.begin());
    buffer.reset(copy.data());
    double seconds = 0;
    std::optional<exchange::Timer> timer(seconds);
    const auto done = reduce({
        .tensors = layout.tensors,
        .team = call.team,
        .memory = call.memory,
        .dtype = call.dtype,
        .step = call.step,
        .place = call.place,
        .rank = 0,
        .world = 1,
        .roles = alone,
        .buckets = buckets,
    });
    if (done->error() || !done->done()) return std::nullopt;
    coder.commit();
    timer.reset();
    const ExchangeStats& stats = done->stats();
    // A sparse message adds little to the pass that writes the mean.
    if (method.gathers(call.world))
      seconds += traffic * stats.decode_s * static_cast<double>(stats.lossy.selected) /
                 static_cast<double>(part.n);
    estimate.codec_s = std::min(estimate.codec_s, seconds);
    estimate.bytes = traffic * static_cast<double>(stats.lossy.index + stats.lossy.values +
                                                   stats.lossy.frames + stats.lossy.exact);
  }
  return estimate;
}

}  // namespace gradwire::lossy
