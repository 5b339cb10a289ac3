// What every lossless pipeline promises about memory, slices, threads and progress.

#include "frame/tensor_body.h"
#include "support/allocations_testing.h"
#include "support/tensor_testing.h"
#ifndef __x86_64__
#endif

namespace gradwire::testing {
namespace {

using frame::Pipeline;

struct PipelineExample {
  const char* name;
  Pipeline pipeline;
  DType dtype;
  Shape shape;  ///< The tensor has about 9 MiB, which is more than the working memory.
  Content content;
  int level = 2;
  std::size_t copied_share = 0;  ///< So many of every 16 rows repeat the row before them.
};

/// The switch has no default, so a new pipeline does not compile until it has an example.
std::vector<PipelineExample> examples_of(Pipeline pipeline) {
  const auto example = [&](const char* name, DType dtype, Shape shape, Content content,
                           int level = 2, std::size_t copied_share = 0) {
    return PipelineExample{
        .name = name,
        .pipeline = pipeline,
        .dtype = dtype,
        .shape = std::move(shape),
        .content = content,
        .level = level,
        .copied_share = copied_share,
    };
  };
  switch (pipeline) {
    case Pipeline::planes:
      return {
          example("planes", DType::i32, {2304, 1024}, Content::normal, 1),
          example("stored", DType::f32, {2304, 1024}, Content::random_bits),
      };
    case Pipeline::scaled:
      return {example("scaled", DType::f32, {2304, 1024}, Content::normal)};
    case Pipeline::kernels:
      return {example("kernels", DType::f32, {1024, 256, 3, 3}, Content::alike_kernels, 3)};
    case Pipeline::cascade:
      return {example("cascade", DType::f32, {2304, 1024}, Content::normal, 0)};
    case Pipeline::repeats:
      return {
          example("some_repeats", DType::f32, {2304, 1024}, Content::normal, 2, 6),
          example("many_repeats", DType::f32, {2304, 1024}, Content::normal, 2, 15),
      };
    case Pipeline::hybrid_huffman:
      return {example("hybrid_huffman", DType::f32, {2304 * 1024}, Content::smooth)};
    case Pipeline::low_rank:   // It is reserved.
    case Pipeline::reference:  // These three have calls and promises of their own.
    case Pipeline::grid:
    case Pipeline::lossy:
      break;
  }
  return {};
}

std::vector<PipelineExample> pipeline_examples() {
  std::vector<PipelineExample> all;
  for (unsigned id = 0; id < 256; ++id)
    std::ranges::move(examples_of(static_cast<Pipeline>(id)), std::back_inserter(all));
  return all;
}

class EveryPipeline : public ::testing::TestWithParam<PipelineExample> {
 protected:
  static constexpr std::size_t kMiB = std::size_t{1} << 20U;

  template <typename Function>
  static std::size_t allocated_by(const Function& function) {
    const std::size_t before = live_bytes;
    peak_bytes = before;
    function();
    return peak_bytes - before;
  }

  static Owned make_tensor(std::uint64_t rows) {
    const PipelineExample& example = GetParam();
    Shape shape = example.shape;
    shape.front() = rows;
    Owned tensor = TensorMaker(1)(example.dtype, shape, example.content);
    const std::size_t length = tensor.data.size() / rows;
    for (std::size_t row = 1; row < rows; ++row) {
      if (row % 16 >= 16 - example.copied_share)
        std::memcpy(&tensor.data[row * length], &tensor.data[(row - 1) * length], length);
    }
    return tensor;
  }

  /// compress() reserves the tensor's size, but only the bytes that it writes become resident.
  static Bytes check_memory(const Owned& tensor) {
    constexpr std::uint8_t kUntouched = 0xA5;
    Bytes frame(3 * tensor.data.size(), kUntouched);
    const ByteSpan room = frame;
    const std::size_t working = allocated_by(
        [&] { Compressor({.level = GetParam().level}).compress(tensor.view(), frame); });
    EXPECT_LE(working, 4 * kMiB);
    if (frame.data() == room.data()) {
      const ByteSpan rest = room.subspan(frame.size() + kMiB);
      EXPECT_TRUE(rest.front() == kUntouched &&
                  std::memcmp(rest.data(), &rest[1], rest.size() - 1) == 0)
          << "a longer encoding stood here before";
    } else {
      ADD_FAILURE() << "the frame has moved";
    }
    Bytes out(tensor.data.size());
    EXPECT_LE(allocated_by([&] { decompress_into(frame, out); }), 2 * kMiB);
    EXPECT_TRUE(out == tensor.data);
    return frame;
  }

  static void check_slice(const Owned& tensor, ByteSpan frame) {
    const std::size_t width = element_size(tensor.dtype);
    const std::size_t first = element_count(tensor.shape) / 2;
    Bytes row;
    EXPECT_LE(allocated_by([&] { row = decompress_range(frame, first, first + 1000); }), 2 * kMiB);
    EXPECT_TRUE(
        std::ranges::equal(row, ByteSpan(tensor.data).subspan(first * width, 1000 * width)));
  }

  /// A stream hands out the elements in steps of at most 1 MiB.
  static void check_progress(const Owned& tensor, ByteSpan frame) {
    Decompressor decompressor;
    Bytes out;
    for (std::size_t at = 0; at < frame.size(); at += 4096) {
      const std::size_t before = out.size();
      decompressor.feed(frame.subspan(at, std::min<std::size_t>(4096, frame.size() - at)), out);
      ASSERT_LE(out.size() - before, kMiB);
    }
    decompressor.finish();
    EXPECT_TRUE(out == tensor.data);
  }
};

// One test checks all of them, because making and coding the tensor takes most of the time.
TEST_P(EveryPipeline, KeepsThePromisesOfMemorySlicesThreadsAndProgress) {
  const Owned tensor = make_tensor(GetParam().shape.front());
  const Bytes frame = check_memory(tensor);
  const auto header = frame::peek_tensor_header(
      ByteSpan(frame).subspan(frame::read_prelude(frame).header_bytes), 0);
  ASSERT_EQ(header.pipeline, GetParam().pipeline);
  // Chunks are the unit of a slice's time, and of the work that threads share.
  EXPECT_LE(header.chunk_elements * header.element_bytes(), 384U << 10U);
  check_slice(tensor, frame);
  check_progress(tensor, frame);
  EXPECT_TRUE(compress(tensor.view(), {.level = GetParam().level, .threads = 3}) == frame);
  EXPECT_TRUE(decompress(frame, {.threads = 3}).data == tensor.data);
}

TEST_P(EveryPipeline, KeptFramesHoldLittleSpareMemory) {
  const Owned tensor = make_tensor(64);
  const CompressOptions options{.level = GetParam().level};
  const Bytes frame = compress(tensor.view(), options);
  EXPECT_LE(frame.capacity(), 2 * frame.size());
  ArchiveWriter writer(options);
  writer.add("x", tensor.view());
  const Bytes archive = writer.finish();
  EXPECT_LE(archive.capacity(), 2 * archive.size());
}

INSTANTIATE_TEST_SUITE_P(Lossless, EveryPipeline, ::testing::ValuesIn(pipeline_examples()),
                         [](const auto& test) { return test.param.name; });

}  // namespace
}  // namespace gradwire::testing
