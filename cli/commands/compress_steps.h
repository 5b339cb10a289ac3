// The steps of gradwire compress that are the same with a method and with a budget.
#pragma once

#include <string>
#include <vector>

#include "formats/source.h"
#include "io/outputs.h"

namespace gradwire::cli {

inline constexpr const char* kNoLossyTensors =
    "no tensors found for a lossy method; save the values as .npy or .safetensors, or with "
    "numpy.savez instead of savez_compressed; only a raw array without a header takes --dtype";

/// Adds a line, unless it is empty, to the summary. It goes to stderr if stdout carries the data.
void print_note(const std::string& note, const OutputFlags& flags, bool is_stdout_taken);
/// Throws Error if --rm would remove a file that seems to be incomplete.
void check_removable(const Source& source, const OutputFlags& flags);
/// Reads an input such that it decompresses under its own name, unless -o gives it another.
Source read_input(const InputFile& file, ByteSpan bytes, const RawLayout& raw, Inflate inflate,
                  const OutputFlags& flags);
/// On stderr, if --rm has removed one of these inputs, whose values have changed.
void warn_of_lost_originals(const std::vector<std::string>& paths, const OutputFlags& flags);

}  // namespace gradwire::cli
