// Where the outputs of a command go, and when its inputs may be removed.
#pragma once

#include <functional>
#include <optional>
#include <string>

#include "files/io/output_file.h"
#include "gradwire/frame.h"
#include "io/argument_check.h"
#include "io/input_bytes.h"
#include "io/output_names.h"
#include "io/paths.h"

namespace gradwire::cli {

/// One output per input: next to it, in the folder that -o names, in the one file that -o names, or
/// one after the other on stdout. Files in a folder are replaced all together or not at all.
class Outputs {
 public:
  using Kind = OutputKind;

  /// `inputs` must outlive this. Throws as ArgumentCheck does, and Error(io) if the output folder
  /// holds other weights that would mix with the new ones.
  Outputs(OutputFlags flags, const InputSet& inputs, const Conversion& conversion);

  /// Like find_inputs(), but takes a repeated input once. With --rm, it passes over what an
  /// interrupted attempt has finished, and does not unpack version stores.
  static InputSet find_remaining(const std::vector<std::string>& arguments,
                                 const OutputFlags& flags, Kind kind);

  /// Throws Error(invalid_argument) if the output would replace an input or another output, or if
  /// --rm would lose data. The output is committed only if `content`, which must outlive it, is
  /// unchanged.
  Destination next(const InputFile& input, const InputBytes& content, const std::string& name);
  /// The same for a file that is decompressed.
  Destination next_restored(const InputFile& input, const InputBytes& content, SourceKind kind);
  /// What the output of one input, after next(), has to enforce for a file that it is made from.
  Access access_for(const InputFile& output, const InputFile& source,
                    const InputBytes& content) const;
  /// Makes for_each() list the compressed files in the output folder. Returns the list's size.
  std::size_t add_file_list();
  /// For outputs that depend on each other: --rm removes nothing until all of them are written.
  void defer_removal() { defers_removal_ = true; }
  /// Makes for_each() pass over an input whose refusal the caller has reported.
  void leave_out(const InputFile& input) { left_out_.insert(&input); }
  /// Whether an interrupted --rm had written every output, each with the time of its input.
  bool is_only_removal_left() const;
  /// Calls `write` for each input, applies --rm and completes the folders. Returns the exit code.
  int for_each(const std::function<void(const InputFile&)>& write);

 private:
  void plan_replacement();
  void remove(const InputFile& input);
  OutputBatch* batch_for(const std::string& path);
  void commit_batches();
  void warn_of_old_weights() const;
  void remove_file_lists() const;
  Destination locate(const InputFile& input, const std::string& name);

  OutputFlags flags_;
  const InputSet* inputs_;
  Kind kind_;
  ArgumentCheck check_;
  std::set<const InputFile*> left_out_;
  bool defers_removal_ = false;
  bool has_removed_ = false;
  std::optional<OutputFolder> folder_;
  /// The key is the folder whose files are replaced together, or empty for any other files.
  std::map<std::string, OutputBatch> batches_;
  FlushQueue queue_;
  std::string file_list_;
  /// The key is an output folder, and the files that are restored into it are relative to that.
  std::map<std::filesystem::path, std::vector<std::filesystem::path>> restored_;
  bool replaces_weights_ = false;
};

}  // namespace gradwire::cli
