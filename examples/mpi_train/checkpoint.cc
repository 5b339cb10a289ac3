// A checkpoint is a gradwire archive, which gives it names and checksums. Any format would do.
#include "checkpoint.h"

#include <fstream>
#include <iterator>
#include <mpi.h>

#include "archive.h"
#include "old_checkpoint.h"

namespace {

void write_file(const std::filesystem::path& path, std::span<const std::uint8_t> bytes) {
  std::filesystem::create_directories(path.parent_path());
  std::ofstream file(path, std::ios::binary);
  file.write(reinterpret_cast<const char*>(bytes.data()), std::ssize(bytes));
  file.close();
  if (!file) throw std::runtime_error("cannot write " + path.string());
}

std::vector<std::uint8_t> read_file(const std::filesystem::path& path) {
  std::ifstream file(path, std::ios::binary);
  if (!file) throw std::runtime_error("the file cannot be opened");
  return {std::istreambuf_iterator<char>(file), {}};
}

/// Reads the progress, and returns what the averager needs.
SavedState load(const Checkpoint& checkpoint, Progress& progress) {
  const std::vector<std::uint8_t> bytes = read_file(checkpoint.path);
  const gradwire::ArchiveReader archive(bytes);
  const std::vector<std::uint8_t> text = archive.tensor(archive.find("settings")).data;
  if (const std::string saved(text.begin(), text.end()); saved != checkpoint.settings)
    throw std::runtime_error("it is for " + saved + ", not " + checkpoint.settings);
  progress.bytes_sent.resize(archive.header(archive.find("bytes_sent")).shape.at(0));
  read_into(archive, "bytes_sent", std::span(progress.bytes_sent));
  read_into(archive, "weights", std::span(progress.weights));
  read_into(archive, "velocity", std::span(progress.velocity));
  if (!has_entry(archive, "averager")) return convert_old_checkpoint(archive, checkpoint, progress);
  return {.bytes = archive.tensor(archive.find("averager")).data, .group = {}};
}

}  // namespace

void save(const Checkpoint& checkpoint, const Progress& progress,
          const gradwire::mpi::GradientAverager* averager) {
  gradwire::ArchiveWriter archive;
  add(archive, "settings", gradwire::DType::u8, checkpoint.settings);
  add(archive, "bytes_sent", gradwire::DType::u64, progress.bytes_sent);
  add(archive, "weights", gradwire::DType::f32, progress.weights);
  add(archive, "velocity", gradwire::DType::f32, progress.velocity);
  std::vector<std::uint8_t> state;
  if (averager != nullptr) state = averager->save();
  add(archive, "averager", gradwire::DType::u8, state);

  // No rank replaces its old file until all have written their new ones.
  const std::filesystem::path temporary = checkpoint.path.string() + ".new";
  write_file(temporary, archive.finish());
  MPI_Barrier(MPI_COMM_WORLD);
  std::filesystem::rename(temporary, checkpoint.path);
  MPI_Barrier(MPI_COMM_WORLD);
}

void resume(const Checkpoint& checkpoint, Progress& progress,
            gradwire::mpi::GradientAverager* averager) {
  try {
    SavedState state;
    if (std::filesystem::exists(checkpoint.path)) state = load(checkpoint, progress);
    std::uint64_t latest = progress.bytes_sent.size();
    MPI_Allreduce(MPI_IN_PLACE, &latest, 1, MPI_UINT64_T, MPI_MAX, MPI_COMM_WORLD);
    if (progress.bytes_sent.size() != latest)
      throw std::runtime_error("it is missing, or older than another rank's");
    if (averager != nullptr && !state.bytes.empty()) averager->load(state.bytes, state.group);
  } catch (const std::exception& error) {
    throw std::runtime_error("cannot resume from " + checkpoint.path.string() + ": " +
                             error.what());
  }
  MPI_Barrier(MPI_COMM_WORLD);  // No rank goes on unless all have resumed.
}
