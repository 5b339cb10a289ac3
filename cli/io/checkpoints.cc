#include "io/checkpoints.h"

#include "io/errors.h"

namespace gradwire::cli {
namespace {

/// A save may have replaced the files since they were listed.
runs::Checkpoint reopen(const InputFile& file) {
  runs::Search found = runs::find_archives(std::filesystem::path(file.path).parent_path());
  if (!found.checkpoint) throw InputChanged(file.path);
  return std::move(*found.checkpoint);
}

}  // namespace

bool shows_checkpoint(const std::filesystem::path& file) {
  return !file.native().ends_with(".model.gw") && file.filename() != runs::kFirstIndexName &&
         runs::is_own_file(file);
}

std::optional<std::filesystem::path> find_trained_model(const std::string& folder) {
  const runs::Search found = runs::find_archives(folder);
  if (!found.warning.empty()) terminal().warn(folder, found.warning);
  return found.checkpoint ? std::optional(found.checkpoint->model.path) : std::nullopt;
}

InputBytes open_input(const InputFile& file) {
  if (!file.is_checkpoint) return InputBytes(file.path);
  runs::Checkpoint own = reopen(file);
  return InputBytes(own.model.path, own.held.hold(own.model.path));
}

int for_each_archive(const InputSet& inputs,
                     const std::function<void(const InputFile&, const InputBytes&)>& work,
                     const std::function<void(runs::Checkpoint&)>& inspect) {
  return for_each_file(inputs, [&](InputFile file) {
    if (!file.is_checkpoint) {
      work(file, InputBytes(file.path));
      return;
    }
    runs::Checkpoint own = reopen(file);
    if (inspect) inspect(own);
    file.path = own.model.path;
    work(file, InputBytes(file.path, own.held.hold(file.path)));
    file.path = own.training.path;
    runs::naming_file(file.path,
                      [&] { work(file, InputBytes(file.path, own.held.hold(file.path))); });
  });
}

}  // namespace gradwire::cli
