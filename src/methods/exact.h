// The specs that need no LossyState: lossless, none, auto and the casts.
#pragma once

#include "methods/method.h"

namespace gradwire::lossy {

/// An entry that only declares itself, because ExchangeBucket and the codec do its work.
MethodPtr from_declaration(SpecInfo info, std::vector<Use> uses);

}  // namespace gradwire::lossy
