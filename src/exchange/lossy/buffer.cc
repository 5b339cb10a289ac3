#include "exchange/lossy/buffer.h"

#include <numeric>

#include "base/fail.h"
#include "base/simd/simd.h"
#include "lossy/codec/elements.h"

namespace gradwire::exchange {
namespace {

/// The forms of a mean in a message, which are the alternatives of TensorBuffer::mean_.
constexpr std::uint8_t kDenseMean = 0, kSparseMean = 1, kLowRankMean = 2;

/// In f32, as PyTorch would compute it, and in one order on every CPU.
double squares_of(std::span<const float> values) {
  return simd::dispatch([values] {
    std::array<float, 32> lanes{};
    const std::size_t whole = values.size() - values.size() % lanes.size();
    for (std::size_t at = 0; at < whole; at += lanes.size())
      for (std::size_t i = 0; i < lanes.size(); ++i) lanes[i] += values[at + i] * values[at + i];
    for (std::size_t i = whole; i < values.size(); ++i) lanes[i - whole] += values[i] * values[i];
    for (std::size_t width = lanes.size() / 2; width > 0; width /= 2)
      for (std::size_t i = 0; i < width; ++i) lanes[i] += lanes[i + width];
    return double{lanes[0]};
  });
}

template <typename Vector>
void read_words(ByteReader& in, std::size_t n, Vector& words) {
  const ByteSpan bytes = in.bytes("mean", n * sizeof(words[0]));
  words.resize(n);
  std::copy_n(bytes.data(), bytes.size(), reinterpret_cast<std::uint8_t*>(words.data()));
}

}  // namespace

void TensorBuffer::reset(std::uint8_t* memory) {
  memory_ = memory;
  storage_ = Buffer();
  input_ = Input::raw;
  has_zeros_ = false;
  error_ = nullptr;
  mean_ = {};
  squares_.clear();
}

std::span<std::uint8_t> TensorBuffer::elements(std::size_t first, std::size_t n) {
  const std::size_t width = element_size(dtype_);
  if (has_zeros_) has_zeros_ = false;
  if (memory_ != nullptr) return {memory_ + first * width, n * width};
  const std::scoped_lock lock(mutex_);
  storage_.resize(size_ * width);
  return std::span(storage_).subspan(first * width, n * width);
}

TensorBuffer::Input TensorBuffer::input() const {
  if (error_) std::rethrow_exception(error_);
  return input_;
}

void TensorBuffer::set_error(std::exception_ptr error) noexcept {
  if (!error_) error_ = std::move(error);
}

void TensorBuffer::put(std::size_t first, std::span<const float> mean) {
  const std::span<std::uint8_t> out = elements(first, mean.size());
  Squares squares{.first = first, .n = mean.size(), .sum = has_exact_norm_ ? 0 : squares_of(mean)};
  if (factor_ == 1) {
    lossy::from_floats(mean, dtype_, out);
  } else {
    const std::size_t width = element_size(dtype_);
    squares.sum *= double{factor_} * double{factor_};
    std::array<float, 1024> scratch;  // NOLINT(*-member-init): it is written before it is read
    for (std::size_t at = 0; at < mean.size(); at += scratch.size()) {
      const std::span block(scratch.data(), std::min(scratch.size(), mean.size() - at));
      for (std::size_t i = 0; i < block.size(); ++i) block[i] = factor_ * mean[at + i];
      lossy::from_floats(block, dtype_, out.subspan(at * width, block.size() * width));
    }
  }
  if (has_exact_norm_) return;
  const std::scoped_lock lock(mutex_);
  squares_.push_back(squares);
}

double TensorBuffer::exact_squares(const lossy::Selected& mean) const {
  Buffer rounded(mean.values.size() * element_size(dtype_));
  lossy::from_floats(mean.values, dtype_, rounded);
  std::vector<float> room;
  return feedback::squared_norm(size_, mean.indices, lossy::as_floats(rounded, dtype_, room));
}

void TensorBuffer::put(lossy::Selected mean) {
  if (factor_ != 1)
    for (float& value : mean.values) value *= factor_;
  const double sum = has_exact_norm_ ? exact_squares(mean) : squares_of(mean.values);
  squares_ = {{.first = 0, .n = size_, .sum = sum}};
  if (memory_ == nullptr && mean.values.size() * kSparseRatio <= size_) {
    storage_ = Buffer();
    mean_ = std::move(mean);
    return;
  }
  const bool has_zeros = has_zeros_;
  std::uint8_t* const out = elements(0, size_).data();
  const std::size_t width = element_size(dtype_);
  if (has_zeros) {
    constexpr std::size_t kAhead = 24;
    split_accesses(mean.indices.size(), [&](std::size_t first, std::size_t n) {
      for (std::size_t k = first; k < first + n; ++k) {
        __builtin_prefetch(out + mean.indices[std::min(k + kAhead, first + n - 1)] * width);
        lossy::put_element(mean.values[k], dtype_, mean.indices[k], out);
      }
    });
    return;
  }
  // Each range gets its values while its zeros are in cache.
  split_elements(size_, [&](std::size_t first, std::size_t n) {
    std::size_t k = std::ranges::lower_bound(mean.indices, first) - mean.indices.begin();
    for (std::size_t at = first; at < first + n; at += lossy::kRangeElements) {
      const std::size_t end = std::min<std::size_t>(at + lossy::kRangeElements, first + n);
      std::fill(out + at * width, out + end * width, 0);
      for (; k < mean.indices.size() && mean.indices[k] < end; ++k)
        lossy::put_element(mean.values[k], dtype_, mean.indices[k], out);
    }
  });
}

void TensorBuffer::put(lossy::LowRankMatrix mean, double squared_norm) {
  squares_ = {{.first = 0, .n = size_, .sum = squared_norm}};
  mean_ = std::move(mean);
  storage_ = Buffer();
  if (memory_ == nullptr) return;
  read(0, elements(0, size_));
  mean_ = {};
}

double TensorBuffer::squared_norm() {
  std::ranges::sort(squares_, {}, &Squares::first);
  double sum = 0;
  std::size_t covered = 0;
  for (const Squares& squares : squares_) {
    sum += squares.sum;
    covered += squares.n;
  }
  // A lossless exchange writes to `elements` itself.
  return covered == size_ ? sum
                          : feedback::squared_norm({.dtype = dtype_, .bytes = elements(0, size_)});
}

void TensorBuffer::read(std::size_t first, std::span<std::uint8_t> out) {
  const std::size_t width = element_size(dtype_);
  const auto* const matrix = std::get_if<lossy::LowRankMatrix>(&mean_);
  if (matrix == nullptr) {
    std::copy_n(elements(first, out.size() / width).data(), out.size(), out.data());
    return;
  }
  lossy::for_each_block(0, out.size() / width, [&](std::size_t at, std::span<float> block) {
    lossy::expand_range(*matrix, first + at, block);
    lossy::from_floats(block, dtype_, out.subspan(at * width, block.size() * width));
  });
}

void TensorBuffer::write_range(std::size_t first, std::size_t last, Bytes& out) {
  ByteWriter writer(out);
  writer.u8(static_cast<std::uint8_t>(mean_.index()));
  if (const lossy::Selected* mean = sparse()) {
    const std::size_t from = std::ranges::lower_bound(mean->indices, first) - mean->indices.begin();
    const std::size_t to = std::ranges::lower_bound(mean->indices, last) - mean->indices.begin();
    writer.varint(to - from);
    writer.bytes(bytes_of(std::span(mean->indices).subspan(from, to - from)));
    writer.bytes(bytes_of(std::span(mean->values).subspan(from, to - from)));
  } else if (const auto* matrix = std::get_if<lossy::LowRankMatrix>(&mean_)) {
    writer.varint(matrix->count);
    writer.varint(matrix->view.rows);
    writer.varint(matrix->left.size() / matrix->count / matrix->view.rows);
    writer.bytes(bytes_of(matrix->left));
    writer.bytes(bytes_of(matrix->right));
  } else {
    writer.bytes(elements(first, last - first));
  }
}

void TensorBuffer::read_range(std::size_t first, std::size_t last, ByteReader& in) {
  const std::uint64_t form = in.count("form of a mean", kLowRankMean);
  if (form == kDenseMean) {
    const std::span<std::uint8_t> out = elements(first, last - first);
    std::copy_n(in.bytes("mean", out.size()).data(), out.size(), out.data());
  } else if (form == kSparseMean) {
    lossy::Selected& mean = mean_.emplace<lossy::Selected>();
    const std::size_t count = in.count("values of a mean", last - first);
    read_words(in, count, mean.indices);
    read_words(in, count, mean.values);
    const bool ascends =
        std::ranges::adjacent_find(mean.indices, std::greater_equal()) == mean.indices.end();
    if (!ascends || (count > 0 && (mean.indices.front() < first || mean.indices.back() >= last)))
      fail(ErrorKind::corrupt, "mean: its indices do not ascend from {} to {}", first, last);
  } else {
    const std::size_t count = in.count("matrices of a mean", size_);
    const std::size_t rows = in.count("rows of a mean", size_ / std::max<std::size_t>(count, 1));
    if (count * rows == 0 || size_ % (count * rows) != 0)
      fail(ErrorKind::corrupt, "mean: {} x {} rows found for {} elements", count, rows, size_);
    const std::size_t columns = size_ / (count * rows);
    const std::size_t rank = in.count("rank of a mean", std::min(rows, columns));
    if (rank == 0) fail(ErrorKind::corrupt, "mean: factors without a column");
    lossy::LowRankMatrix& matrix = mean_.emplace<lossy::LowRankMatrix>();
    matrix.view = {.rows = rows, .columns = columns};
    matrix.count = count;
    read_words(in, count * rank * rows, matrix.left);
    read_words(in, count * rank * columns, matrix.right);
  }
}

/// Two factors of full rank are the longest form.
std::size_t TensorBuffer::range_bound() const noexcept { return 48 + 2 * sizeof(float) * size_; }

}  // namespace gradwire::exchange
