#include "methods/choco/difference_coder.h"

#include <bit>
#include <cmath>

#include "exchange/lossy/sum.h"
#include "frame/tensor_body.h"
#include "methods/powersgd/orthogonalise.h"

namespace gradwire::choco {
namespace {

lossy::Pipeline pipeline_for(const lossy::LossyMethod& method, const LossyTensor& tensor) {
  lossy::Pipeline pipeline = method.pipeline();
  pipeline.feedback = lossy::Pipeline().feedback;
  if (tensor.exact || method.is_exempt(tensor.shape)) pipeline.dense_below = UINT64_MAX;
  return pipeline;
}

/// The factor that brings `vector` closest to `target`.
double projection(std::span<const float> target, std::span<const float> vector) {
  double product = 0;
  double squares = 0;
  for (std::size_t i = 0; i < target.size(); ++i) {
    const double value = vector[i];
    product += value * static_cast<double>(target[i]);
    squares += value * value;
  }
  return squares > 0 ? product / squares : 0;
}

std::span<const float> scaled(std::span<float> values, float factor) {
  if (factor != 1)
    for (float& value : values) value *= factor;
  return values;
}

/// Sums of eight random bytes: close to standard normal, and identical on every platform.
std::vector<float> normal_noise(std::size_t n) {
  std::vector<float> noise(n);
  for (std::size_t i = 0; i < n; ++i) {
    unsigned sum = 0;
    for (std::uint64_t bits = random_bits(0, i); bits != 0; bits >>= 8U) sum += bits & 0xffU;
    noise[i] = (static_cast<float>(sum) - 1019.5F) / 209;
  }
  return noise;
}

}  // namespace

DifferenceCoder::DifferenceCoder(const Settings& settings, const LossyTensor& tensor, unsigned rank,
                                 unsigned world)
    : coder_(pipeline_for(*settings.compressor, tensor), tensor.name, tensor.shape, rank, world) {
  if (settings.matrix_rank == 0 || coder_.is_exact()) return;
  view_ = {.rows = tensor.shape.front(), .columns = elements() / tensor.shape.front()};
  matrix_rank_ = std::min({settings.matrix_rank, view_.rows, view_.columns});
  right_.resize(view_.columns * matrix_rank_);  // orthogonalise replaces zero columns
}

std::size_t DifferenceCoder::max_message_bytes() const {
  // The lossy bound, 9 bytes per element, also covers two factors of full rank.
  constexpr std::size_t kLengthAndScale = 13;
  const std::uint64_t bucket = lossy::bucket_of(coder_.pipeline().values);
  return kLengthAndScale + std::max(lossy::body_bound(elements(), bucket),
                                    lossless::encoded_bound(DType::f32, elements()));
}

void DifferenceCoder::write_factors(std::span<const float> matrix, std::uint64_t step, Bytes& out) {
  const std::uint64_t seed = coder_.seed_of(step, false);
  std::vector<float> left(view_.rows * matrix_rank_);
  lossy::orthogonalise(right_, view_.columns, seed, 0);
  lossy::multiply(matrix.data(), view_, matrix_rank_, right_.data(), left.data());
  lossy::orthogonalise(left, view_.rows, seed, matrix_rank_);
  lossy::multiply_transposed(matrix.data(), view_, matrix_rank_, left.data(), right_.data());
  ByteWriter(out).bytes(bytes_of(left));
  ByteWriter(out).bytes(bytes_of(right_));
}

std::span<const float> DifferenceCoder::encode(std::span<const float> difference,
                                               const lossy::CoderStep& step,
                                               lossy::CoderMemory& memory, LossyBytes& counted,
                                               Bytes& out) {
  const std::size_t begin = out.size();
  if (is_low_rank(step.step)) {
    write_factors(difference, step.step, out);
    counted.values += out.size() - begin;
    for (auto* count : {&counted.elements, &counted.asked, &counted.selected}) *count += elements();
  } else {
    memory.encoded.clear();
    const lossy::BodyBytes bytes = encode_tensor(coder_, feedback::gradient_of(difference), step,
                                                 frame::BodyEnd::none, memory, memory.encoded);
    exchange::append_body(memory.encoded, bytes, coder_.asked(step), counted, out);
  }
  const std::size_t end = out.size();
  out.resize(end + frame::kTrailerSlack);
  ByteReader own(ByteSpan(out).subspan(begin, end - begin));
  const std::span<float> decoded = read_unscaled(own, step.step, memory);
  const auto scale = static_cast<float>(projection(difference, decoded));
  out.resize(end);
  ByteWriter(out).u32(std::bit_cast<std::uint32_t>(scale));
  return scaled(decoded, scale);
}

std::span<const float> DifferenceCoder::decode(ByteReader& in, std::uint64_t step,
                                               lossy::CoderMemory& memory) const {
  const std::span<float> decoded = read_unscaled(in, step, memory);
  return scaled(decoded, read_floats(in, "scale", 1).front());
}

std::span<float> DifferenceCoder::read_unscaled(ByteReader& in, std::uint64_t step,
                                                lossy::CoderMemory& memory) const {
  if (is_low_rank(step)) {
    const std::vector<float> left = read_floats(in, "left factor", view_.rows * matrix_rank_);
    const std::vector<float> right = read_floats(in, "right factor", right_.size());
    memory.sum.resize(elements());
    lossy::expand(left.data(), right.data(), view_, matrix_rank_, memory.sum.data());
    return memory.sum;
  }
  exchange::LossySum sum(DType::f32, coder_.shape(), memory);
  sum.add_next(in);
  return sum.dense_mean();
}

double DifferenceCoder::suggest_gamma(lossy::CoderMemory& memory) {
  const lossy::Pipeline& pipeline = coder_.pipeline();
  const lossy::CoderStep step{.step = pipeline.start + pipeline.warmup};
  const auto n = static_cast<double>(elements());
  if (coder_.is_exact()) return 1;
  const double keep = pipeline.keep ? static_cast<double>(coder_.asked(step)) / n : 1;
  double energy = keep;
  if (!pipeline.drawn) {
    const std::vector<float> noise = normal_noise(elements());
    LossyBytes counted;
    Bytes message;
    energy =
        std::clamp(projection(encode(noise, step, memory, counted, message), noise), 1 / n, 1.0);
  }
  // An element is sent about every 1 / keep rounds, and overshoots if it moves too far in between.
  return std::min(energy / (2 - energy), 2 * keep);
}

void DifferenceCoder::save(Bytes& out) const {
  exchange::append_body(coder_.save(), out);
  ByteWriter(out).bytes(bytes_of(right_));
}

void DifferenceCoder::load(ByteReader& in) {
  coder_.load(exchange::next_body(in));
  right_ = read_floats(in, "warm start", right_.size());
}

}  // namespace gradwire::choco
