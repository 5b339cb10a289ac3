// Reads a whole file, or a safetensors file and its tensors.
#pragma once

#include <filesystem>
#include <fstream>

#include "base/bytes.h"
#include "base/fail.h"
#include "gradwire/compress.h"
#include "gradwire/safetensors.h"

namespace gradwire::hardware {

inline Bytes read_file(const std::filesystem::path& path) {
  std::error_code error;
  const std::uintmax_t size = std::filesystem::file_size(path, error);
  if (error) fail(ErrorKind::io, "cannot read {}: {}", path.string(), error.message());
  Bytes content(size);
  std::ifstream file(path, std::ios::binary);
  file.read(reinterpret_cast<char*>(content.data()), std::ssize(content));
  if (!file) fail(ErrorKind::io, "cannot read {}", path.string());
  return content;
}

class TensorFile {
 public:
  explicit TensorFile(const std::filesystem::path& path)
      : content_(read_file(path)),
        header_(safetensors::read_header(path).value_or(safetensors::Header())) {
    if (header_.bytes.empty())
      fail(ErrorKind::corrupt, "{} is not a valid safetensors file", path.string());
    ByteReader in(content_);
    in.bytes("header", header_.bytes.size());
    for (const safetensors::Entry& entry : header_.entries) {
      const DType dtype = parse_dtype(entry.dtype);
      if (entry.bytes != safetensors::entry_for(entry.name, dtype, entry.shape).bytes)
        fail(ErrorKind::corrupt, "tensor '{}': its size does not match its shape", entry.name);
      tensors_.push_back(
          {.dtype = dtype, .shape = entry.shape, .data = in.bytes("tensor data", entry.bytes)});
    }
    in.expect_end("tensor data");
  }
  TensorFile(const TensorFile&) = delete;
  TensorFile(TensorFile&&) = delete;
  TensorFile& operator=(const TensorFile&) = delete;
  TensorFile& operator=(TensorFile&&) = delete;
  ~TensorFile() = default;

  const Bytes& content() const { return content_; }
  const safetensors::Header& header() const { return header_; }
  const std::vector<TensorView>& tensors() const { return tensors_; }

 private:
  Bytes content_;
  safetensors::Header header_;
  std::vector<TensorView> tensors_;
};

}  // namespace gradwire::hardware
