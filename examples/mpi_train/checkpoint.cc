// A checkpoint is a gradwire archive, which gives it names and checksums. Any format would do.
#include "checkpoint.h"

#include <array>
#include <fstream>
#include <iterator>
#include <mpi.h>
#include <numeric>

#include "gradwire/frame.h"
#include "network.h"
#include "world.h"

namespace {

template <typename Container>
void add(gradwire::ArchiveWriter& archive, std::string_view name, gradwire::DType dtype,
         const Container& values) {
  const std::array<std::uint64_t, 1> shape{values.size()};
  const std::span data(reinterpret_cast<const std::uint8_t*>(values.data()),
                       std::span(values).size_bytes());
  archive.add(name, {.dtype = dtype, .shape = shape, .data = data});
}

/// Throws unless the stored tensor has the size of `values`.
template <typename Value>
void read_into(const gradwire::ArchiveReader& archive, std::string_view name,
               std::span<Value> values) {
  const std::span data(reinterpret_cast<std::uint8_t*>(values.data()), values.size_bytes());
  archive.tensor_into(archive.find(name), data);
}

/// In a checkpoint without a group, each rank has coded its own gradient.
gradwire::LocalGroup read_group(const gradwire::ArchiveReader& archive) {
  gradwire::LocalGroup group{
      .rank = world_rank(),
      .nodes = std::vector<std::uint32_t>(world_size()),
      .coders = std::vector<std::uint32_t>(parameters().size()),
  };
  std::iota(group.nodes.begin(), group.nodes.end(), 0U);
  for (std::size_t i = 0; i < archive.size(); ++i) {
    const std::string& name = archive.name(i);
    if (name == "nodes") read_into(archive, name, std::span(group.nodes));
    if (name == "coders") read_into(archive, name, std::span(group.coders));
    if (name == "slices") read_into(archive, name, std::span(&group.slices, 1));
  }
  return group;
}

void write_file(const std::filesystem::path& path, std::span<const std::uint8_t> bytes) {
  std::filesystem::create_directories(path.parent_path());
  std::ofstream file(path, std::ios::binary);
  file.write(reinterpret_cast<const char*>(bytes.data()), std::ssize(bytes));
  file.close();
  if (!file) throw std::runtime_error("cannot write " + path.string());
}

void load(const Checkpoint& checkpoint, Progress& progress, Averager& averager) {
  std::ifstream file(checkpoint.path, std::ios::binary);
  if (!file) throw std::runtime_error("the file cannot be opened");
  const std::vector<std::uint8_t> bytes(std::istreambuf_iterator<char>(file), {});
  const gradwire::ArchiveReader archive(bytes);
  const std::vector<std::uint8_t> text = archive.tensor(archive.find("settings")).data;
  if (const std::string saved(text.begin(), text.end()); saved != checkpoint.settings)
    throw std::runtime_error("it is for " + saved + ", not " + checkpoint.settings);
  progress.bytes_sent.resize(archive.header(archive.find("bytes_sent")).shape.at(0));
  read_into(archive, "bytes_sent", std::span(progress.bytes_sent));
  read_into(archive, "weights", std::span(progress.weights));
  read_into(archive, "velocity", std::span(progress.velocity));
  averager.load(read_group(archive), archive.tensor(archive.find("method")).data);
}

}  // namespace

void save(const Checkpoint& checkpoint, const Progress& progress, const Averager& averager) {
  gradwire::ArchiveWriter archive;
  add(archive, "settings", gradwire::DType::u8, checkpoint.settings);
  add(archive, "bytes_sent", gradwire::DType::u64, progress.bytes_sent);
  add(archive, "weights", gradwire::DType::f32, progress.weights);
  add(archive, "velocity", gradwire::DType::f32, progress.velocity);
  add(archive, "method", gradwire::DType::u8, averager.save());
  if (const gradwire::LocalGroup group = averager.group(); !group.nodes.empty()) {
    add(archive, "nodes", gradwire::DType::u32, group.nodes);
    add(archive, "coders", gradwire::DType::u32, group.coders);
    add(archive, "slices", gradwire::DType::u32, std::array{group.slices});
  }

  // No rank replaces its old file until all have written their new ones.
  const std::filesystem::path temporary = checkpoint.path.string() + ".new";
  write_file(temporary, archive.finish());
  MPI_Barrier(MPI_COMM_WORLD);
  std::filesystem::rename(temporary, checkpoint.path);
  MPI_Barrier(MPI_COMM_WORLD);
}

void resume(const Checkpoint& checkpoint, Progress& progress, Averager& averager) {
  try {
    if (std::filesystem::exists(checkpoint.path)) load(checkpoint, progress, averager);
    std::uint64_t latest = progress.bytes_sent.size();
    MPI_Allreduce(MPI_IN_PLACE, &latest, 1, MPI_UINT64_T, MPI_MAX, MPI_COMM_WORLD);
    if (progress.bytes_sent.size() != latest)
      throw std::runtime_error("it is missing, or older than another rank's");
  } catch (const std::exception& error) {
    throw std::runtime_error("cannot resume from " + checkpoint.path.string() + ": " +
                             error.what());
  }
  MPI_Barrier(MPI_COMM_WORLD);  // No rank goes on unless all have resumed.
}
