// The commands and their arguments, which main.cc parses. Each command returns its exit code.
#pragma once

#include <optional>
#include <string>
#include <vector>

#include "commands/options.h"
#include "io/text.h"
#include "store/publish.h"

namespace gradwire::cli {

struct CompressFlags {
  std::vector<std::string> files;
  std::string method = "lossless";
  std::optional<std::string> budget;
  std::optional<double> max_error;
  bool all_tensors = false;
  std::vector<std::string> exact, lossy;  ///< patterns of tensor names
  CodecFlags codec;
  RawFlags raw;
  OutputFlags output;
};
int run_compress(const CompressFlags& flags);

struct DecompressFlags {
  std::vector<std::string> files;
  DecodeFlags decode;
  OutputFlags output;
  std::optional<std::string> tensor;  // a name may be empty
  std::string range;

  bool selects() const { return tensor.has_value() || !range.empty(); }
};
int run_decompress(const DecompressFlags& flags);

struct DeltaFlags {
  std::vector<std::string> files;  ///< the old and the new version; of a chain the new one
  PublishFlags chain;
  std::string method = "lossless";
  CodecFlags codec;
  RawFlags raw;
  OutputFlags output;
};
int run_delta(const DeltaFlags& flags);

struct ApplyFlags {
  std::string old_path, delta_path;
  bool in_place = false;
  DecodeFlags decode;
  OutputFlags output;
};
int run_apply(const ApplyFlags& flags);

struct CheckoutFlags {
  std::string folder;
  std::optional<std::uint64_t> version;
  std::string from;  ///< a local file or folder that may hold an earlier version
  OutputFlags output;
  int threads = 1;
};
int run_checkout(const CheckoutFlags& flags);

struct PruneFlags {
  std::string folder;
  std::uint64_t keep = 0;
  bool quiet = false;
};
int run_prune(const PruneFlags& flags);

struct VerifyFlags {
  std::vector<std::string> files;
  DecodeFlags decode;
  bool quiet = false;
};
int run_verify(const VerifyFlags& flags);

struct InfoFlags {
  std::vector<std::string> files;
  DecodeFlags decode;
  RawFlags raw;
  bool as_json = false;
  bool headers_only = false;
};
int run_info(const InfoFlags& flags);

struct BenchFlags {
  std::vector<std::string> files;
  std::string method = "lossless";
  CodecFlags codec;
  RawFlags raw;
  int runs = 5;
  std::string repeat_to;
  bool as_json = false;
  bool compares = false;
  std::string max_output;
};
int run_bench(const BenchFlags& flags);
int run_bench_compare(const BenchFlags& flags);

/// An empty name lists all methods.
int run_methods(const std::string& name);

struct StatusFlags {
  std::vector<int> processes;  ///< empty for all
  bool as_json = false;
};
int run_status(const StatusFlags& flags);

}  // namespace gradwire::cli
