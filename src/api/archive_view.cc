#include "api/archive_view.h"

#include <algorithm>
#include <cstring>

#include "base/fail.h"
#include "delta/words.h"

namespace gradwire::api {
namespace {

std::uint64_t description_field(const Tensor& description, std::size_t index) {
  return load<std::uint64_t>(description.data.data() + 8 * index);
}

}  // namespace

std::uint64_t ArchiveView::base_of(const Tensor& description) {
  if (description.dtype != DType::u64 || description.shape.size() != 1 ||
      description.shape[0] < 2 || description.shape[0] % 2 != 0)
    fail(ErrorKind::corrupt, "view: its description is not an even number of u64 values");
  return description_field(description, 0);
}

ArchiveView::ArchiveView(const Tensor& description, const frame::TensorHeader& base)
    : base_(base_of(description)), dtype_(base.dtype), offset_(description_field(description, 1)) {
  constexpr std::uint64_t kMostElements = std::uint64_t{1} << 56U;
  if (offset_ >= base.elements)
    fail(ErrorKind::corrupt, "view: offset {} is not within {} elements", offset_, base.elements);
  std::uint64_t left = base.elements - 1 - offset_;
  const std::size_t rank = description.shape[0] / 2 - 1;
  for (std::size_t axis = 0; axis < rank; ++axis) {
    const std::uint64_t size = shape_.emplace_back(description_field(description, 2 + axis));
    const std::uint64_t stride =
        strides_.emplace_back(description_field(description, 2 + rank + axis));
    if (size == 0 || size > kMostElements / elements_ || (size > 1 && stride > left / (size - 1))) {
      fail(ErrorKind::corrupt, "view: axis {} of size {} and stride {} does not fit {} elements",
           axis, size, stride, base.elements);
    }
    elements_ *= size;
    left -= (size - 1) * stride;
  }
}

void ArchiveView::gather(ByteSpan base, std::uint64_t first, std::span<std::uint8_t> out) const {
  const std::uint64_t row = shape_.empty() ? 1 : shape_.back();
  const std::uint64_t step = strides_.empty() ? 0 : strides_.back();
  delta::with_word(element_size(dtype_), [&](auto word) {
    constexpr std::size_t kWidth = sizeof(word);
    while (!out.empty()) {
      std::uint64_t from = offset_;
      std::uint64_t rest = first;
      for (std::size_t axis = shape_.size(); axis-- > 0; rest /= shape_[axis])
        from += rest % shape_[axis] * strides_[axis];
      const auto count = std::min<std::uint64_t>(row - first % row, out.size() / kWidth);
      for (std::uint64_t i = 0; i < count; ++i)
        std::memcpy(out.data() + i * kWidth, base.data() + (from + i * step) * kWidth, kWidth);
      first += count;
      out = out.subspan(count * kWidth);
    }
  });
}

}  // namespace gradwire::api
