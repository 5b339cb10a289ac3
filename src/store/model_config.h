// Reads the configuration of a model.
#pragma once

#include <filesystem>
#include <string>
#include <string_view>

namespace gradwire::versioning {

/// Returns the file that the text of a config.json tells Transformers to load, or an empty string.
/// Throws Error(corrupt), naming `path`, if the text may name one but is no valid JSON.
std::string configured_weights(std::string_view config, const std::filesystem::path& path);

}  // namespace gradwire::versioning
