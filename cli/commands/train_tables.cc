// gradwire train-tables: prebuilt code tables from the tensors of files.
#include <filesystem>
#include <utility>

#include <fmt/format.h>

#include "api/tables.h"
#include "commands/commands.h"
#include "commands/options.h"
#include "files/io/output_file.h"
#include "formats/signatures.h"
#include "formats/unread.h"
#include "gradwire/hash.h"
#include "io/errors.h"
#include "io/input_bytes.h"
#include "io/paths.h"
#include "io/progress.h"
#include "io/store_files.h"
#include "io/text.h"

namespace gradwire::cli {
namespace {

/// Adds the tensors of a file to the trainer; returns the line about it in the provenance.
/// Narrows `access` to the file's.
std::string train_on(TableTrainer& trainer, const InputFile& file, const RawLayout& raw,
                     Access& access) {
  const InputBytes input(file.path);
  (access &= input.access()) &= file.folders;
  const Source source = read_source(file, input.bytes(), raw, Inflate::always);
  if (source.tensors.empty() && file.is_named)
    fail(ErrorKind::invalid_argument, "no tensors found" + dtype_advice(input.bytes()));
  Bytes scratch;
  Progress progress(shown_input(file.path), input.bytes().size());
  for (const SourceTensor& tensor : source.tensors) {
    trainer.add(tensor.view(scratch));
    release_pages(tensor.data);
    progress.advance(tensor.data.size());
  }
  input.check_unchanged();
  warn_of_unread(source, file.path);
  const std::string name = std::filesystem::path(shown_input(file.path)).filename().string();
  return fmt::format("  {} ({} tensors, {} bytes, XXH3-64 {:016x})\n", printable(name),
                     source.tensors.size(), with_separators(input.bytes().size()),
                     xxh3_64_in_parts(input.bytes(), release_pages));
}

}  // namespace

int run_train_tables(const TrainFlags& flags) {
  const InputSet inputs = find_inputs(flags.files, Select::tensor_files);
  const RawLayout raw = raw_layout(flags.raw, inputs);
  const std::string target = flags.output.output.empty() ? "-" : flags.output.output;
  for (const InputFile& file : inputs.files) {
    if (is_same_file(file.path, target))
      fail(ErrorKind::invalid_argument, "-o names one of the inputs");
  }
  refuse_store_file({.path = target, .follows_link = true});
  CompressOptions options = compress_options(flags.codec);
  options.coder = parse_coder(flags.coder);
  options.zeros = parse_options("zeros=" + flags.zeros).zeros;
  options.pairs = !flags.no_pairs;
  TableTrainer trainer(options);
  std::string provenance =
      fmt::format("gradwire {} train-tables --tables {} --level {} --coder {}\n", GRADWIRE_VERSION,
                  flags.tables, flags.codec.level, flags.coder);
  Destination destination{.path = target, .overwrite = flags.output.force, .follows_link = true};
  const int code = for_each_file(inputs, [&](const InputFile& file) {
    provenance += train_on(trainer, file, raw, destination.access);
  });
  if (code != kExitOk) return code;  // a family of other data than asked for would mislead
  const std::string family = trainer.family(flags.tables, provenance);
  if (is_standard_stream(target)) {
    print(family);
    return kExitOk;
  }
  OutputFile output(destination, terminal());
  output.write(as_bytes(family));
  output.commit();
  return kExitOk;
}

}  // namespace gradwire::cli
