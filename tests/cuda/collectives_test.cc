// gradwire::cuda under NCCL. Each rank is a process that runs all cases; scripts/cuda_program.sh
// builds and starts them.
#include <cuda_runtime.h>
#include <filesystem>
#include <fstream>

#include <gtest/gtest.h>

#include "base/environment.h"
#include "base/number.h"
#include "gradwire/cuda.h"

namespace gradwire::cuda {
namespace {

int number_in(const char* variable) { return std::stoi(environment_variable(variable)); }

class OnGpu {
 public:
  explicit OnGpu(const Bytes& bytes) : size_(bytes.size()) {
    EXPECT_EQ(cudaMalloc(&data_, size_), cudaSuccess);
    cudaMemcpy(data_, bytes.data(), size_, cudaMemcpyDefault);
    cudaDeviceSynchronize();
  }
  OnGpu(const OnGpu&) = delete;
  OnGpu& operator=(const OnGpu&) = delete;
  OnGpu(OnGpu&&) = delete;
  OnGpu& operator=(OnGpu&&) = delete;
  ~OnGpu() { cudaFree(data_); }

  std::uint8_t* data() const { return data_; }
  Bytes read() const {
    Bytes bytes(size_);
    cudaDeviceSynchronize();
    cudaMemcpy(bytes.data(), data_, size_, cudaMemcpyDefault);
    return bytes;
  }

 private:
  std::uint8_t* data_ = nullptr;
  std::size_t size_;
};

template <class Function>
Bytes values_from(DType dtype, std::size_t count, const Function& value_at) {
  Bytes bytes(count * element_size(dtype));
  with_number(dtype, [&]<class Type>(Type) {
    for (std::size_t i = 0; i < count; ++i) Type::store(&bytes[i * Type::kBytes], value_at(i));
  });
  return bytes;
}

class CudaCalls : public testing::Test {
 protected:
  static constexpr std::size_t kCount = 140'001;

  void SetUp() override {
    ASSERT_EQ(cudaSetDevice(number_in("LOCAL_RANK")), cudaSuccess);
    cudaStreamCreateWithFlags(&stream_, cudaStreamNonBlocking);
    connect();
  }

  void TearDown() override {
    cudaDeviceSynchronize();
    release(comm_);
    ncclCommDestroy(comm_);
  }

  void connect() {
    static int connections = 0;
    const std::string path = environment_variable("ID_FILE") + std::to_string(++connections);
    ncclUniqueId id{};
    if (rank_ == 0) {
      ncclGetUniqueId(&id);
      std::ofstream(path + ".part").write(id.internal, sizeof id);
      std::filesystem::rename(path + ".part", path);
    }
    while (!std::ifstream(path).read(id.internal, sizeof id))
      std::this_thread::sleep_for(std::chrono::milliseconds(5));
    ASSERT_EQ(ncclCommInitRank(&comm_, world_, id, rank_), ncclSuccess);
  }

  /// Small multiples of a power of two, so that every order and dtype gives exact sums.
  static float value(int rank, std::size_t i) {
    return std::ldexp(static_cast<float>((i * 7 + i / 13 + rank * 5) % 23) - 11,
                      -static_cast<int>(i % 3));
  }
  float sum(std::size_t i) const {
    float total = 0;
    for (int rank = 0; rank < world_; ++rank) total += value(rank, i);
    return total;
  }
  Bytes own(DType dtype, std::size_t count, float factor = 1) const {
    return values_from(dtype, count,
                       [&](std::size_t i) { return factor * value(rank_, i) + 0.0F; });
  }
  Bytes sums(DType dtype, std::size_t count, std::size_t first = 0) const {
    return values_from(dtype, count, [&](std::size_t i) { return sum(first + i); });
  }

  // NOLINTBEGIN(cppcoreguidelines-non-private-member-variables-in-classes)
  int rank_ = number_in("RANK");
  int world_ = number_in("WORLD_SIZE");
  ncclComm_t comm_ = nullptr;
  cudaStream_t stream_ = nullptr;
  // NOLINTEND(cppcoreguidelines-non-private-member-variables-in-classes)
};

TEST_F(CudaCalls, SumAndGatherInPlaceAndOutOfPlace) {
  const std::size_t shard = kCount / world_ | 1U;
  for (const auto& [dtype, type] :
       {std::pair(DType::f32, ncclFloat), {DType::bf16, ncclBfloat16}, {DType::f16, ncclHalf}}) {
    const std::size_t bytes = shard * element_size(dtype);
    const OnGpu input(own(dtype, shard * world_));
    const OnGpu whole(Bytes(bytes * world_));
    const OnGpu part{Bytes(bytes)};
    all_reduce(input.data(), whole.data(), shard * world_ - 1, type, ncclSum, comm_, stream_);
    Bytes expected = sums(dtype, shard * world_ - 1);
    expected.resize(bytes * world_);
    EXPECT_TRUE(whole.read() == expected);
    reduce_scatter(input.data(), part.data(), shard, type, ncclSum, comm_, stream_);
    EXPECT_TRUE(part.read() == sums(dtype, shard, shard * rank_));
    all_gather(part.data(), whole.data(), shard, type, comm_, stream_);
    EXPECT_TRUE(whole.read() == sums(dtype, shard * world_));
    EXPECT_TRUE(input.read() == own(dtype, shard * world_));

    std::uint8_t* const own_shard = input.data() + rank_ * bytes;
    reduce_scatter(input.data(), own_shard, shard, type, ncclSum, comm_, stream_);
    all_gather(own_shard, input.data(), shard, type, comm_, stream_);
    EXPECT_TRUE(input.read() == sums(dtype, shard * world_));
  }
  const Stats totals = stats(comm_);
  EXPECT_EQ(totals.why_plain, "");
  EXPECT_EQ(std::pair(totals.coded_calls, totals.plain_calls), std::pair(15UL, 0UL));
  EXPECT_LT(totals.sent_bytes, totals.original_bytes * 8 / 10);
}

TEST_F(CudaCalls, AnOverlapRepeatsOnlyTheCallThatHasGrown) {
  for (const float factor : {0.0F, 0.0F, 1.0F, 1.0F}) {
    const OnGpu steady(own(DType::f32, kCount));
    const OnGpu growing(own(DType::f32, kCount, factor));
    Overlap overlap(comm_);
    for (const OnGpu* const buffer : {&steady, &growing})
      all_reduce(buffer->data(), buffer->data(), kCount, ncclFloat, ncclSum, comm_, stream_);
    overlap.finish();
    EXPECT_TRUE(steady.read() == sums(DType::f32, kCount));
    EXPECT_TRUE(growing.read() == (factor == 0 ? Bytes(4 * kCount) : sums(DType::f32, kCount)));
  }
  EXPECT_EQ(stats(comm_).repeats, 1U);
}

TEST_F(CudaCalls, AMeanInF16DoesNotOverflowWhereTheSumWould) {
  const OnGpu buffer(values_from(DType::f16, kCount, [](std::size_t) { return 49152.0F; }));
  all_reduce(buffer.data(), buffer.data(), kCount, ncclHalf, ncclAvg, comm_, stream_);
  const Bytes means = buffer.read();
  for (const std::size_t at : {std::size_t{0}, means.size() - 2})
    EXPECT_NEAR(F16::load(&means[at]), 49152, 32 * world_);  // Each term is rounded to 32.
}

TEST_F(CudaCalls, SmallCountsAndOtherTypesAndOperatorsGoToNccl) {
  const OnGpu small(own(DType::f32, 100));
  const OnGpu doubles(own(DType::f64, kCount));
  const OnGpu largest(
      values_from(DType::f32, kCount, [&](std::size_t) { return static_cast<float>(rank_); }));
  all_reduce(small.data(), small.data(), 100, ncclFloat, ncclSum, comm_, stream_);
  all_reduce(doubles.data(), doubles.data(), kCount, ncclDouble, ncclSum, comm_, stream_);
  all_reduce(largest.data(), largest.data(), kCount, ncclFloat, ncclMax, comm_, stream_);
  EXPECT_TRUE(small.read() == sums(DType::f32, 100));
  EXPECT_TRUE(doubles.read() == sums(DType::f64, kCount));
  EXPECT_EQ(F32::load(largest.read().data()), static_cast<float>(world_ - 1));
  EXPECT_EQ(stats(comm_).plain_calls, 3U);
}

TEST_F(CudaCalls, ANewCommunicatorNeverInheritsTheStateOfAnUnreleasedOne) {
  for (int round = 0; round < 3; ++round) {
    const OnGpu buffer(own(DType::f32, kCount));
    all_reduce(buffer.data(), buffer.data(), kCount, ncclFloat, ncclSum, comm_, stream_);
    EXPECT_TRUE(buffer.read() == sums(DType::f32, kCount));
    EXPECT_EQ(stats(comm_).coded_calls, 1U);
    ncclCommDestroy(comm_);
    connect();
  }
}

TEST_F(CudaCalls, ACallInsideAGroupIsAnError) {
  const OnGpu buffer(own(DType::f32, kCount));
  for (int round = 0; round < 2; ++round) {  // Before the set-up, and after it.
    ncclGroupStart();
    EXPECT_THROW(
        all_reduce(buffer.data(), buffer.data(), kCount, ncclFloat, ncclSum, comm_, stream_),
        Error);
    ncclGroupEnd();
    cudaDeviceSynchronize();
    all_reduce(buffer.data(), buffer.data(), kCount, ncclFloat, ncclSum, comm_, stream_);
  }
}

TEST_F(CudaCalls, AMessageComesBackAndBadArgumentsAreNamed) {
  const Bytes values = own(DType::bf16, kCount);
  const OnGpu input(values);
  const OnGpu output{Bytes(values.size())};
  const OnGpu message(Bytes(max_message_bytes(DType::bf16, kCount)));
  const std::size_t size = encode(input.data(), kCount, DType::bf16, message.data(), stream_);
  EXPECT_LT(size, values.size() * 8 / 10);
  decode(message.data(), size, output.data(), kCount, DType::bf16, stream_);
  EXPECT_TRUE(output.read() == values);

  EXPECT_EQ(encode(nullptr, 0, DType::bf16, nullptr, stream_), 0U);
  EXPECT_THROW(decode(message.data(), size - 8, output.data(), kCount, DType::bf16, stream_),
               Error);
  EXPECT_THROW(encode(values.data(), kCount, DType::bf16, message.data(), stream_), Error);
  EXPECT_THROW(encode(input.data(), kCount, DType::bf16, message.data() + 4, stream_), Error);
  EXPECT_THROW(encode(input.data(), 9, DType::f64, message.data(), stream_), Error);
  EXPECT_THROW(max_message_bytes(DType::f32, std::size_t{1} << 32U), Error);
}

}  // namespace
}  // namespace gradwire::cuda
