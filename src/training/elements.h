// Arithmetic on gradients in host memory, in a dtype that lossy methods take.
#pragma once

#include <vector>

#include "base/bytes.h"
#include "gradwire/dtype.h"

namespace gradwire::training {

double norm_of(ByteSpan elements, DType dtype);
/// Returns every element whose index is a multiple of `stride`.
std::vector<float> sample_of(ByteSpan elements, DType dtype, std::size_t stride);
/// Adds the terms times `sign`, and rounds once. What is too large becomes infinite.
void add_elements(ByteSpan terms, DType terms_dtype, float sign, std::span<std::uint8_t> sums,
                  DType dtype);
void fill_elements(float value, DType dtype, std::span<std::uint8_t> elements);
/// Multiplies floats of any width. A factor of 1 touches nothing, and 0 also replaces NaNs.
void weigh_elements(double factor, DType dtype, std::span<std::uint8_t> elements);
/// Converts floats of any width. Values pass through f32, as in PyTorch's casts to 16 bits.
void convert_elements(ByteSpan from, DType from_dtype, std::span<std::uint8_t> to, DType to_dtype);
/// Writes the elements times `factor`, over `divisor`. Both sides may be the same memory. Tells
/// whether all results are finite in their dtype.
bool scale_elements(ByteSpan from, DType from_dtype, float factor, float divisor,
                    std::span<std::uint8_t> to, DType to_dtype);

}  // namespace gradwire::training
