// Finds the tensors in files of torch.save. They are named by their keys, joined with dots.
// Deltas find their references by these names, so a change of naming needs a new Parser.
#pragma once

#include <string>
#include <vector>

#include "formats/zip.h"

namespace gradwire::cli {

/// A complex tensor is listed under this suffix, with a last axis of its two parts.
inline constexpr std::string_view kComplexSuffix = ".real_imag";

/// The zip format; `folder` holds data.pkl and ends with a slash. Throws Error(corrupt).
Contents torch_contents(const ZipMembers& members, const std::string& folder, Parser parser);

/// The format from before PyTorch 1.6, which many published models have. Throws Error(corrupt).
Contents legacy_torch_contents(ByteSpan bytes, Parser parser);
bool looks_like_legacy_torch(ByteSpan bytes);

}  // namespace gradwire::cli
