// gradwire verify: decode everything, write nothing.
#include <algorithm>

#include <fmt/format.h>

#include "commands/commands.h"
#include "commands/options.h"
#include "files/formats/frame_file.h"
#include "files/versions/verification.h"
#include "formats/shards.h"
#include "io/checkpoints.h"
#include "io/errors.h"
#include "io/input_bytes.h"
#include "io/progress.h"
#include "io/text.h"
#include "store/folder_store.h"

namespace gradwire::cli {
namespace {

void verify_frame(const InputFile& file, const InputBytes& input, const FrameFile& frame,
                  const VerifyFlags& flags) {
  const std::uint64_t total = frame.header_bytes() + frame.data_bytes();
  frame.check_budget();
  Progress progress(shown_input(file.path), total);
  bool has_checksums = true;
  std::vector<std::uint8_t> data;
  for (std::size_t i = 0; i < frame.size(); ++i) {
    if (frame.is_delta(i)) {
      frame.check_delta(i);
    } else {
      frame.read(i, data);
      if (frame.kind() == SourceKind::files)
        to_file_bytes(frame.layout().entries[i], frame.info(i).dtype, frame.info(i).shape, data);
    }
    has_checksums = has_checksums && frame.info(i).checksums;
    progress.advance(frame.info(i).original_bytes);
  }
  input.check_unchanged();
  if (flags.quiet) return;
  print(fmt::format("{}: ok, {} tensors, {} bytes, {}\n", printable(shown_input(file.path)),
                    frame.tensor_count(), with_separators(total),
                    has_checksums ? "checksums match" : "decodes, but carries no checksums"));
}

int verify_folder(const std::string& folder, const DecompressOptions& options, bool is_quiet) {
  std::vector<Error> errors;
  const int code = guarded(folder, [&] {
    FolderStore store(folder);
    store.open();
    errors = verify_store(store, options);
    if (is_quiet || !errors.empty()) return;
    const std::vector<VersionFile> files = store.files();
    print(fmt::format("{}: ok, {} versions, {} files\n", printable(folder),
                      versions_of(files).size(), files.size()));
  });
  for (const Error& error : errors) report(folder, error.what());
  return errors.empty() ? code : exit_code(errors.front().kind());
}

}  // namespace

int run_verify(const VerifyFlags& flags) {
  const DecompressOptions options = decompress_options(flags.decode);
  int store_code = kExitOk;
  std::vector<std::string> files;
  for (const std::string& path : flags.files) {
    if (!is_version_store(path)) {
      files.push_back(path);
      continue;
    }
    const int code = verify_folder(path, options, flags.quiet);
    if (store_code == kExitOk) store_code = code;
  }
  const InputSet inputs = find_inputs(files, Select::archives);
  if (const int code = check_shards(inputs); store_code == kExitOk) store_code = code;
  const auto verify = [&](const InputFile& file, const InputBytes& input) {
    for (const ByteSpan bytes : split_frames(input.bytes()))
      verify_frame(file, input, FrameFile(bytes, options), flags);
  };
  const int code = for_each_archive(
      inputs, verify, [](runs::Checkpoint& own) { own.check_states(/*reads=*/true); });
  return store_code != kExitOk ? store_code : code;
}

}  // namespace gradwire::cli
