#include "commands/compress_steps.h"

#include "formats/unread.h"
#include "io/errors.h"
#include "io/text.h"

namespace gradwire::cli {

Source read_input(const InputFile& file, ByteSpan bytes, const RawLayout& raw, Inflate inflate,
                  const OutputFlags& flags) {
  Source source = read_source(file, bytes, raw, inflate);
  const InputFile output{.path = compressed_name(file), .below = ""};
  const bool is_named_after_it =
      !is_standard_stream(file.path) && (flags.output.empty() || names_folder(flags.output));
  if (!is_named_after_it || restored_name(output, source.kind) + ".gw" == output.path)
    return source;
  return interleaved(bytes, {.tensors = source.tensors, .notes = source.notes});
}

void print_note(const std::string& note, const OutputFlags& flags, bool is_stdout_taken) {
  if (note.empty() || flags.quiet) return;
  if (is_stdout_taken) {
    report("", note);
  } else {
    print("  " + note + "\n");
  }
}

void check_removable(const Source& source, const OutputFlags& flags) {
  if (!flags.remove) return;
  refuse_unread(source, {ErrorKind::corrupt, ErrorKind::truncated},
                "if it is no longer being written, compress it without --rm");
}

void warn_of_lost_originals(const std::vector<std::string>& paths, const OutputFlags& flags) {
  for (const std::string& path : paths) {
    if (flags.remove && !stamp_of(path))
      report(path, "warning: removed after lossy compression; the original values are gone");
  }
}

}  // namespace gradwire::cli
