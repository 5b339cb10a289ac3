// The specs that need no LossyState: lossless, dhuff, hhuff, none, auto and the casts.
#pragma once

#include <optional>

#include "base/spec.h"
#include "methods/method.h"

namespace gradwire::lossy {

/// An entry that only declares itself, because ExchangeBucket and the codec do its work.
MethodPtr from_declaration(SpecInfo info, std::vector<Use> uses);

/// Returns the options of a `dhuff` or `hhuff` spec, and nothing for any other name.
std::optional<CompressOptions> parse_paper_codec(const SpecStage& stage,
                                                 const CompressOptions& defaults);

}  // namespace gradwire::lossy
