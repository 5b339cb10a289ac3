// The check of all inputs and outputs that precedes a command's first change to any file.
#pragma once

#include <map>
#include <set>
#include <string>

#include "io/output_names.h"

namespace gradwire::cli {

/// What a command makes of its inputs.
struct Conversion {
  OutputKind kind = OutputKind::compressed;
  bool is_lossy = false;
  /// The command also reads these files, so no output may replace them.
  const InputSet* references = nullptr;
};

class ArgumentCheck {
 public:
  /// Throws Error if going on could lose data: two inputs have the same output, --rm would move one
  /// file twice, or an input of a lossy --rm is missing. `is_folder` says whether -o names a
  /// folder. The flags and the inputs must outlive this.
  ArgumentCheck(const OutputFlags& flags, const InputSet& inputs, const Conversion& conversion,
                bool is_folder);

  /// Throws Error if this element of InputSet::files must not get that output, which stops no other
  /// file. Otherwise sets the advice for an output that exists.
  void admit(const InputFile& input, Destination& destination);
  /// Throws Error if --rm would take the file from a version store.
  void check_removal(const InputFile& input) const;

 private:
  void plan_removals(const InputSet& inputs);
  void plan(const InputFile& input);
  void claim(const InputFile& input, const Destination& destination);
  bool is_backup(const InputFile& input, const Destination& destination) const;

  const OutputFlags* flags_;
  OutputKind kind_;
  bool is_folder_;
  /// It is the same for all outputs, because -f would apply to all.
  std::string advice_ = "overwrite it with -f, or choose another -o";
  std::set<std::string> input_entries_;
  std::map<std::string, const InputFile*> writers_;  ///< by the canonical entry of the output
  std::set<const InputFile*> needed_by_stores_;
};

/// Drops an input that an earlier argument has named already, if its output is the same file.
void drop_repeated_inputs(InputSet& inputs, const std::string& output);

/// Drops the files of version stores inside folders, with a warning. Throws Error(invalid_argument)
/// if that leaves no input.
void drop_store_files(InputSet& inputs);

}  // namespace gradwire::cli
