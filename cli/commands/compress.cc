// gradwire compress: source files to .gw files.
#include <algorithm>

#include <fmt/format.h>

#include "commands/commands.h"
#include "commands/compress_budget.h"
#include "commands/compress_steps.h"
#include "commands/exact_causes.h"
#include "commands/lossy_raw.h"
#include "commands/lossy_scope.h"
#include "formats/encoder.h"
#include "formats/shards.h"
#include "formats/signatures.h"
#include "formats/stored_views.h"
#include "formats/unread.h"
#include "gradwire/methods.h"
#include "io/errors.h"

namespace gradwire::cli {
namespace {

std::string unchanged_text(const Source& source, std::span<const Spared> verdicts,
                           const std::string& method) {
  ExactCauses causes;
  causes.add(source, verdicts);
  const auto is_vector = [](const SourceTensor& tensor) { return tensor.shape.size() < 2; };
  const char* cause = "the method keeps these values exact, or skips them (dense_below, start)";
  if (std::ranges::any_of(source.tensors, is_vector) && method.find("dense_") == std::string::npos)
    cause = "most methods skip vectors unless the spec has dense_vectors=false";
  return "no value has changed; " + causes.text(cause);
}

std::string loss_text(const std::string& method, const LossyReport& loss) {
  return fmt::format(
      "  {}: share of elements sent {}, relative L2 error {:.4g}, largest error {:.4g}, share of "
      "signs kept {:.4f}\n",
      method, fraction_text(static_cast<double>(loss.selected), static_cast<double>(loss.elements)),
      loss.relative_l2, loss.largest_error, loss.sign_agreement);
}

/// One call of the command with one method.
class Compression {
 public:
  Compression(const CompressFlags& flags, const CompressOptions& options, const InputSet& inputs)
      : flags_(flags),
        options_(options),
        raw_(raw_layout(flags.raw, inputs)),
        scope_(flags, inputs, raw_) {}

  void compress_file(const InputFile& file, Outputs& outputs) {
    const InputBytes input(file.path);
    const bool is_lossy = is_lossy_method(flags_.method) && scope_.includes(file);
    Source source = read_input(file, input.bytes(), raw_,
                               is_lossy ? Inflate::never : Inflate::if_useful, flags_.output);
    if (is_lossy && file.is_named && source.kind == SourceKind::files && source.tensors.empty()) {
      refuse_unread(source, {ErrorKind::corrupt, ErrorKind::truncated}, "it has no tensors");
      fail(ErrorKind::invalid_argument, kNoLossyTensors);
    }
    check_removable(source, flags_.output);
    std::vector<Spared> verdicts;
    if (is_lossy_method(flags_.method)) verdicts = scope_.select(file, source);
    if (!verdicts.empty() && verdicts.front() == Spared::no)
      refuse_false_array(source, flags_.method);
    replace_copies_by_views(input.bytes(), source, verdicts);
    std::vector<std::string> methods;
    methods.reserve(verdicts.size());
    for (const Spared spared : verdicts)
      methods.push_back(spared == Spared::no ? flags_.method : "");
    OutputFile output(outputs.next(file, input, compressed_name(file)), terminal());
    const EncodingReport result =
        write_archive(source, {options_, nullptr, methods}, shown_input(file.path), output);
    output.commit();
    warn_of_unread(source, file.path);
    if (result.loss.largest_error > 0) changed_.push_back(file.path);
    is_quiet_ = flags_.output.quiet || is_standard_stream(output.path());
    if (flags_.output.quiet) return;
    std::string summary = size_summary(shown_input(file.path), input.bytes().size(), output);
    if (source.tensors.empty()) summary += " (no tensors found)";
    if (source.tensors.empty() && may_be_raw(file))
      summary += dtype_advice(input.bytes(), "; for binary values, --dtype may compress better");
    if (!is_quiet_) print(summary + "\n");
    if (!is_lossy || source.tensors.empty()) return;
    print_note(raw_array_note(source), flags_.output, is_quiet_);
    if (result.loss.selected == result.loss.elements && result.loss.largest_error == 0) {
      print_note(unchanged_text(source, verdicts, flags_.method), flags_.output, is_quiet_);
    } else if (!is_quiet_) {
      // The canonical spec would leave out the defaults of training, which files do not have.
      std::string spec = flags_.method;
      std::erase(spec, ' ');
      print(loss_text(spec, result.loss));
    }
  }

  void finish() const {
    if (!is_quiet_) scope_.print_spared();
    warn_of_lost_originals(changed_, flags_.output);
  }

 private:
  const CompressFlags& flags_;
  CompressOptions options_;
  RawLayout raw_;
  LossyScope scope_;
  std::vector<std::string> changed_;
  bool is_quiet_ = true;
};

}  // namespace

int run_compress(const CompressFlags& flags) {
  CompressOptions options = compress_options(flags.codec);
  if (is_lossy_method(flags.method)) {
    canonical_method(flags.method);  // a wrong one is one error, not one a tensor
  } else {
    options = lossless_options(flags.method, flags.codec);
  }
  InputSet inputs = Outputs::find_remaining(flags.files, flags.output, Outputs::Kind::compressed);
  if (!drop_incomplete_folders(inputs)) return inputs.exit_code;
  const auto others = std::ranges::count_if(
      inputs.skipped, [](const InputFile& file) { return !has_extension(file.path, ".gw"); });
  if (others > 0 && !flags.output.quiet)
    print(fmt::format("leaving {} other files as they are; -o FOLDER takes every file\n", others));
  if (flags.budget || flags.max_error) return compress_to_budget(flags, options, inputs);
  Compression compression(flags, options, inputs);
  Outputs outputs(flags.output, inputs, {.is_lossy = is_lossy_method(flags.method)});
  outputs.add_file_list();
  const int code =
      outputs.for_each([&](const InputFile& file) { compression.compress_file(file, outputs); });
  compression.finish();
  return code;
}

}  // namespace gradwire::cli
