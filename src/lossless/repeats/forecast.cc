#include "lossless/repeats/forecast.h"

#include <algorithm>

#include "base/threads/parallel.h"
#include "frame/tensor_body.h"
#include "lossless/repeats/chunk_sample.h"
#include "lossless/repeats/zstd_encoder.h"

namespace gradwire::lossless {
namespace {

constexpr double kPromisedShare = 1.0 / 32;
/// Each probed chunk stands for so small a share that a single one cannot promise enough.
constexpr std::size_t kMaxProbes = 64;
constexpr std::size_t kMaxTrials = 8;
/// zstd gets 1/64 of the tensor, which adds about a sixth to the time. Large tensors need less.
constexpr std::size_t kTrialShare = 64;
constexpr std::size_t kMinSampleBytes = 2048, kMaxSampleBytes = std::size_t{64} << 10U;
/// On smaller tensors even the smallest sample would take too long, so only long copies count.
/// Floats are sampled only after the probe has found repeats, which justifies twice the time.
std::size_t min_sampled_bytes(DType dtype) noexcept {
  return kTrialShare * kMinSampleBytes / (is_float(dtype) ? 2 : 1);
}
/// Even on the data that suits it least, zstd takes only about twice the size of the other
/// pipelines. So with this share of copies it needs no sample.
constexpr double kSureCopiedShare = 0.75;
/// On dequantized weights that zstd does not shrink, samples promise up to a sixth.
constexpr double kSurePromise = 1.0 / 4;
/// A chunk must really save half of what a tensor needs to be kept, since chunks differ.
constexpr double kConfirmedShare = 1.0 / 200;
/// With fewer chunks, trying one of them takes about as long as trying all.
constexpr std::size_t kMinChunksToConfirm = 3;

struct SampleSize {
  std::size_t bytes, runs;
  /// A whole chunk has more earlier values to match. On dequantized weights, short matches then
  /// save about so many times as much again, up to an eighth of the size.
  std::size_t unseen_matches;
};

/// Long runs show the values that recur within a row, and several runs show how rows differ.
SampleSize sample_size_for(std::size_t affordable, DType dtype) noexcept {
  constexpr std::size_t kMaxRuns = 8;
  // Floats of 16 bits have so few values that a smaller sample shows them too.
  constexpr std::size_t kMaxBytesOfHalves = std::size_t{16} << 10U;
  const std::size_t bytes = std::clamp(affordable, kMinSampleBytes, kMaxSampleBytes);
  const std::size_t runs = std::min(bytes / kMinSampleBytes, kMaxRuns);
  if (!is_float(dtype) || element_size(dtype) > 2 || bytes < 2 * kMaxBytesOfHalves)
    return {.bytes = bytes, .runs = runs, .unseen_matches = 1};
  return {
      .bytes = kMaxBytesOfHalves,
      .runs = runs * kMaxBytesOfHalves / bytes,
      .unseen_matches = 2,
  };
}

/// These are the predictions for one chunk that has a hint.
struct Trial {
  std::size_t chunk = 0;
  RepeatHint hint = RepeatHint::none;
  // NOLINTNEXTLINE(readability-redundant-member-init): designated initializers omit it.
  Bytes sample{};                  ///< This is empty if the copies have decided.
  bool has_short_matches = false;  ///< They have made the sample smaller.
  double copied_share = 0;
  double scale = 0;        ///< This is the chunk's bytes per byte of the sample, without copies.
  double zstd_bytes = 0;   ///< This is known only with a sample.
  double usual_bytes = 0;  ///< This is an upper bound, which each stage of the forecast lowers.

  double saving() const noexcept {
    if (!sample.empty()) return std::max(usual_bytes - zstd_bytes, 0.0);
    return usual_bytes * std::max(2 * copied_share - 1, 0.0);
  }
};

class Forecast {
 public:
  Forecast(const ChunkedTensor& tensor, const CompressOptions& options)
      : tensor_(&tensor),
        options_(options),
        // Few chunks are sampled before another thread has started.
        threads_(tensor.count() >= kMaxTrials ? options.threads : 1) {}

  /// Chooses the chunks for trials, and assumes that zstd saves all of their bytes.
  bool probe(bool skips_negative_zeros) {
    const std::size_t probes = std::min(tensor_->count(), kMaxProbes);
    std::vector<Trial> probed(probes);
    parallel_for(probes, threads_, [&](std::size_t i, std::size_t) {
      const std::size_t c = (2 * i + 1) * tensor_->count() / (2 * probes);
      const ByteSpan chunk = tensor_->chunk(c);
      probed[i] = {
          .chunk = c,
          .hint = probe_repeats(chunk, tensor_->header().dtype, skips_negative_zeros),
          .copied_share = 1,
          .usual_bytes = static_cast<double>(chunk.size()),
      };
    });
    const double per_probe = static_cast<double>(tensor_->count()) / static_cast<double>(probes);
    for (const Trial& trial : probed)
      if (trial.hint == RepeatHint::none) unhinted_bytes_ += per_probe * trial.usual_bytes;
    std::erase_if(probed, [](const Trial& trial) { return trial.hint == RepeatHint::none; });
    if (probed.empty()) return false;
    const std::size_t count = std::min(probed.size(), kMaxTrials);
    for (std::size_t i = 0; i < count; ++i)
      trials_.push_back(probed[(2 * i + 1) * probed.size() / (2 * count)]);
    chunks_per_trial_ = per_probe * static_cast<double>(probed.size()) / static_cast<double>(count);
    return is_promising();
  }

  bool try_zstd() {
    const std::size_t size = tensor_->header().bytes();
    const DType dtype = tensor_->header().dtype;
    const SampleSize sample_size = sample_size_for(size / kTrialShare / trials_.size(), dtype);
    std::vector<std::optional<ZstdEncoder>> encoders(workers());
    parallel_for(trials_.size(), threads_, [&](std::size_t i, std::size_t worker) {
      Trial& trial = trials_[i];
      const ChunkSample chunk(tensor_->chunk(trial.chunk), dtype, trial.hint);
      trial.copied_share = chunk.copied_share();
      if (trial.copied_share >= kSureCopiedShare || size < min_sampled_bytes(dtype)) return;
      if (chunk.represented_bytes() > 0)
        trial.sample = chunk.draw(sample_size.bytes, sample_size.runs);
      if (trial.sample.empty()) return;
      if (!encoders[worker]) encoders[worker].emplace(options_.level);
      Bytes frame;
      const std::size_t by_short_matches = encoders[worker]->encode(trial.sample, frame);
      const std::size_t unseen = sample_size.unseen_matches * by_short_matches;
      const std::size_t expected = frame.size() - std::min(unseen, frame.size() / 8);
      trial.has_short_matches = by_short_matches > 0;
      trial.scale = chunk.represented_bytes() / static_cast<double>(trial.sample.size());
      trial.zstd_bytes = trial.scale * static_cast<double>(expected);
    });
    return is_promising();
  }

  /// Codes the same samples without zstd, which cancels out how far they are from typical.
  bool compare_with_samples() {
    double densest = 0;
    for (const Trial& trial : trials_) densest = std::max(densest, zstd_fraction(trial));
    // Naming the tables rules out the hybrid Huffman codec. It adapts to the few fractions of a
    // short sample, and so does far better there than on the tensor.
    CompressOptions options = options_;
    if (options.tables == Tables::hybrid) options.tables = Tables::dynamic;
    std::vector<EncoderMemory> memory(workers());
    parallel_for(trials_.size(), threads_, [&](std::size_t i, std::size_t worker) {
      Trial& trial = trials_[i];
      if (trial.sample.empty()) return;
      // Pipeline `planes` has the same tables for a whole tensor. So it pays more for a region that
      // has far fewer values than the rest, which a sample on its own would hide.
      if (!is_float(tensor_->header().dtype) && zstd_fraction(trial) < 0.8 * densest) return;
      Bytes body;
      tensor_->encode_nested(trial.sample, options, memory[worker], body);
      // The sample's tables and header would not grow with the chunk.
      const auto read = frame::read_tensor_body(body, 0, 0, false, UINT64_MAX);
      const auto payload = static_cast<double>(read[frame::Section::chunks].bytes.size());
      trial.usual_bytes =
          std::min(trial.usual_bytes, trial.scale * payload / (1 - trial.copied_share));
    });
    return is_promising();
  }

  /// The other pipelines do better on the whole tensor, whose scales and signs they predict.
  bool compare_with(const UsualChunks& usual) {
    for (Trial& trial : trials_) {
      trial.usual_bytes = std::min(trial.usual_bytes, bytes_in(usual, trial.chunk));
      if (!may_be_promising()) return false;
    }
    return is_promising();
  }

  /// A sample cannot tell whether short matches lie only within rows, as with a scale per row, or
  /// all over a chunk. So a modest promise is put to the test on the most promising chunk.
  bool confirm(const UsualChunks& usual) const {
    const Trial& best = *std::ranges::max_element(trials_, {}, &Trial::saving);
    if (tensor_->count() < kMinChunksToConfirm || !best.has_short_matches) return true;
    const double usual_bytes = bytes_in(usual, best.chunk);
    const double promised = 1 - best.zstd_bytes / usual_bytes;
    if (promised < kPromisedShare || promised >= kSurePromise) return true;
    const std::size_t size =
        ZstdEncoder(options_.level).size_with_short_matches(tensor_->chunk(best.chunk));
    return static_cast<double>(size) <= (1 - kConfirmedShare) * usual_bytes;
  }

 private:
  /// Returns what the other pipelines take for the elements of one of zstd's chunks.
  double bytes_in(const UsualChunks& usual, std::size_t chunk) const {
    const frame::TensorHeader& header = tensor_->header();
    const std::size_t begin = chunk * header.chunk_elements;
    const std::size_t end = begin + header.chunk_size(chunk);
    double bytes = 0;
    for (std::size_t c = begin / usual.elements; c * usual.elements < end; ++c) {
      const std::size_t first = c * usual.elements;
      const std::size_t last = std::min<std::size_t>(first + usual.elements, header.elements);
      const std::size_t shared = std::min(last, end) - std::max(first, begin);
      bytes += static_cast<double>(usual.length(c) * shared) / static_cast<double>(last - first);
    }
    return bytes;
  }

  std::size_t workers() const noexcept {
    return std::min(trials_.size(), static_cast<std::size_t>(threads_));
  }

  double zstd_fraction(const Trial& trial) const noexcept {
    return trial.zstd_bytes / static_cast<double>(tensor_->chunk(trial.chunk).size());
  }

  double total_saving() const noexcept {
    double saving = 0;
    for (const Trial& trial : trials_) saving += chunks_per_trial_ * trial.saving();
    return saving;
  }

  bool may_be_promising() const noexcept { return total_saving() >= kMinSavedBytes; }

  bool is_promising() const noexcept {
    double usual = unhinted_bytes_;
    for (const Trial& trial : trials_) usual += chunks_per_trial_ * trial.usual_bytes;
    return may_be_promising() && total_saving() >= kPromisedShare * usual;
  }

  const ChunkedTensor* tensor_;
  CompressOptions options_;
  int threads_;
  std::vector<Trial> trials_;
  double chunks_per_trial_ = 0;
  double unhinted_bytes_ = 0;
};

}  // namespace

bool promises_saving(const ChunkedTensor& tensor, const CompressOptions& options,
                     const UsualChunks& usual) {
  Forecast forecast(tensor, options);
  if (!forecast.probe(usual.pipeline == frame::Pipeline::hybrid_huffman)) return false;
  if (!forecast.try_zstd()) return false;
  // The comparison with the other pipelines is free if they have run, and otherwise the dearest.
  if (usual.is_encoded && !forecast.compare_with(usual)) return false;
  if (!forecast.compare_with_samples() || !forecast.confirm(usual)) return false;
  return usual.is_encoded || forecast.compare_with(usual);
}

}  // namespace gradwire::lossless
