// Fashion-MNIST: grayscale images of ten kinds of clothing (Xiao, Rasul and Vollgraf 2017).
#pragma once

#include <array>
#include <cstdint>
#include <filesystem>
#include <memory>
#include <random>
#include <stdexcept>
#include <string>
#include <vector>
#include <zlib.h>

#include <torch/torch.h>

struct Batch {
  torch::Tensor images;  ///< They are normalized floats of the shape (N, 1, 32, 32).
  torch::Tensor labels;
};

class FashionMnist {
 public:
  /// `split` is "train" or "t10k". The files may be gzipped.
  FashionMnist(const std::filesystem::path& folder, const std::string& split)
      : images_(read(folder / (split + "-images-idx3-ubyte"), /*header_bytes=*/16)),
        labels_(read(folder / (split + "-labels-idx1-ubyte"), /*header_bytes=*/8)) {
    if (size() == 0 || images_.numel() != size() * 28 * 28 || labels_.max().item<int>() > 9)
      throw std::runtime_error(folder.string() + ": expected 28 x 28 images with labels 0 to 9");
    images_ = images_.view({size(), 1, 28, 28});
  }

  std::int64_t size() const { return labels_.numel(); }

  Batch at(const torch::Tensor& indices) const {
    const torch::Tensor padded = torch::pad(images_.index_select(0, indices), {2, 2, 2, 2});
    return {
        .images = (padded.to(torch::kFloat) - 73) / 90,  // These are the mean and the deviation.
        .labels = labels_.index_select(0, indices).to(torch::kLong),
    };
  }

  /// A batch depends only on the seed, so a resumed run draws the same ones.
  Batch draw(std::int64_t count, std::uint64_t seed) const {
    std::mt19937_64 random(seed);
    std::vector<std::int64_t> indices(count);
    for (std::int64_t& index : indices) index = static_cast<std::int64_t>(random() % size());
    return at(torch::tensor(indices));
  }

 private:
  static torch::Tensor read(std::string path, std::int64_t header_bytes) {
    if (!std::filesystem::exists(path)) path += ".gz";
    const std::unique_ptr<gzFile_s, int (*)(gzFile)> file(gzopen(path.c_str(), "rb"), gzclose);
    if (!file) {
      throw std::runtime_error("cannot open " + path +
                               "; install Debian's dataset-fashion-mnist, or pass --data");
    }
    std::vector<std::uint8_t> bytes;
    std::array<std::uint8_t, 65536> block{};
    for (int count = 0; (count = gzread(file.get(), block.data(), sizeof block)) > 0;)
      bytes.insert(bytes.end(), block.begin(), block.begin() + count);
    int status = Z_OK;
    const char* const message = gzerror(file.get(), &status);
    if (status != Z_OK) throw std::runtime_error(message);
    const torch::Tensor all = torch::from_blob(bytes.data(), std::ssize(bytes), torch::kByte);
    return all.slice(0, header_bytes).clone();
  }

  torch::Tensor images_, labels_;
};
