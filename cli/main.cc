// Argument parsing. CLI11 is slow to compile, so no other file includes it.
#include <algorithm>
#include <cerrno>
#include <cstdio>
#include <cstring>
#include <functional>
#include <memory>

#include <CLI/CLI.hpp>

#include "commands/commands.h"
#include "commands/nccl.h"
#include "commands/shorthand.h"
#include "io/errors.h"
#include "io/path_argument.h"
#include "io/progress.h"
#include "io/signals.h"

namespace gradwire::cli {
namespace {

constexpr const char* kShorthandHelp =
    "Without a command, gradwire works like zstd: it compresses the files, or stdin to stdout; -d\n"
    "decompresses, -t verifies and -l lists. 'gradwire help COMMAND' shows a command's "
    "options.\n\n";

constexpr const char* kFooter =
    "Exit codes: 0 ok, 1 wrong usage or argument, 2 input/output error, 3 corrupt or truncated\n"
    "input, 4 not supported, 5 limit exceeded, 6 other. With several files gradwire continues\n"
    "after an error, unless that could lose data, and exits with the first one's code.";

/// Runs `run` when the command is chosen; what it throws concerns the call, not a file.
void when_chosen(CLI::App& command, int& exit_code, std::function<int()> run) {
  command.callback([&command, &exit_code, run = std::move(run)] {
    const CLI::Option* const quiet = command.get_option_no_throw("--quiet");
    std::optional<StatusLine> status;
    if (quiet == nullptr || quiet->count() == 0) status.emplace(command.get_name());
    int code = kExitOk;
    const int failed = guarded("", [&] { code = run(); });
    exit_code = failed != kExitOk ? failed : code;
  });
}

template <typename Target>
CLI::Option* add_path(CLI::App& command, const std::string& name, Target& target,
                      const std::string& meaning) {
  return command.add_option(name, target, meaning)->transform(resolve_path_argument);
}

void add_threads(CLI::App& command, int& threads) {
  command
      .add_option("-T,--threads", threads,
                  "Number of threads, 0 for all cores; does not affect the output")
      ->check(CLI::Range(0, kMostThreads))
      ->capture_default_str();
}

void add_codec_flags(CLI::App& command, CodecFlags& flags) {
  command
      .add_option("--level", flags.level,
                  "Compression level: 0 (fastest) to 3 (smallest); also -0 to -3")
      ->check(CLI::Range(0, 3))
      ->each([&flags](const std::string& /*value*/) { flags.has_level = true; })
      ->capture_default_str();
  command.add_flag("--no-checksum", flags.no_checksum, "Omit checksums");
  add_threads(command, flags.threads);
}

void add_lossless_method(CLI::App& command, std::string& method, const std::string& meaning) {
  command.add_option("--method", method, meaning)->type_name("SPEC")->capture_default_str();
}

void add_raw_flags(CLI::App& command, RawFlags& flags) {
  CLI::Option* const dtype = command.add_option(
      "--dtype", flags.dtype,
      "Read every byte of the named files as values of this dtype, such as bf16");
  command
      .add_option("--shape", flags.shape,
                  "Shape of the raw arrays, such as 1024x768 (default: flat)")
      ->needs(dtype);
}

void add_decode_flags(CLI::App& command, DecodeFlags& flags) {
  add_threads(command, flags.threads);
  command.add_option("--max-output", flags.max_output,
                     "Limit on the decompressed size per file, such as 2G");
}

void add_write_flags(CLI::App& command, OutputFlags& flags) {
  add_path(command, "-o,--output", flags.output, "A file, a folder, or - for stdout");
  command.add_flag_callback(
             "-c,--stdout", [&flags] { flags.output = "-"; }, "The same as -o -")
      ->excludes("--output");
  command.add_flag("-f,--force", flags.force, "Overwrite files; write to a terminal");
  command.add_flag("-q,--quiet", flags.quiet, "Print errors and warnings only");
}

void add_output_flags(CLI::App& command, OutputFlags& flags) {
  add_write_flags(command, flags);
  CLI::Option* const keep = command.add_flag("-k,--keep", flags.keep, "Keep the inputs (default)");
  command.add_flag("--rm", flags.remove, "Remove each input once its output is on disk")
      ->excludes(keep);
}

void add_files(CLI::App& command, std::vector<std::string>& files, const std::string& meaning) {
  add_path(command, "FILES", files, meaning)->required()->type_name("");
}

void add_compress(CLI::App& app, int& exit_code) {
  CLI::App* const command =
      app.add_subcommand("compress", "Compress checkpoints, arrays and folders");
  const auto flags = std::make_shared<CompressFlags>();
  add_files(*command, flags->files,
            "Files, folders (tensor files; with -o, every file), - for stdin");
  add_output_flags(*command, flags->output);
  command
      ->add_option("--method", flags->method,
                   "lossless, \"lossless(coder=ans)\", hhuff, dhuff, none, or a lossy one such as "
                   "\"topk(keep=0.01)\"; "
                   "gradwire methods lists them")
      ->type_name("SPEC")
      ->capture_default_str();
  command
      ->add_option_function<std::string>(
          "--budget", [flags](const std::string& size) { flags->budget = size; },
          "Lossy: choose a method per tensor so that all outputs fit this size, such as 50M, or "
          "this share of the inputs, such as 25%")
      ->type_name("SIZE")
      ->excludes("--method");
  command
      ->add_option("--max-error", flags->max_error,
                   "Lossy: choose a method per tensor, for the smallest output within this "
                   "relative L2 error")
      ->excludes("--method", "--budget");
  command->add_flag("--all-tensors", flags->all_tensors,
                    "Lossy: do not spare small tensors, quantization scales and optimizer state");
  command->add_option("--exact", flags->exact, "Lossy: keep these tensors exact too; repeatable")
      ->type_name("GLOB")
      ->allow_extra_args(false);
  command->add_option("--lossy", flags->lossy, "Lossy: do not spare these tensors; repeatable")
      ->type_name("GLOB")
      ->allow_extra_args(false);
  add_codec_flags(*command, flags->codec);
  add_raw_flags(*command, flags->raw);
  when_chosen(*command, exit_code, [flags] { return run_compress(*flags); });
}

void add_decompress(CLI::App& app, int& exit_code) {
  CLI::App* const command =
      app.add_subcommand("decompress", "Decompress files and folders, or extract a tensor");
  const auto flags = std::make_shared<DecompressFlags>();
  add_files(*command, flags->files, "Files, folders (all .gw in them), - for stdin");
  add_output_flags(*command, flags->output);
  // Recent releases of CLI11 would leave a std::optional unset for the empty name.
  command->add_option_function<std::string>(
      "--tensor", [flags](const std::string& name) { flags->tensor = name; },
      "Extract this tensor as raw data, .npy or .safetensors");
  command->add_option("--range", flags->range, "Extract only elements A:B (row-major)");
  add_decode_flags(*command, flags->decode);
  when_chosen(*command, exit_code, [flags] { return run_decompress(*flags); });
}

/// CLI11's own message would give the largest double as the limit, with all of its digits.
CLI::Validator at_least_one() {
  const auto check = [](const std::string& text) {
    return CLI::PositiveNumber(text).empty() ? "" : "must be at least 1, got " + text;
  };
  return {check, "POSITIVE"};
}

void add_chain_flags(CLI::App& command, PublishFlags& flags) {
  const std::string group = "Chains";
  CLI::Option* const chain = add_path(command, "--chain", flags.folder,
                                      "Publish NEW to this version store, creating it if needed")
                                 ->type_name("DIR")
                                 ->excludes("--output", "--stdout")
                                 ->group(group);
  command.add_option("--version", flags.version, "Version number (default: the newest + 1)")
      ->needs(chain)
      ->group(group);
  command
      .add_flag("--rewind", flags.rewind,
                "Replace the versions from --version on, to resume from an earlier step")
      ->needs("--version")
      ->group(group);
  command
      .add_option("--anchor-every", flags.anchor_every,
                  "Store a full copy (an anchor) every N versions")
      ->check(at_least_one())
      ->needs(chain)
      ->capture_default_str()
      ->group(group);
  command
      .add_option("--weights", flags.weights,
                  "The files of the folder that subscribers get: a path, an index or a glob, "
                  "repeatable (default: what Transformers would load)")
      ->type_name("PATH")
      ->allow_extra_args(false)
      ->needs(chain)
      ->group(group);
}

void add_delta(CLI::App& app, int& exit_code) {
  CLI::App* const command =
      app.add_subcommand("delta", "Compress files relative to an earlier version");
  const auto flags = std::make_shared<DeltaFlags>();
  add_path(*command, "FILES", flags->files,
           "OLD, which the receiver has, and NEW: two files or two folders")
      ->required()
      ->expected(1, 2)
      ->type_name("");
  add_write_flags(*command, flags->output);
  add_chain_flags(*command, flags->chain);
  add_lossless_method(*command, flags->method,
                      "A lossless spec, such as hhuff, for the tensors that are stored whole");
  add_codec_flags(*command, flags->codec);
  add_raw_flags(*command, flags->raw);
  when_chosen(*command, exit_code, [flags] { return run_delta(*flags); });
}

void add_apply(CLI::App& app, int& exit_code) {
  CLI::App* const command =
      app.add_subcommand("apply", "Restore the new version of files from the old one and a delta");
  const auto flags = std::make_shared<ApplyFlags>();
  add_path(*command, "OLD", flags->old_path, "The file or folder that the delta is relative to")
      ->required()
      ->type_name("");
  add_path(*command, "DELTA", flags->delta_path, "The output of gradwire delta")
      ->required()
      ->type_name("");
  add_write_flags(*command, flags->output);
  command
      ->add_flag("--in-place", flags->in_place,
                 "Replace the file OLD atomically. It needs -f if tensors of OLD would vanish. A "
                 "file that is no delta replaces OLD whole, and needs -f if it is lossy")
      ->excludes("--output", "--stdout");
  add_decode_flags(*command, flags->decode);
  when_chosen(*command, exit_code, [flags] { return run_apply(*flags); });
}

void add_checkout(CLI::App& app, int& exit_code) {
  CLI::App* const command =
      app.add_subcommand("checkout", "Restore a version from a store, as a file or a folder");
  const auto flags = std::make_shared<CheckoutFlags>();
  add_path(*command, "DIR", flags->folder, "The version store")->required()->type_name("");
  command
      ->add_option_function<std::string>(
          "VERSION", [flags](const std::string& text) { flags->version = parse_version(text); },
          "A number, or latest (the default)")
      ->type_name("");
  add_write_flags(*command, flags->output);
  add_path(*command, "--from", flags->from,
           "Continue from this file or folder, which is only read, as well as from the output")
      ->type_name("PATH");
  add_threads(*command, flags->threads);
  when_chosen(*command, exit_code, [flags] { return run_checkout(*flags); });
}

void add_prune(CLI::App& app, int& exit_code) {
  CLI::App* const command =
      app.add_subcommand("prune", "Remove old versions and temporary files from a store");
  const auto flags = std::make_shared<PruneFlags>();
  add_path(*command, "DIR", flags->folder, "The store")->required()->type_name("");
  command->add_option("--keep", flags->keep, "Keep the newest N versions and those they depend on")
      ->required()
      ->check(at_least_one());
  command->add_flag("-q,--quiet", flags->quiet, "Print errors only");
  when_chosen(*command, exit_code, [flags] { return run_prune(*flags); });
}

void add_verify(CLI::App& app, int& exit_code) {
  CLI::App* const command =
      app.add_subcommand("verify", "Decode files and compare checksums, write nothing");
  const auto flags = std::make_shared<VerifyFlags>();
  add_files(*command, flags->files,
            "Files, folders (all .gw in them, or a version store), - for stdin");
  add_decode_flags(*command, flags->decode);
  command->add_flag("-q,--quiet", flags->quiet, "Print errors only");
  when_chosen(*command, exit_code, [flags] { return run_verify(*flags); });
}

void add_info(CLI::App& app, int& exit_code) {
  CLI::App* const command =
      app.add_subcommand("info", "Show the tensors of files, or the versions of a store");
  const auto flags = std::make_shared<InfoFlags>();
  add_files(*command, flags->files,
            "Files (.gw, or what compress takes), folders (all .gw in them), stores, - for stdin");
  command->add_flag("--json", flags->as_json, "JSON on stdout");
  command->add_flag("--headers", flags->headers_only,
                    "Read headers only: skip the zero and entropy statistics");
  add_decode_flags(*command, flags->decode);
  add_raw_flags(*command, flags->raw);
  when_chosen(*command, exit_code, [flags] { return run_info(*flags); });
}

void add_bench(CLI::App& app, int& exit_code) {
  constexpr int kMostRuns = 10000;
  CLI::App* const command =
      app.add_subcommand("bench", "Measure compressed size and in-memory throughput");
  const auto flags = std::make_shared<BenchFlags>();
  add_files(*command, flags->files, "Files, folders (all tensor files in them), - for stdin");
  command->add_option("--runs", flags->runs, "Number of runs; the fastest is reported")
      ->check(CLI::Range(1, kMostRuns))
      ->capture_default_str();
  command->add_option("--repeat-to", flags->repeat_to,
                      "Repeat the tensors of a file up to this size, such as 64M");
  add_lossless_method(*command, flags->method, "A lossless spec, such as hhuff or dhuff");
  command->add_flag("--json", flags->as_json, "JSON on stdout");
  add_codec_flags(*command, flags->codec);
  add_raw_flags(*command, flags->raw);
  CLI::Option* const compare = command->add_flag(
      "--compare", flags->compares,
      "Instead of speeds, compare sizes with zstd and ndzip, and GenNorm with a normal model; "
      "also reads .gw files");
  compare->excludes("--runs", "--repeat-to", "--method", "--level", "--no-checksum");
  command
      ->add_option("--max-output", flags->max_output,
                   "Limit on the decompressed size of a tensor, such as 2G")
      ->needs(compare);
  when_chosen(*command, exit_code,
              [flags] { return flags->compares ? run_bench_compare(*flags) : run_bench(*flags); });
}

void add_methods(CLI::App& app, int& exit_code) {
  CLI::App* const command =
      app.add_subcommand("methods", "List the compression methods, or the parameters of one");
  const auto name = std::make_shared<std::string>();
  command->add_option("NAME", *name, "Show this method's parameters and their defaults")
      ->type_name("");
  when_chosen(*command, exit_code, [name] { return run_methods(*name); });
}

void add_status(CLI::App& app, int& exit_code) {
  CLI::App* const command =
      app.add_subcommand("status", "Show what the NCCL plugin gains in your ranks on this node");
  const auto flags = std::make_shared<StatusFlags>();
  command->add_option("PID", flags->processes, "Show only these processes");
  command->add_flag("--json", flags->as_json, "Print an array of the ranks' records");
  when_chosen(*command, exit_code, [flags] { return run_status(*flags); });
}

void add_nccl(CLI::App& app, int& exit_code, std::vector<std::string> job) {
  CLI::App* const command =
      app.add_subcommand("nccl", "Run a job with lossless compression under NCCL");
  command->footer(kNcclHelp);
  const auto flags = std::make_shared<NcclFlags>();
  flags->command = std::move(job);
  command->add_flag("--force", flags->force, "Also in place of InfiniBand or another plugin");
  command->add_flag("--rehearse", flags->rehearses,
                    "On one machine, show what the job would save between nodes");
  command->add_flag("--kubernetes", flags->for_kubernetes,
                    "Without a command, print the variables for a pod instead of for a shell");
  command->callback([flags, &exit_code] { exit_code = run_nccl(*flags); });
}

/// Keeps the sign, and the zero of a prefix such as 0x.
std::string without_leading_zeros(std::string number) {
  const std::size_t first = std::min(number.find_first_not_of(" \t\n\v\f\r+-"), number.size());
  // Recent releases of CLI11 allow separators between digits.
  const std::size_t end = std::min(number.find_first_not_of("0123456789_'", first), number.size());
  if (end == first) return number;
  return number.erase(first, std::min(number.find_first_not_of("0_'", first), end - 1) - first);
}

/// CLI11 would read a zero-padded integer, such as the step of iter_0001000, as an octal one.
/// Integer options are found by their type name, so they must keep CLI11's.
void read_integers_as_decimal(CLI::App& app) {
  for (CLI::App* const command : app.get_subcommands({})) {
    for (CLI::Option* const option : command->get_options()) {
      const std::string type = option->get_type_name();
      if (type.starts_with("INT") || type.starts_with("UINT"))
        option->transform(without_leading_zeros);
    }
  }
}

Vocabulary vocabulary_of(const CLI::App& app) {
  Vocabulary vocabulary;
  for (const CLI::App* const command : app.get_subcommands({})) {
    std::map<std::string, bool>& names = vocabulary[command->get_name()];
    for (const CLI::Option* const option : command->get_options()) {
      const bool takes_value = option->get_items_expected_max() != 0;
      for (const std::string& name : option->get_snames()) names["-" + name] = takes_value;
      for (const std::string& name : option->get_lnames()) names["--" + name] = takes_value;
    }
  }
  return vocabulary;
}

int parse_and_run(CLI::App& app, const std::vector<std::string>& words, const int& exit_code) {
  const auto arguments = expand_shorthand(words, vocabulary_of(app));
  try {
    app.parse(std::vector<std::string>(arguments.rbegin(), arguments.rend()));
    return exit_code;
  } catch (const CLI::ParseError& error) {
    if (error.get_exit_code() == 0) {  // --help, --version
      app.exit(error);
      return kExitOk;
    }
    const auto chosen = app.get_subcommands();
    const std::string command = chosen.empty() ? "" : " " + chosen.front()->get_name();
    report("", std::string(error.what()) + " (gradwire" + command + " --help shows the usage)");
    return kExitUsage;
  }
}

/// A full disk behind stdout shows only now.
int flushed(int code) {
  if (std::fflush(stdout) == 0 && std::ferror(stdout) == 0) return code;
  if (errno != EPIPE) report("", std::string("cannot write stdout: ") + std::strerror(errno));
  return code == kExitOk ? kExitIo : code;
}

int run(int argc, char** argv) {
  std::vector<std::string> words(argv + 1, argv + argc);
  const std::vector<std::string> job = take_nccl_command(words);
  if (job.empty()) install_signal_handlers();  // A job would inherit the ignored signals.
  int exit_code = kExitOk;
  CLI::App app("Compression of gradients and other tensors, lossless by default.", "gradwire");
  app.set_version_flag("-V,--version", "gradwire " GRADWIRE_VERSION);
  app.require_subcommand(1);
  add_compress(app, exit_code);
  add_decompress(app, exit_code);
  add_delta(app, exit_code);
  add_apply(app, exit_code);
  add_checkout(app, exit_code);
  add_prune(app, exit_code);
  add_verify(app, exit_code);
  add_info(app, exit_code);
  add_bench(app, exit_code);
  add_methods(app, exit_code);
  add_status(app, exit_code);
  app.footer(std::string(kShorthandHelp) + kFooter);
  for (CLI::App* const command : app.get_subcommands({})) command->footer(kFooter);
  add_nccl(app, exit_code, job);
  read_integers_as_decimal(app);
  return flushed(parse_and_run(app, words, exit_code));
}

}  // namespace
}  // namespace gradwire::cli

int main(int argc, char** argv) {
  namespace cli = gradwire::cli;
  int code = cli::kExitOk;
  const int failed = cli::guarded("", [&] { code = cli::run(argc, argv); });
  return failed != cli::kExitOk ? failed : code;
}
