// Keeps an archive from growing by views that overlap (docs/spec/format.md 8.3).
#pragma once

#include <vector>

#include "formats/source.h"
#include "gradwire/sparing.h"

namespace gradwire::cli {

/// If the copies among the tensors of a file are large in comparison with it, stores their elements
/// once and turns the tensors that share them into views. `verdicts` is empty, or has one for each
/// tensor before and after; what a lossy method may change is left as it is.
void replace_copies_by_views(ByteSpan file, Source& source, std::vector<Spared>& verdicts);

}  // namespace gradwire::cli
