// gradwire decompress: .gw files to the files they came from, or single tensors of them.
#include <algorithm>
#include <optional>
#include <utility>

#include <fmt/format.h>

#include "commands/commands.h"
#include "commands/options.h"
#include "files/formats/frame_file.h"
#include "formats/file_format.h"
#include "formats/restored_file.h"
#include "formats/shards.h"
#include "io/checkpoints.h"
#include "io/errors.h"
#include "io/input_bytes.h"

namespace gradwire::cli {
namespace {

/// One call of the command.
class Decompression {
 public:
  Decompression(const DecompressFlags& flags, const InputSet& inputs)
      : flags_(flags), options_(decompress_options(flags.decode)) {
    if (!flags.selects()) return;
    if (!inputs.is_one_file || flags.output.remove) {
      fail(ErrorKind::invalid_argument, "--tensor and --range take one file, and no --rm");
    }
    if (wanted(flags).empty() || names_folder(wanted(flags))) {
      fail(ErrorKind::invalid_argument,
           "--tensor and --range need -o: a file, .npy for NumPy, or - for stdout");
    }
  }

  void decompress_file(const InputFile& file, Outputs& outputs) {
    const InputBytes input = open_input(file);
    const std::vector<ByteSpan> frames = split_frames(input.bytes());
    if (frames.size() > 1) return decompress_sequence(file, input, frames, outputs);
    const FrameFile frame(input.bytes(), options_);
    check_removable(frame);
    Destination destination = outputs.next_restored(file, input, frame.kind());
    if (frame.is_lossy()) destination.advice = kLossyAdvice;
    if (flags_.selects()) {
      write_selection(frame, destination);
    } else {
      write_restored(frame, destination, shown_input(file.path), flags_.output.quiet);
    }
    note_loss(frame, file);
  }

 private:
  void check_removable(const FrameFile& frame) const {
    if (!flags_.output.remove || !holds_folder(frame)) return;
    fail(ErrorKind::invalid_argument,
         "holds a folder, of which --rm would leave only the weights; use gradwire checkout");
  }

  /// Concatenated files decompress to the concatenation of their sources, as with zstd.
  void decompress_sequence(const InputFile& file, const InputBytes& input,
                           const std::vector<ByteSpan>& frames, Outputs& outputs) {
    if (flags_.selects())
      fail(ErrorKind::invalid_argument, "--tensor and --range do not take concatenated files");
    Destination destination = outputs.next_restored(file, input, SourceKind::files);
    const SourceKind first = FrameFile(frames.front(), options_).kind();
    if (format_by_name(destination.path) == FileFormat::safetensors &&
        (first == SourceKind::none || first == SourceKind::safetensors)) {
      fail(ErrorKind::invalid_argument,
           "holds several files, which one after the other are no .safetensors file; choose "
           "another -o");
    }
    const auto is_lossy = [&](ByteSpan bytes) { return FrameFile(bytes, options_).is_lossy(); };
    if (std::ranges::any_of(frames, is_lossy)) destination.advice = kLossyAdvice;
    OutputFile output(destination, terminal());
    for (const ByteSpan bytes : frames) {
      DecompressOptions options = options_;
      if (options.max_output > 0)  // it is a limit on all frames together
        options.max_output = std::max<std::uint64_t>(1, options.max_output - output.size());
      const FrameFile frame(bytes, options);
      check_removable(frame);
      append_restored(frame, output, shown_input(file.path));
      if (options_.max_output > 0 && output.size() > options_.max_output)
        fail(ErrorKind::limit, "decompresses to more than --max-output");
      note_loss(frame, file);
    }
    output.commit();
    print_written(output.path(), output.size(), flags_.output.quiet);
  }

  /// Says once that a file does not come back as it was.
  void note_loss(const FrameFile& frame, const InputFile& file) {
    if (is_loss_noted_ || flags_.output.quiet) return;
    is_loss_noted_ =
        flags_.selects() ? frame.is_lossy(frame.find(flags_.tensor)) : frame.is_lossy();
    if (!is_loss_noted_) return;
    report(shown_input(file.path),
           "was compressed with a lossy method: the values differ from the original");
  }

  /// A part of stdin goes to stdout like the whole of it.
  static std::string wanted(const DecompressFlags& flags) {
    const bool is_stdin = flags.files.size() == 1 && is_standard_stream(flags.files.front());
    return flags.output.output.empty() && is_stdin ? "-" : flags.output.output;
  }

  void write_selection(const FrameFile& frame, const Destination& destination) const {
    const std::size_t index = frame.find(flags_.tensor);
    TensorInfo info = frame.info(index);
    OutputFile output(destination, terminal());
    std::vector<std::uint8_t> data;
    if (flags_.range.empty()) {
      frame.read(index, data);
    } else {
      const auto [first, last] = parse_range(flags_.range, info.elements);
      data = frame.range(index, first, last);
      info.shape = {last - first};
      info.original_bytes = data.size();
    }
    output.write(header_for(destination.path, info));
    output.write(data);
    output.commit();
    print_written(output.path(), output.size(), flags_.output.quiet);
  }

  const DecompressFlags& flags_;
  DecompressOptions options_;
  bool is_loss_noted_ = false;
};

}  // namespace

int run_decompress(const DecompressFlags& flags) {
  // One output file can take only the weights of a checkpoint's folder.
  std::vector<std::string> files = flags.files;
  if (files.size() == 1 && !flags.output.output.empty() && !names_folder(flags.output.output) &&
      std::filesystem::is_directory(files[0]) &&
      std::ranges::any_of(std::filesystem::directory_iterator(files[0]), shows_checkpoint))
    files[0] = find_trained_model(files[0]).value_or(files[0]);
  InputSet inputs = Outputs::find_remaining(files, flags.output, Outputs::Kind::restored);
  for (InputFile& file : inputs.files) {
    if (files != flags.files) file.is_checkpoint = true, file.stamp.reset();
    if (!file.is_checkpoint || !flags.output.remove) continue;
    fail(ErrorKind::invalid_argument,
         fmt::format("--rm would leave a checkpoint without {}", file.path));
  }
  Decompression decompression(flags, inputs);
  if (!drop_incomplete_folders(inputs)) return inputs.exit_code;
  Outputs outputs(flags.output, inputs, {.kind = OutputKind::restored});
  if (!inputs.skipped.empty() && !flags.output.output.empty() && !flags.output.quiet) {
    print(fmt::format("skipping {} files that do not end in .gw\n", inputs.skipped.size()));
  }
  return outputs.for_each(
      [&](const InputFile& file) { decompression.decompress_file(file, outputs); });
}

}  // namespace gradwire::cli
