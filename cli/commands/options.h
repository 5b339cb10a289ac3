// Options that several commands share, and how their text is read.
#pragma once

#include <cstdint>
#include <optional>
#include <string>
#include <utility>
#include <vector>

#include "formats/source.h"
#include "gradwire/options.h"
#include "io/outputs.h"

namespace gradwire::cli {

inline constexpr int kMostThreads = 1024;

/// How to compress.
struct CodecFlags {
  int level = 2;
  bool has_level = false;  ///< It was given.
  int threads = 1;
  bool no_checksum = false;
};
CompressOptions compress_options(const CodecFlags& flags);

/// Applies a lossless spec to the flags, and warns of a level, which `hhuff` or `dhuff` ignores.
CompressOptions lossless_options(const std::string& method, const CodecFlags& flags);

/// Returns the word for a coder or for tables in specs.
const char* name_of(Coder coder);
const char* name_of(Tables tables);

/// How to read raw input.
struct RawFlags {
  std::string dtype;
  std::string shape;
};
/// Throws Error(invalid_argument) if the flags are set and apply to none of the inputs.
RawLayout raw_layout(const RawFlags& flags, const InputSet& inputs);

/// Limits and speed of decoding.
struct DecodeFlags {
  int threads = 1;
  std::string max_output;
};
DecompressOptions decompress_options(const DecodeFlags& flags);

/// 0 means all cores.
int thread_count(int threads);

/// "1048576", "64K", "1.5M", "1G": units of 1024.
std::uint64_t parse_byte_count(const std::string& text);

/// The same, or a share of the inputs such as "50%".
std::uint64_t parse_budget(const std::string& text, std::uint64_t input_bytes);

/// A number, or nothing for "latest".
std::optional<std::uint64_t> parse_version(const std::string& text);

/// "10,20", "10x20", "(10, 20)", "torch.Size([10, 20])".
std::vector<std::uint64_t> parse_shape(const std::string& text);

/// "A:B" within `count` elements; A and B may be left out.
std::pair<std::uint64_t, std::uint64_t> parse_range(const std::string& text, std::uint64_t count);

}  // namespace gradwire::cli
