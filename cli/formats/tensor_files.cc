#include "formats/tensor_files.h"

#include <algorithm>
#include <utility>

#include <fmt/format.h>

#include "io/errors.h"
#include "io/text.h"

namespace gradwire::cli {
namespace {

constexpr std::string_view kIndexEnding = ".safetensors.index.json";

/// The files that version 0.1.0 searched for references. They still come first, so that its deltas
/// find the same ones.
bool is_searched_first(const std::unique_ptr<TensorFile>& file) {
  const std::string& path = file->below();
  return path.ends_with(".safetensors") || path.ends_with(".npy") || path.ends_with(kIndexEnding);
}

}  // namespace

TensorFile::TensorFile(const InputFile& file, const RawLayout& raw, Inflate inflate)
    : file_(file),
      input_(std::make_shared<InputBytes>(file.path)),
      source_(read_source(file, input_->bytes(), raw, inflate)) {
  index_entries();
}

TensorFile::TensorFile(const TensorFile& other, Parser parser)
    : file_(other.file_),
      input_(other.input_),
      source_(read_source(file_, input_->bytes(), {}, Inflate::always, parser)) {
  index_entries();
}

void TensorFile::index_entries() {
  release_pages(input_->bytes());
  for (std::size_t i = 0; i < source_.entries(); ++i)
    by_name_.emplace(source_.entry(i).name, &source_.entry(i));
  if (path().ends_with(kIndexEnding)) {  // one tensor of bytes in deltas of version 0.1.0
    whole_ = read_raw(input_->bytes(), DType::u8, std::nullopt).tensors.front();
    by_name_.emplace(whole_.name, &whole_);
  }
}

const SourceTensor* TensorFile::find(const std::string& name, DType dtype,
                                     std::uint64_t bytes) const {
  const auto found = by_name_.find(name);
  if (found == by_name_.end()) return nullptr;
  const SourceTensor& tensor = *found->second;
  // Version 0.1.0 stored the dtypes after `boolean` as bytes.
  const bool has_dtype = tensor.dtype == dtype ||
                         (tensor.is_dtype_assumed && element_size(dtype) == 1) ||
                         (dtype == DType::u8 && tensor.dtype > DType::boolean);
  return has_dtype && tensor.bytes() == bytes ? &tensor : nullptr;
}

TensorFiles::TensorFiles(const InputSet& files, const RawLayout& raw, Inflate inflate)
    : is_one_file_(files.is_one_file) {
  for (const InputFile& file : files.files) {
    try {
      files_.push_back(std::make_unique<TensorFile>(file, raw, inflate));
    } catch (const Error& error) {
      fail(error.kind(),
           fmt::format("{}: {}", printable(shown_input(file.path)), std::string(error.what())));
    }
  }
  std::stable_partition(files_.begin(), files_.end(), is_searched_first);
  index_files();
}

TensorFiles::TensorFiles(const TensorFiles& other, Parser parser)
    : is_one_file_(other.is_one_file_) {
  for (const auto& file : other.files_)
    files_.push_back(std::make_unique<TensorFile>(*file, parser));
  index_files();
}

Access TensorFiles::access() const {
  Access access;
  for (const auto& file : files_) (access &= file->input().access()) &= file->file().folders;
  return access;
}

void TensorFiles::index_files() {
  for (const auto& file : files_) {
    by_path_.emplace(file->below(), file.get());
    for (const auto& [name, tensor] : file->by_name()) {
      if (tensor->is_block()) continue;
      std::vector<const TensorFile*>& holders = by_tensor_[{name, tensor->bytes()}];
      const auto has_dtype = [key = name, dtype = tensor->dtype](const TensorFile* holder) {
        return holder->by_name().at(key)->dtype == dtype;
      };
      if (std::ranges::none_of(holders, has_dtype)) holders.push_back(file.get());
    }
  }
}

const TensorFile* TensorFiles::find(const std::string& below, const std::string& name, DType dtype,
                                    std::uint64_t bytes) const {
  const auto own = is_one_file_ ? by_path_.begin() : by_path_.find(below);
  if (own != by_path_.end() && own->second->find(name, dtype, bytes) != nullptr) return own->second;
  const auto holders = by_tensor_.find({name, bytes});
  if (holders == by_tensor_.end()) return nullptr;
  for (const TensorFile* const file : holders->second) {
    if (file->find(name, dtype, bytes) != nullptr) return file;
  }
  return nullptr;
}

bool FileReferences::has(const std::string& name, DType dtype, std::uint64_t bytes) const {
  return files_.find(below_, name, dtype, bytes) != nullptr;
}

void FileReferences::read(const std::string& name, DType dtype, std::span<std::uint8_t> out) const {
  const TensorFile* const file = files_.find(below_, name, dtype, out.size());
  used_.insert(file);
  file->find(name, dtype, out.size())->copy_to(out);
}

std::set<const TensorFile*> FileReferences::holders(const Source& source) const {
  std::set<const TensorFile*> found;
  for (std::size_t i = 0; i < source.entries(); ++i) {
    const SourceTensor& entry = source.entry(i);
    found.insert(files_.find(below_, entry.name, entry.dtype, entry.bytes()));
  }
  found.erase(nullptr);
  return found;
}

std::set<const TensorFile*> FileReferences::holders(const FrameFile& frame) const {
  std::set<const TensorFile*> found;
  for (std::size_t i = 0; i < frame.size(); ++i) {
    const TensorInfo& info = frame.info(i);
    if (frame.is_delta(i))
      found.insert(files_.find(below_, info.name, info.dtype, info.original_bytes));
  }
  found.erase(nullptr);
  return found;
}

void FileReferences::check_unchanged() const {
  for (const TensorFile* const file : used_) file->input().check_unchanged();
}

}  // namespace gradwire::cli
