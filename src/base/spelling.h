// Maps the usual spellings of dtypes and specs to the canonical ones.
#pragma once

#include <string>
#include <string_view>

namespace gradwire {

/// Trims what editors leave around a line: spaces, also non-breaking ones, tabs, line ends and the
/// byte order mark of UTF-8.
std::string_view without_blanks(std::string_view text) noexcept;

/// ASCII letters only, whatever the locale.
std::string lower_case(std::string_view text);

/// "torch.float16", "FP16" and "half" become "f16". Other words only lose case and module prefix.
std::string normalise_dtype(std::string_view name);

/// "TopK(keep=1%, values='bfloat16')" becomes "topk(keep=1e-2,values=bf16)".
std::string normalise_spec(std::string_view spec);

}  // namespace gradwire
