// An earlier version of a file, or of a folder of files, as deltas start from it.
#pragma once

#include <cstdint>
#include <map>
#include <memory>
#include <set>
#include <string>
#include <string_view>
#include <unordered_map>
#include <vector>

#include "files/formats/references.h"
#include "formats/source.h"
#include "io/input_bytes.h"
#include "io/paths.h"

namespace gradwire::cli {

/// A source file that stays open.
class TensorFile {
 public:
  /// Throws as read_source does.
  TensorFile(const InputFile& file, const RawLayout& raw, Inflate inflate);
  /// The bytes of `other`, taken apart by another parser.
  TensorFile(const TensorFile& other, Parser parser);

  const InputFile& file() const { return file_; }
  const std::string& path() const { return file_.path; }
  const std::string& below() const { return file_.below; }
  const InputBytes& input() const { return *input_; }
  const Source& source() const { return source_; }
  /// Null where there is none of this name, dtype and size.
  const SourceTensor* find(const std::string& name, DType dtype, std::uint64_t bytes) const;
  const auto& by_name() const { return by_name_; }

 private:
  void index_entries();

  InputFile file_;
  std::shared_ptr<const InputBytes> input_;
  Source source_;
  SourceTensor whole_;
  std::unordered_map<std::string_view, const SourceTensor*> by_name_;
};

/// All files of a version.
class TensorFiles {
 public:
  /// Errors name the file.
  TensorFiles(const InputSet& files, const RawLayout& raw, Inflate inflate);
  TensorFiles(const TensorFiles& other, Parser parser);
  const std::vector<std::unique_ptr<TensorFile>>& files() const { return files_; }
  bool is_one_file() const { return is_one_file_; }
  /// That of all files and their folders.
  Access access() const;
  /// The file at `below` if it has such a tensor, else the first that has; null if none has.
  const TensorFile* find(const std::string& below, const std::string& name, DType dtype,
                         std::uint64_t bytes) const;

 private:
  void index_files();

  bool is_one_file_;
  std::vector<std::unique_ptr<TensorFile>> files_;
  std::unordered_map<std::string_view, const TensorFile*> by_path_;
  /// By the name and size of a tensor: the first file for each dtype.
  std::map<std::pair<std::string_view, std::uint64_t>, std::vector<const TensorFile*>> by_tensor_;
};

/// The references of one file's tensors: those in the file at the same place, else in any other, so
/// that a tensor may move from shard to shard.
class FileReferences : public References {
 public:
  FileReferences(const TensorFiles& files, std::string below)
      : files_(files), below_(std::move(below)) {}
  bool has(const std::string& name, DType dtype, std::uint64_t bytes) const override;
  void read(const std::string& name, DType dtype, std::span<std::uint8_t> out) const override;
  /// The files that hold the references of these entries.
  std::set<const TensorFile*> holders(const Source& source) const;
  std::set<const TensorFile*> holders(const FrameFile& frame) const;
  /// Throws InputChanged if a file that was read from has changed.
  void check_unchanged() const;

 private:
  const TensorFiles& files_;
  std::string below_;
  mutable std::set<const TensorFile*> used_;
};

}  // namespace gradwire::cli
