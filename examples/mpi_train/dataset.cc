#include "dataset.h"

#include <algorithm>
#include <fstream>
#include <iterator>
#include <memory>
#include <stdexcept>

#ifndef WITHOUT_ZLIB
#include <zlib.h>
#endif

namespace {

std::vector<std::uint8_t> read_gzip(const std::filesystem::path& path) {
#ifdef WITHOUT_ZLIB
  throw std::runtime_error("this build has no zlib; unpack " + path.string() + " with gunzip");
#else
  const std::unique_ptr<gzFile_s, int (*)(gzFile)> file(gzopen(path.c_str(), "rb"), gzclose);
  if (!file) throw std::runtime_error("cannot open " + path.string());
  std::vector<std::uint8_t> bytes;
  std::array<std::uint8_t, 65536> block{};
  for (int count = 0; (count = gzread(file.get(), block.data(), sizeof block)) > 0;)
    bytes.insert(bytes.end(), block.begin(), block.begin() + count);
  int status = Z_OK;
  const char* const message = gzerror(file.get(), &status);
  if (status != Z_OK) throw std::runtime_error(message);
  return bytes;
#endif
}

/// Reads `path`, or else the same file with the suffix .gz.
std::vector<std::uint8_t> read_data(const std::filesystem::path& path) {
  if (std::ifstream file(path, std::ios::binary); file && std::filesystem::is_regular_file(path))
    return {std::istreambuf_iterator<char>(file), {}};
  const std::string packed = path.string() + ".gz";
  if (std::filesystem::exists(packed)) return read_gzip(packed);
  throw std::runtime_error("cannot open " + packed +
                           "; install Debian's dataset-fashion-mnist, or pass --data");
}

}  // namespace

std::vector<Sample> read_samples(const std::filesystem::path& folder, const std::string& split) {
  constexpr std::size_t kImageHeaderBytes = 16;
  constexpr std::size_t kLabelHeaderBytes = 8;
  const auto images = read_data(folder / (split + "-images-idx3-ubyte"));
  const auto labels = read_data(folder / (split + "-labels-idx1-ubyte"));
  const std::size_t count = labels.size() - std::min(labels.size(), kLabelHeaderBytes);
  if (count == 0 || images.size() != kImageHeaderBytes + count * kPixels)
    throw std::runtime_error(folder.string() + ": expected one 28 x 28 image per label");

  std::vector<Sample> samples(count);
  for (std::size_t i = 0; i < count; ++i) {
    std::copy_n(&images[kImageHeaderBytes + i * kPixels], kPixels, samples[i].pixels.begin());
    samples[i].label = labels[kLabelHeaderBytes + i];
    if (samples[i].label >= kClasses)
      throw std::runtime_error(folder.string() + ": expected labels from 0 to 9");
  }
  return samples;
}
