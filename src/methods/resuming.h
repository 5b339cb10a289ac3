// Tells the front ends which saved states a run can continue. A state of an earlier release has
// another canonical spec than today's for the same text. This header is not installed.
#pragma once

#include <string>
#include <string_view>
#include <utility>

#include "gradwire/lossy.h"
#include "methods/spec.h"

namespace gradwire::lossy {

/// Whether a run with `spec` takes a state that has the canonical spec `saved` under `defaults`.
/// It is false if either is no valid spec for a LossyState.
bool resumes(std::string_view spec, std::string_view saved, Defaults defaults);

/// The canonical spec of a saved state, and its defaults. Throws as LossyState::load does.
std::pair<std::string, Defaults> saved_spec(std::span<const std::uint8_t> bytes);

/// The canonical spec that the state saves: its own, or that of an earlier state that it has
/// loaded.
const std::string& spec_in_use(const LossyState& state) noexcept;

/// A saved state under its own spec, rank and world size, to read its arrays or copy its tensors.
LossyState open_state(std::span<const std::uint8_t> bytes);

}  // namespace gradwire::lossy
