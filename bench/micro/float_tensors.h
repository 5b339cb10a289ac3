// Reads the f32, bf16 and f16 tensors of a .safetensors file as floats.
#pragma once

#include <bit>
#include <cstddef>
#include <cstdint>
#include <filesystem>
#include <fstream>
#include <stdexcept>
#include <string>
#include <vector>

#include "base/numeric/half.h"
#include "gradwire/safetensors.h"

namespace gradwire::bench {

struct Tensor {
  std::vector<float> values;
  std::vector<std::uint64_t> shape;
};

inline std::vector<float> widen(const char* data, std::size_t bytes, const std::string& dtype) {
  const std::size_t width = dtype == "F32" ? 4 : 2;
  std::vector<float> values(bytes / width);
  for (std::size_t i = 0; i < values.size(); ++i) {
    std::uint32_t bits = 0;
    for (std::size_t k = width; k-- > 0;)
      bits = bits << 8 | static_cast<unsigned char>(data[i * width + k]);
    if (dtype == "F32")
      values[i] = std::bit_cast<float>(bits);
    else if (dtype == "BF16")
      values[i] = from_bf16(static_cast<std::uint16_t>(bits));
    else
      values[i] = from_f16(static_cast<std::uint16_t>(bits));
  }
  return values;
}

/// Throws an exception if the file is missing, damaged or of another format.
inline std::vector<Tensor> read_tensors(const char* path) {
  std::ifstream file(path, std::ios::binary);
  if (!file) throw std::runtime_error("cannot open the file");
  const auto header = safetensors::read_header(path);
  if (!header || header->bytes.empty()) throw std::runtime_error("not a valid .safetensors file");
  const std::uint64_t size = std::filesystem::file_size(path);
  std::uint64_t offset = header->bytes.size();
  file.seekg(static_cast<std::streamoff>(offset));
  std::vector<Tensor> tensors;
  for (const safetensors::Entry& entry : header->entries) {
    if (entry.bytes > size - offset) throw std::runtime_error("the file is truncated");
    offset += entry.bytes;
    std::string data(entry.bytes, '\0');
    if (!file.read(data.data(), std::ssize(data))) throw std::runtime_error("cannot read the file");
    if (entry.dtype == "F32" || entry.dtype == "BF16" || entry.dtype == "F16")
      tensors.push_back({widen(data.data(), data.size(), entry.dtype), entry.shape});
  }
  return tensors;
}

}  // namespace gradwire::bench
