// Writes a source as an archive, a few tensors at a time.
#pragma once

#include <string>

#include "files/formats/references.h"
#include "files/io/output_file.h"
#include "formats/source.h"
#include "gradwire/lossy.h"

namespace gradwire::cli {

struct Encoding {
  CompressOptions options;
  /// For a delta. Tensors without a reference, or whose delta would be larger, are stored in full.
  const References* references = nullptr;
  /// If given, the lossy method of each tensor of the source, or an empty string for none.
  std::span<const std::string> tensor_methods = {};  // NOLINT(*-redundant-member-init)
};

struct EncodingReport {
  std::uint64_t elements = 0;
  std::uint64_t changed = 0;          ///< includes all elements of tensors without a reference
  std::size_t without_reference = 0;  ///< tensors
  bool has_deltas = false;
  LossyReport loss;
};

/// Does not commit the output. Warns if the archive will need --max-output. `label` names the
/// source in that warning and in the progress bar.
EncodingReport write_archive(const Source& source, const Encoding& encoding,
                             const std::string& label, OutputFile& output);

/// "INPUT -> OUTPUT: 1,000 -> 660 bytes, size fraction 0.6600".
std::string size_summary(const std::string& label, std::uint64_t original_bytes,
                         const OutputFile& output);

}  // namespace gradwire::cli
