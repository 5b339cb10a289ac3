// Divides the bytes of a PyTorch storage among the tensors that are views of it.
#pragma once

#include <string_view>
#include <vector>

#include "formats/source.h"
#include "formats/zip_members.h"

namespace gradwire::cli {

struct TorchView {
  SourceTensor tensor;  ///< without data; a copy if its strides leave gaps or overlap
  std::uint64_t offset = 0;
  std::uint64_t bytes = 0;  ///< from its first element to its last
};

struct TorchStorage {
  DType dtype = DType::u8;
  bool is_complex = false;
  std::vector<TorchView> views;
};

/// Appends views that do not overlap, and flat tensors for the bytes between them. The other views
/// become copies. `member` is stored or deflated.
void split_storage(std::string_view key, TorchStorage storage, const ZipMember& member,
                   Parser parser, Contents& contents);

}  // namespace gradwire::cli
