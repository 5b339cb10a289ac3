// The golden frames decode to what they were made of, and encoders write the same bytes on every
// CPU. Only numbers known beforehand can tell the latter: hashes of all that is written here. When
// bytes change on purpose, the failing test says the new ones.
#include <filesystem>
#include <fstream>
#include <map>

#include "base/formatted.h"
#include "gradwire/delta.h"
#include "gradwire/hash.h"
#include "gradwire/methods.h"
#include "support/lossy_testing.h"
#include "support/method_specs.h"
#include "support/tensor_testing.h"

namespace gradwire::testing {
namespace {

constexpr std::string_view kExactFrames = "1fb228577ab39ff7";
constexpr std::string_view kLevel0Frames = "e1226d166bbe4d97";
constexpr std::string_view kHybridHuffmanFrames = "42f4f120ac74cc07";
constexpr std::string_view kLossyFrames = "3cd94fc71d4634e6";
constexpr std::string_view kLossyMeans = "2ceaddd53a514e8c";

const std::filesystem::path kFolder = std::filesystem::path(GRADWIRE_TESTS_DIR) / "golden";

std::string hash_of(std::span<const std::uint8_t> bytes) {
  return formatted("{:016x}", xxh3_64(bytes));
}

Bytes read_golden(const std::string& name) {
  std::ifstream in(kFolder / name, std::ios::binary);
  const std::string text{std::istreambuf_iterator<char>(in), {}};
  return {text.begin(), text.end()};
}

/// The text behind `"key": "` in a line of the manifest; none where it lacks the key.
std::string field(const std::string& line, const std::string& key) {
  const std::string start = "\"" + key + "\": \"";
  const std::size_t at = line.find(start);
  if (at == std::string::npos) return "";
  const std::size_t begin = at + start.size();
  return line.substr(begin, line.find('"', begin) - begin);
}

std::vector<Tensor> restore(const Bytes& frame, const std::string& reference) {
  if (!reference.empty()) return {decompress_delta(frame, decompress(read_golden(reference)).data)};
  if (!is_archive(frame)) return {decompress(frame)};
  std::vector<Tensor> tensors;
  const ArchiveReader reader(frame);
  for (std::size_t k = 0; k < reader.size(); ++k) tensors.push_back(reader.tensor(k));
  return tensors;
}

/// What each golden frame holds, by the frame's name.
std::map<std::string, std::vector<Tensor>> restore_all() {
  std::map<std::string, std::vector<Tensor>> all;
  std::ifstream manifest(kFolder / "manifest.json");
  for (std::string line; std::getline(manifest, line);) {
    const std::string expected = field(line, "decoded_xxh3");
    if (expected.empty()) continue;
    const std::string name = line.substr(3, line.find("\":") - 3);
    std::vector<Tensor>& tensors = all[name];
    tensors = restore(read_golden(name), field(line, "reference"));
    Bytes joined;
    for (const Tensor& tensor : tensors)
      joined.insert(joined.end(), tensor.data.begin(), tensor.data.end());
    EXPECT_EQ(hash_of(joined), expected) << name;
  }
  return all;
}

/// The inputs of the pinned hashes. List a new golden file here to keep the hashes unchanged.
std::map<std::string, std::vector<Tensor>> pinned_inputs() {
  auto all = restore_all();
  for (const char* name : {"archive-none-aliases.gw", "archive-none-opaque-dtypes.gw"})
    all.erase(name);
  std::erase_if(all, [](const auto& entry) {
    return entry.first.starts_with("factor-") || entry.first.starts_with("repeats-") ||
           entry.first.substr(1).starts_with("huff-");
  });
  return all;
}

TEST(Golden, FramesDecodeToWhatTheyWereMadeOf) { EXPECT_GT(restore_all().size(), 300u); }

TEST(Golden, ExactFramesHaveTheSameBytesOnEveryCpu) {
  Bytes written;
  for (const auto& [name, tensors] : pinned_inputs()) {
    if (name.starts_with("level0-")) continue;  // the hash pins the bytes of release 0.1.0
    for (const Tensor& tensor : tensors) {
      for (const int level : {1, 2, 3}) {
        for (const Coder coder : {Coder::huffman, Coder::ans}) {
          const Bytes frame = compress({tensor.dtype, tensor.shape, tensor.data},
                                       {.level = level, .coder = coder, .checksum = false});
          written.insert(written.end(), frame.begin(), frame.end());
        }
      }
    }
  }
  EXPECT_EQ(hash_of(written), kExactFrames);
}

TEST(Golden, Level0FramesHaveTheSameBytesOnEveryCpu) {
  Bytes written;
  for (const auto& [name, tensors] : pinned_inputs()) {
    for (const Tensor& tensor : tensors) {
      const Bytes frame = compress({tensor.dtype, tensor.shape, tensor.data}, {.level = 0});
      written.insert(written.end(), frame.begin(), frame.end());
    }
  }
  EXPECT_EQ(hash_of(written), kLevel0Frames);
}

TEST(Golden, HybridHuffmanFramesHaveTheSameBytesOnEveryCpu) {
  Bytes written;
  for (const auto& [name, tensors] : pinned_inputs()) {
    for (const Tensor& tensor : tensors) {
      for (const Coder coder : {Coder::dhuff, Coder::hhuff}) {
        const Bytes frame = compress({tensor.dtype, tensor.shape, tensor.data}, {.coder = coder});
        written.insert(written.end(), frame.begin(), frame.end());
      }
    }
  }
  EXPECT_EQ(hash_of(written), kHybridHuffmanFrames);
}

/// Hash of the hashes that `bytes_of` gives of all lossy methods, which it may refuse.
template <typename BytesOf>
void expect_methods(std::string_view expected, const BytesOf& bytes_of) {
  std::string hashes;
  constexpr std::size_t kReleased = 26;  // methods that are registered later are not in the hashes
  for (const Method& method : methods().first(kReleased)) {
    if (!is_lossy_method(method.name)) continue;
    try {
      hashes += formatted("{} {}\n", method.name,
                          hash_of(bytes_of(std::string(testing::spec_of(method)))));
    } catch (const Error&) {
    }
  }
  EXPECT_EQ(hash_of({reinterpret_cast<const std::uint8_t*>(hashes.data()), hashes.size()}),
            expected)
      << hashes;
}

TEST(Golden, LossyFramesHaveTheSameBytesOnEveryCpu) {
  const Floats values = gradient(61 * 67, 1);
  const Shape shape{61, 67};
  const TensorView tensor{
      DType::f32, shape, {reinterpret_cast<const std::uint8_t*>(values.data()), 4 * values.size()}};
  expect_methods(kLossyFrames, [&](const std::string& method) {
    return compress_lossy(tensor, method, "weight");
  });
}

TEST(Golden, LossyMeansAreTheSameOnEveryCpu) {
  expect_methods(kLossyMeans, [](const std::string& method) {
    World world(method, 2);
    for (unsigned rank = 0; rank < 2; ++rank) {
      Bytes saved = LossyState(method, rank, 2).save();
      // Release 0.1.0 wrote no checksum, and no zero for the empty training state.
      saved.resize(saved.size() - 9);
      saved[4] = 2;  // the version that has the defaults of 0.1.0
      world.states[rank]->load(saved);
    }
    for (std::uint64_t step = 0; step < 3; ++step) world.step(100 * step);
    const auto* const mean = reinterpret_cast<const std::uint8_t*>(world.data[0].data());
    return Bytes(mean, mean + 4 * world.n);
  });
}

}  // namespace
}  // namespace gradwire::testing
