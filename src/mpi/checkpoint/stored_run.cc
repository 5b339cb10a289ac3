#include "mpi/checkpoint/stored_run.h"

#include <memory>
#include <sstream>

#include "base/fail.h"
#include "base/hash.h"
#include "base/mapping.h"
#include "gradwire/frame.h"
#include "methods/saved_state.h"
#include "mpi/checkpoint/forms.h"
#include "training/host/saved_averager.h"

namespace gradwire::mpi {
namespace {

namespace fs = std::filesystem;

void list_archive(const runs::Archive& own, bool is_of_model, RunOutline& outline,
                  TensorReaders& readers) {
  const auto& archive = own.reader;
  Bytes form;
  for (std::size_t i = 0; i < archive->size(); ++i, release_pages(own.file->bytes())) {
    const std::string& name = archive->name(i);
    if (!is_of_model && name == runs::kIndexTensor) continue;
    if (name.ends_with(kFormSuffix)) {
      form = archive->tensor(i).data;
    } else {
      const Tensor header = archive->header(i);
      std::uint64_t bytes = element_size(header.dtype);
      for (const std::uint64_t length : header.shape) bytes *= length;
      if (form.empty()) form = Form::of(header.dtype, header.shape);
      outline.tensors.push_back({
          .is_of_model = is_of_model,
          .name = name,
          .form = std::exchange(form, {}),
          .bytes = bytes,
      });
      readers.emplace_back([own, i](std::span<std::uint8_t> out) {
        runs::naming_file(own.path, [&] { own.reader->tensor_into(i, out); });
        release_pages(own.file->bytes());
      });
    }
  }
}

/// Gives the pieces that DataParallel has saved in 0.18 their names, from its description.
void list_pieces(ByteSpan model, runs::Index& index,
                 const std::function<void(StoredTensor, ByteSpan)>& add) {
  std::vector<ByteSpan> pieces;
  for (ByteReader in(model); in.left() > 0;) {
    const std::uint64_t size = in.left() < sizeof size ? UINT64_MAX : in.u64("size of a piece");
    if (size > in.left()) return;  // These are the bytes of another program.
    pieces.push_back(in.bytes("piece", size));
  }
  if (pieces.size() < 2) return;
  const auto text_of = [](ByteSpan piece) { return std::string(piece.begin(), piece.end()); };
  std::istringstream(text_of(pieces[0])) >> index.step;
  std::istringstream lines(text_of(pieces[1]));
  std::size_t next = 2;
  for (std::string line; std::getline(lines, line) && next < pieces.size(); ++next) {
    constexpr std::string_view kBuffer = "the buffer ";
    constexpr std::string_view kGroups = " with groups of";
    const std::size_t groups = line.ends_with(" tensors") ? line.rfind(kGroups) : std::string::npos;
    if (groups != std::string::npos) {
      std::vector<runs::OptimizerIndex>& optimizers = index.objects[0].optimizers;
      add({.is_of_model = false, .name = formatted("optimizer{}", optimizers.size()), .form = {}},
          pieces[next]);
      optimizers.push_back({.kind = line.substr(0, groups), .is_opaque = true, .groups = {}});
      std::istringstream sizes(line.substr(groups + kGroups.size()));
      for (std::uint32_t size = 0; sizes >> size;) optimizers.back().groups.emplace_back(size);
    } else if (const ByteSpan form = pieces[next]; ++next < pieces.size()) {
      const std::string name = line.starts_with(kBuffer)
                                   ? line.substr(kBuffer.size())
                                   : line.substr(0, line.rfind(" of shape ["));
      add({.name = name, .form = {form.begin(), form.end()}}, pieces[next]);
    }
  }
}

/// This is the migration of the folders of release 0.18.
void list_first_format(const fs::path& folder, RunOutline& outline, TensorReaders& readers) {
  const auto file = std::make_shared<const Mapping>(folder / runs::kFirstIndexName);
  ByteReader in(file->bytes());
  if (in.u32("magic") != 0x4b435747 || in.u8("version") != 1)  // "GWCK"
    fail(ErrorKind::corrupt, "it does not come from save_checkpoint");
  outline.is_first_format = true;
  outline.generation = in.varint("generation");
  runs::ObjectIndex& object = outline.index.objects.emplace_back();
  object.state_hashes.resize(in.count("ranks", in.left() / sizeof(std::uint64_t)));
  for (std::uint64_t& hash : object.state_hashes) hash = in.u64("state's hash");
  const std::uint64_t seed = hash64(file->bytes().first(in.offset()));
  if (const std::uint64_t checksum = in.u64("checksum"); checksum != hash64(in.rest(), seed))
    fail(ErrorKind::corrupt, "it does not match its checksum");
  release_pages(file->bytes());

  object.spec = "lossless";
  if (const fs::path path = outline.state_path(folder, 0, 0); fs::exists(path)) {
    const auto state = runs::HeldFiles().map_state(path, object.state_hashes.at(0));
    const training::host::SavedAverager saved =
        training::host::SavedAverager::parse(state->bytes());
    object.steps = saved.steps.value_or(0);
    if (saved.state.empty()) object.state_hashes.clear();
    if (!saved.state.empty()) object.spec = lossy::parse_state(saved.state).spec;
  }
  const auto add = [&](StoredTensor tensor, ByteSpan values) {
    tensor.bytes = values.size();
    if (tensor.form.empty()) tensor.form = Form::of(DType::u8, std::array{tensor.bytes});
    outline.tensors.push_back(std::move(tensor));
    readers.emplace_back([=](std::span<std::uint8_t> out) {
      std::ranges::copy(values, out.begin());
      release_pages(file->bytes());
    });
  };
  add({.name = kModelBytesName, .form = {}}, in.rest());
  list_pieces(in.rest(), outline.index, add);
}

}  // namespace

fs::path RunOutline::state_path(const fs::path& folder, std::size_t object,
                                std::size_t rank) const {
  if (is_first_format) return folder / formatted("state-{}-{}.gwav", generation, rank);
  return runs::Generation{.folder = folder, .number = generation}.state(object, rank);
}

Bytes RunOutline::bytes() const {
  Bytes all{static_cast<std::uint8_t>(is_first_format)};
  ByteWriter out(all);
  out.varint(generation);
  write_sized(index.bytes(), out);
  for (const StoredTensor& tensor : tensors) {
    out.u8(static_cast<std::uint8_t>(tensor.is_of_model));
    write_sized(bytes_of(tensor.name), out);
    write_sized(tensor.form, out);
    out.varint(tensor.bytes);
  }
  return all;
}

RunOutline RunOutline::parse(ByteSpan bytes) {
  ByteReader in(bytes);
  RunOutline outline;
  outline.is_first_format = in.u8("format") != 0;
  outline.generation = in.varint("generation");
  outline.index = runs::Index::parse(read_sized<Bytes>(in));
  while (in.left() > 0) {
    outline.tensors.push_back({
        .is_of_model = in.u8("archive") != 0,
        .name = read_sized<std::string>(in),
        .form = read_sized<Bytes>(in),
        .bytes = in.varint("bytes"),
    });
  }
  return outline;
}

std::optional<StoredRun> open_run(const fs::path& folder, std::string& warning) {
  fs::path existing = folder;
  while (existing.has_relative_path() && !fs::exists(fs::symlink_status(existing)))
    existing = existing.parent_path();
  if (!existing.empty() && !fs::is_directory(existing)) {
    fail(ErrorKind::io, "{} is {}; pass the folder that save_checkpoint was given",
         existing.string(), fs::exists(existing) ? "a file" : "a link that leads nowhere");
  }
  // Each save deletes the files of the one before, so a path that once was a file may be missing.
  if (runs::is_own_file(folder) && !fs::exists(folder) &&
      runs::find_checkpoint(fs::absolute(folder).parent_path()).checkpoint) {
    fail(ErrorKind::io, "{} is missing, but its folder has a checkpoint; pass that folder",
         folder.string());
  }
  runs::Search found = runs::find_checkpoint(folder);
  warning = found.warning;
  if (found.checkpoint) return open_run(std::move(*found.checkpoint));
  const fs::path path = folder / runs::kFirstIndexName;
  if (!fs::exists(fs::symlink_status(path))) return std::nullopt;
  StoredRun run;
  runs::naming_file(path, [&] { list_first_format(folder, run.outline, run.readers); });
  return run;
}

StoredRun open_run(runs::Checkpoint checkpoint) {
  StoredRun run{.outline = {}, .readers = {}, .held = std::move(checkpoint.held)};
  run.outline.generation = checkpoint.files.number;
  run.outline.index = std::move(checkpoint.index);
  for (const runs::Archive* own : {&checkpoint.model, &checkpoint.training})
    runs::naming_file(
        own->path, [&] { list_archive(*own, own == &checkpoint.model, run.outline, run.readers); });
  return run;
}

}  // namespace gradwire::mpi
