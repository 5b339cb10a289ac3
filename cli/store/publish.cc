#include "store/publish.h"

#include <algorithm>
#include <utility>
#include <vector>

#include <fmt/format.h>

#include "files/update/stored_version.h"
#include "formats/encoder.h"
#include "formats/merged_source.h"
#include "formats/model_files.h"
#include "formats/restored_file.h"
#include "formats/signatures.h"
#include "formats/unread.h"
#include "gradwire/hash.h"
#include "io/errors.h"
#include "io/text.h"
#include "store/version_store.h"

namespace gradwire::cli {
namespace {

std::string state_of(const Source& source) {
  std::vector<versioning::HashedTensor> tensors;
  Bytes scratch;
  for (const SourceTensor& tensor : source.tensors) {
    tensors.push_back({tensor.name, std::string(dtype_name(tensor.dtype)), tensor.shape,
                       xxh3_64_in_parts(tensor.view(scratch).data, release_pages)});
  }
  return versioning::state_hash(std::move(tensors));
}

std::uint64_t data_bytes(const Source& source) {
  std::uint64_t sum = 0;
  for (const SourceTensor& tensor : source.tensors) sum += tensor.bytes();
  return sum;
}

/// Null where it is lost: an anchor then serves all readers.
const StoredFile* open_base(StoredVersion& base) {
  try {
    return &base.open();
  } catch (const Error& error) {
    const bool is_lost = error.kind() == ErrorKind::corrupt || error.kind() == ErrorKind::io ||
                         error.kind() == ErrorKind::truncated;
    if (!is_lost) throw;
    return nullptr;
  }
}

/// Whether --version names the newest version and that has this content, as when the command is
/// repeated.
bool is_published(VersionStore& store, const Source& source, const VersionFile& wanted,
                  const PublishFlags& flags) {
  const std::optional<VersionFile> newest = store.index().newest();
  if (flags.rewind || !newest || newest->version != flags.version || newest->state != wanted.state)
    return false;
  StoredFile stored(store.fetcher(), *newest, 1);
  const FrameFile& frame = stored.frame();
  return std::ranges::equal(frame.layout().files, source.files, {}, &LayoutFile::path,
                            &LayoutFile::path) &&
         restores_to(frame, source);
}

/// Removes the files of a failed attempt, unless it failed only after its commit.
void withdraw(VersionStore& store, const std::vector<VersionFile>& added) {
  store.index().refresh();
  const std::vector<VersionFile> listed = store.index().files();
  for (const VersionFile& file : added) {
    if (std::ranges::count(listed, file.name(), &VersionFile::name) == 0) store.remove(file.name());
  }
}

/// Appends the files that it has written to `added`. `file` has the size and the state.
void add_version(VersionStore& store, const Source& source, VersionFile file, bool is_locked,
                 const CompressOptions& options, const PublishFlags& flags,
                 const std::function<void()>& check_inputs, std::vector<VersionFile>& added) {
  const versioning::Plan plan = store.index().plan(flags.version, flags.anchor_every, flags.rewind);
  file.version = plan.version;
  file.tag = is_locked ? plan.tag : versioning::unique_tag();

  EncodingReport result;
  const auto add_file = [&](const References* references) {
    OutputFile output(
        {.path = store.path(file.name()), .overwrite = true, .check_inputs = check_inputs},
        terminal());
    result = write_archive(source, {options, references}, fmt::format("version {}", file.version),
                           output);
    if (!result.has_deltas && !added.empty()) return;  // it would be a second anchor
    if (result.has_deltas) file.base = plan.base;
    output.commit_as(store.path(file.name()));
    file.bytes = output.size();
    file.hash = file_hash(InputBytes(output.path()).bytes());
    added.push_back(file);
  };
  StoredVersion former(store.index(), store.fetcher(), plan.base.value_or(0), options.threads);
  const StoredFile* const base = plan.base ? open_base(former) : nullptr;
  if (plan.needs_anchor || base == nullptr) add_file(nullptr);
  if (base != nullptr) add_file(base);
  const std::size_t replaced = store.index().count_from(file.version);
  if (!store.index().commit(added)) {
    fail(ErrorKind::io,
         fmt::format("version {} was not published: another writer changed the store",
                     file.version));
  }
  if (flags.quiet) return;
  std::uint64_t before = 0, after = 0;
  for (std::size_t i = 0; i < source.entries(); ++i) before += source.entry(i).bytes();
  for (const VersionFile& written : added) after += written.bytes;
  const std::string rewound = flags.rewind ? fmt::format("; --rewind removed {} {}", replaced,
                                                         replaced == 1 ? "version" : "versions")
                                           : "";
  print(fmt::format("{}: version {}, {} -> {} bytes, {}{}\n", printable(flags.folder), file.version,
                    with_separators(before), with_separators(after),
                    change_text(result.changed, result.elements), rewound));
}

void publish_source(const Source& source, const CompressOptions& options, const PublishFlags& flags,
                    const std::function<void()>& check_inputs) {
  VersionFile file;
  file.dense_bytes = data_bytes(source);
  file.state = state_of(source);
  std::filesystem::create_directories(flags.folder);
  VersionStore store(flags.folder);
  const bool was_interrupted =
      std::filesystem::exists(store.path(std::string(versioning::kLockName)));
  const versioning::FolderLock lock(flags.folder);
  store.index().refresh();
  // Pruning with no limit removes only what is not listed. The store is sound even if that fails.
  const auto clean_up = [&] {
    if (was_interrupted && lock.is_held())
      guarded(flags.folder, [&] { store.index().prune(UINT64_MAX); });
  };
  clean_up();
  if (is_published(store, source, file, flags)) {
    if (!flags.quiet)
      print(fmt::format("{}: has version {} already\n", printable(flags.folder), *flags.version));
    return;
  }
  std::vector<VersionFile> added;
  try {
    add_version(store, source, file, lock.is_held(), options, flags, check_inputs, added);
  } catch (const Error&) {
    if (!added.empty()) guarded(flags.folder, [&] { withdraw(store, added); });
    throw;
  }
  clean_up();  // unlisted files above the newest version are left alone until it is passed
}

}  // namespace

int publish(const InputSet& inputs, const RawLayout& raw, const CompressOptions& options,
            const PublishFlags& flags) {
  const TensorFiles files(inputs, raw, Inflate::required);
  const ModelFiles model = find_model_files(files, flags.weights);
  const MergedSource merged(files, model.weights, inputs.folders);
  if (merged.source().kind == SourceKind::files && merged.source().tensors.empty()) {
    const auto advice = files.is_one_file() ? dtype_advice(files.files()[0]->input().bytes()) : "";
    fail(ErrorKind::invalid_argument, "the new version contains no tensors" + advice);
  }
  for (const auto& file : files.files()) warn_of_unread(file->source(), file->path());
  report_model_files(model, !flags.weights.empty(), flags.quiet);
  const auto check_inputs = [&] {
    for (const InputFile& file : inputs.files) check_stamp(file.path, file.stamp);
    for (const auto& file : files.files()) file->input().check_unchanged();
    check_listings(inputs, flags.folder);
  };
  return guarded(flags.folder,
                 [&] { publish_source(merged.source(), options, flags, check_inputs); });
}

}  // namespace gradwire::cli
