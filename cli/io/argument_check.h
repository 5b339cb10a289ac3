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
  /// Throws Error if two inputs have the same output, if an output would replace an input, if a
  /// version store would lose a file, or if an input of a lossy --rm is missing. `is_folder` says
  /// whether -o names a folder. The flags and the inputs must outlive this.
  ArgumentCheck(const OutputFlags& flags, const InputSet& inputs, const Conversion& conversion,
                bool is_folder);

  /// Decides whether the output of an element of InputSet::files may replace a file, and what to
  /// advise if not. It throws like the constructor, which cannot name the output of a pipe.
  void admit(const InputFile& input, Destination& destination);

 private:
  void check_complete() const;
  void check_removals() const;
  void note_earlier_outputs(const InputFile& missing);
  void note_moved_folders();
  void plan(const InputFile& input);
  void claim(const InputFile& input, const Destination& destination);
  std::string possible_owner(const InputFile& input, const Destination& destination) const;

  const OutputFlags* flags_;
  const InputSet* inputs_;
  OutputKind kind_;
  bool is_folder_;
  /// If not empty, it replaces the advice to use -f, which would apply to all outputs.
  std::string advice_;
  std::set<std::string> input_entries_;
  /// The key of these two is the canonical entry of an output.
  std::map<std::string, const InputFile*> writers_, missing_writers_;
  /// These arguments are folders that have no input left, or that --rm has begun to empty.
  std::set<std::string> empty_roots_, begun_roots_;
};

/// Drops an input that an earlier argument has named already, if its output is the same file.
void drop_repeated_inputs(InputSet& inputs, const std::string& output);

/// Drops the files of version stores inside folders, with a warning. Throws Error(invalid_argument)
/// if that leaves no input.
void drop_store_files(InputSet& inputs);

}  // namespace gradwire::cli
