// Writes the sections around an archive's tensors (docs/spec/format.md 8).
#pragma once

#include <vector>

#include "api/source_header.h"
#include "frame/archive.h"
#include "gradwire/frame.h"

namespace gradwire::api {

/// The `source` section; empty for kind none.
Bytes write_source(SourceKind kind, const Bytes& header, const std::vector<SourceTensor>& tensors,
                   std::size_t attachments);

Bytes write_directory(const std::vector<frame::ArchiveEntry>& entries);

}  // namespace gradwire::api
