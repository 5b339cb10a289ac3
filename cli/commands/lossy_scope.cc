#include "commands/lossy_scope.h"

#include <algorithm>
#include <filesystem>
#include <fnmatch.h>
#include <utility>

#include <fmt/format.h>

#include "io/errors.h"
#include "io/text.h"

namespace gradwire::cli {
namespace {

bool is_array_file_in_folder(const InputFile& file) {
  return !file.is_named &&
         (has_extension(file.path, ".safetensors") || has_extension(file.path, ".npy"));
}

TensorOutline outline_of(const SourceTensor& tensor) {
  TensorOutline outline;
  outline.name = tensor.name;
  outline.dtype = tensor.dtype;
  outline.shape = tensor.shape;
  outline.space = 1;
  outline.address = reinterpret_cast<std::uintptr_t>(tensor.data.data());
  for (const std::uint64_t stride :
       tensor.strides.empty() ? row_major_strides(tensor.shape) : tensor.strides)
    outline.strides.push_back(static_cast<std::int64_t>(stride * element_size(tensor.dtype)));
  return outline;
}

}  // namespace

LossyScope::LossyScope(const CompressFlags& flags, const InputSet& inputs, const RawLayout& raw)
    : flags_(&flags),
      has_arrays_(std::ranges::any_of(inputs.files, is_array_file_in_folder)),
      is_one_file_(inputs.is_one_file) {
  unmatched_.insert(flags.exact.begin(), flags.exact.end());
  unmatched_.insert(flags.lossy.begin(), flags.lossy.end());
  if (inputs.is_resumed) return;  // a pattern may be meant for a file that is done
  for (const InputFile& file : inputs.files) {
    if (unmatched_.empty()) return;
    if (!file.stamp || is_standard_stream(file.path)) {  // it can be read only once
      checks_in_select_ = is_one_file_;
      return;
    }
    try {
      const InputBytes input(file.path);
      const Source source = read_source(file, input.bytes(), raw, Inflate::always);
      for (const SourceTensor& tensor : source.tensors) choice_for(file, tensor);
    } catch (const Error&) {
      continue;  // the command itself reports the file
    }
  }
  check_patterns();
}

void LossyScope::check_patterns() const {
  if (unmatched_.empty()) return;
  fail(ErrorKind::invalid_argument,
       fmt::format("the pattern {} matches no tensor; gradwire info lists their names",
                   in_quotes(*unmatched_.begin())));
}

std::optional<bool> LossyScope::choice_for(const InputFile& file, const SourceTensor& tensor) {
  const auto matches = [&](const std::string& pattern) {
    const auto is_matched = [&](const std::string& name) {
      return name == pattern || ::fnmatch(pattern.c_str(), name.c_str(), 0) == 0;
    };
    if (!is_matched(tensor.name) && !is_matched(file.below + ":" + tensor.name)) return false;
    unmatched_.erase(pattern);
    return true;
  };
  const bool is_lossy = std::ranges::count_if(flags_->lossy, matches) > 0 || flags_->all_tensors;
  if (std::ranges::count_if(flags_->exact, matches) > 0) return true;
  return is_lossy ? std::optional(false) : std::nullopt;
}

bool LossyScope::includes(const InputFile& file) const {
  return !has_arrays_ || file.is_named || is_array_file_in_folder(file);
}

std::vector<Spared> LossyScope::select(const InputFile& file, const Source& source) {
  // A distributed checkpoint has no names to go by. optimizer.pt says what its tensors are.
  const std::string stem = std::filesystem::path(file.path).stem();
  const bool may_be_state = !includes(file) || has_extension(file.path, ".distcp") ||
                            is_scale_or_optimizer_state(stem + "/tensor");
  std::vector<TensorOutline> outlines;
  for (const SourceTensor& tensor : source.tensors) {
    TensorOutline& outline = outlines.emplace_back(outline_of(tensor));
    outline.exact = choice_for(file, tensor);
    if (!outline.exact && may_be_state) outline.exact = true;
    // A copy or a deflated tensor must agree with the bytes that rebuild the file.
    if ((tensor.role == SourceTensor::Role::copy && tensor.tie == 0) || tensor.is_deflated())
      outline.exact = true;
  }
  if (checks_in_select_) check_patterns();
  // A method that is given for a single array is meant for it, whatever its size.
  const bool has_method = !flags_->budget && !flags_->max_error;
  const bool is_for_one_array =
      has_method && file.is_named && outlines.size() == 1 && outlines.front().name == kSingleName;
  const bool by_size = !is_for_one_array && flags_->method.find("dense_") == std::string::npos;
  Bytes scratch;
  ByteSpan last;
  TensorValues values = [&](std::size_t i) {
    release_pages(std::exchange(last, source.tensors[i].data));
    return source.tensors[i].view(scratch).data;
  };
  // So is a limit, whatever the values of that array are.
  const bool is_alone =
      is_one_file_ && outlines.size() == 1 && outlines.front().name == kSingleName;
  if (is_for_one_array || is_alone) values = nullptr;
  std::vector<Spared> verdicts = spared_tensors(outlines, by_size, values);
  release_pages(last);
  for (std::size_t i = 0; has_method && !is_for_one_array && i < verdicts.size(); ++i) {
    const SourceTensor& tensor = source.tensors[i];
    if (verdicts[i] != Spared::no) continue;
    if (is_spared_by_values(tensor.dtype, tensor.view(scratch).data, flags_->method))
      verdicts[i] = Spared::yes;
    release_pages(tensor.data);
  }
  spared_ += verdicts.size() - std::ranges::count(verdicts, Spared::no);
  return verdicts;
}

void LossyScope::print_spared(std::size_t changed) const {
  const std::size_t count = spared_ - changed;
  if (count == 0) return;
  print(fmt::format(
      "kept {} tensor{} exact (small, scales, masks, training state or shared memory); see "
      "--exact, --lossy and --all-tensors\n",
      count, count == 1 ? "" : "s"));
}

}  // namespace gradwire::cli
