#include "store/publish.h"

#include <memory>
#include <utility>
#include <vector>

#include <fmt/format.h>

#include "formats/encoder.h"
#include "formats/merged_source.h"
#include "formats/model_files.h"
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

/// Nothing where there is none, or where it is lost: an anchor then serves all readers.
std::unique_ptr<StoredVersion> open_base(VersionStore& store, const versioning::Plan& plan,
                                         int threads) {
  if (!plan.base) return nullptr;
  try {
    return std::make_unique<StoredVersion>(store, *plan.base, threads);
  } catch (const Error& error) {
    const bool is_lost = error.kind() == ErrorKind::corrupt || error.kind() == ErrorKind::io ||
                         error.kind() == ErrorKind::truncated;
    if (!is_lost) throw;
    return nullptr;
  }
}

void publish_source(const Source& source, const CompressOptions& options, const PublishFlags& flags,
                    const std::function<void()>& check_inputs) {
  VersionFile file;
  file.dense_bytes = data_bytes(source);
  file.state = state_of(source);
  std::filesystem::create_directories(flags.folder);
  const versioning::FolderLock lock(flags.folder);
  VersionStore store(flags.folder);
  store.index().refresh();
  const versioning::Plan plan = store.index().plan(flags.version, flags.anchor_every, flags.rewind);
  file.version = plan.version;
  file.tag = lock.is_held() ? plan.tag : versioning::unique_tag();

  std::vector<VersionFile> added;
  EncodingReport result;
  const auto add_file = [&](const References* references) {
    OutputFile output(
        {.path = store.path(file.name()), .overwrite = true, .check_inputs = check_inputs});
    result = write_archive(source, {options, references}, fmt::format("version {}", file.version),
                           output);
    if (!result.has_deltas && !added.empty()) return;  // it would be a second anchor
    if (result.has_deltas) file.base = plan.base;
    output.commit_as(store.path(file.name()));
    file.bytes = output.size();
    file.hash = file_hash(InputBytes(output.path()).bytes());
    added.push_back(file);
  };
  const auto base = open_base(store, plan, options.threads);
  if (plan.needs_anchor || base == nullptr) add_file(nullptr);
  if (base != nullptr) {
    const FrameReferences references(base->frame());
    add_file(&references);
  }
  if (!store.index().commit(added)) {
    fail(ErrorKind::io,
         fmt::format("version {} was not published: another writer changed the store",
                     file.version));
  }
  if (flags.quiet) return;
  std::uint64_t before = 0, after = 0;
  for (std::size_t i = 0; i < source.entries(); ++i) before += source.entry(i).bytes();
  for (const VersionFile& written : added) after += written.bytes;
  print(fmt::format("{}: version {}, {} -> {} bytes, {}\n", printable(flags.folder), file.version,
                    with_separators(before), with_separators(after),
                    change_text(result.changed, result.elements)));
}

}  // namespace

int publish(const InputSet& inputs, const RawLayout& raw, const CompressOptions& options,
            const PublishFlags& flags) {
  const TensorFiles files(inputs, raw, Inflate::required);
  const ModelFiles model = find_model_files(files, flags.weights);
  const MergedSource merged(files, model.weights, inputs.folders);
  if (merged.source().kind == SourceKind::files && merged.source().tensors.empty()) {
    fail(ErrorKind::invalid_argument,
         "the new version contains no tensors; for raw data give --dtype");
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
