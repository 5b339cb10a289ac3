// gradwire delta: files as their difference from earlier versions of them.
#include <fmt/format.h>

#include "commands/commands.h"
#include "formats/encoder.h"
#include "formats/shards.h"
#include "formats/tensor_files.h"
#include "formats/unread.h"
#include "gradwire/model_folder.h"
#include "io/errors.h"

namespace gradwire::cli {
namespace {

void write_delta(const InputFile& file, const RawLayout& raw, const TensorFiles& former,
                 Encoding encoding, bool is_quiet, Outputs& outputs) {
  const TensorFile opened(file, raw, Inflate::if_useful);
  const FileReferences references(former, file.below);
  Destination destination = outputs.next(file, opened.input(), compressed_name(file));
  for (const TensorFile* const base : references.holders(opened.source()))
    destination.access &= outputs.access_for(file, base->file(), base->input());
  destination.check_inputs = [&] {
    opened.input().check_unchanged();
    references.check_unchanged();
  };
  OutputFile output(destination, terminal());
  // An index stays readable by itself, so that missing shards are noticed before anything is
  // applied.
  if (!versioning::is_shard_index(file.path)) encoding.references = &references;
  const EncodingReport result =
      write_archive(opened.source(), encoding, shown_input(file.path), output);
  output.commit();
  warn_of_unread(opened.source(), file.path);
  if (is_quiet || is_standard_stream(output.path())) return;
  std::string text = size_summary(shown_input(file.path), opened.input().bytes().size(), output);
  if (result.elements > 0) text += ", " + change_text(result.changed, result.elements);
  if (result.without_reference > 0)
    text += fmt::format(", {} tensors are new", result.without_reference);
  print(text + "\n");
}

int extend_chain(const DeltaFlags& flags) {
  if (flags.files.size() != 1) {
    fail(ErrorKind::invalid_argument, "--chain takes the new version only, a file or a folder");
  }
  if (is_same_file(flags.files[0], flags.chain.folder)) {
    fail(ErrorKind::invalid_argument,
         "--chain: the store must not be the folder that is published");
  }
  const InputSet inputs = find_inputs(flags.files, Select::all, flags.chain.folder);
  if (inputs.exit_code != kExitOk) return inputs.exit_code;
  if (const int code = check_shards(inputs)) return code;
  PublishFlags chain = flags.chain;
  chain.quiet = flags.output.quiet;
  return publish(inputs, raw_layout(flags.raw, inputs), lossless_options(flags.method, flags.codec),
                 chain);
}

}  // namespace

int run_delta(const DeltaFlags& flags) {
  if (!flags.chain.folder.empty()) return extend_chain(flags);
  if (flags.files.size() != 2 || flags.output.output.empty()) {
    fail(ErrorKind::invalid_argument,
         "delta needs the old version, the new one, and -o: a file, a folder, or - for stdout");
  }
  if (is_standard_stream(flags.files[0]) && is_standard_stream(flags.files[1])) {
    fail(ErrorKind::invalid_argument, "OLD and NEW cannot both be stdin");
  }
  const InputSet old_files = find_inputs({flags.files[0]}, Select::all, flags.output.output);
  if (old_files.exit_code != kExitOk) return old_files.exit_code;
  const InputSet inputs = find_inputs({flags.files[1]}, Select::sources, flags.output.output);
  if (const int code = check_shards(old_files)) return code;
  if (const int code = check_shards(inputs)) return code;
  const Encoding encoding{lossless_options(flags.method, flags.codec)};
  const RawLayout raw = raw_layout(flags.raw, inputs);
  const TensorFiles former(old_files, {raw.dtype, std::nullopt}, Inflate::always);
  Outputs outputs(flags.output, inputs, {.references = &old_files});
  outputs.add_file_list();
  return outputs.for_each([&](const InputFile& file) {
    write_delta(file, raw, former, encoding, flags.output.quiet, outputs);
  });
}

}  // namespace gradwire::cli
