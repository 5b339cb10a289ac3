// Vectors as the entries of a gradwire archive.
#pragma once

#include <array>
#include <span>
#include <string_view>

#include "gradwire/frame.h"

template <typename Container>
void add(gradwire::ArchiveWriter& archive, std::string_view name, gradwire::DType dtype,
         const Container& values) {
  const std::array<std::uint64_t, 1> shape{values.size()};
  const std::span data(reinterpret_cast<const std::uint8_t*>(values.data()),
                       std::span(values).size_bytes());
  archive.add(name, {.dtype = dtype, .shape = shape, .data = data});
}

/// Throws unless the stored tensor has the size of `values`.
template <typename Value>
void read_into(const gradwire::ArchiveReader& archive, std::string_view name,
               std::span<Value> values) {
  const std::span data(reinterpret_cast<std::uint8_t*>(values.data()), values.size_bytes());
  archive.tensor_into(archive.find(name), data);
}

inline bool has_entry(const gradwire::ArchiveReader& archive, std::string_view name) {
  for (std::size_t i = 0; i < archive.size(); ++i)
    if (archive.name(i) == name) return true;
  return false;
}
