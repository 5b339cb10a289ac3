// gradwire::cuda under NCCL. Each rank is a process that runs all cases; scripts/cuda_program.sh
// builds and starts them.
#include <cuda_runtime.h>
#include <deque>
#include <filesystem>
#include <fstream>
#include <numeric>

#include <gtest/gtest.h>

#include "base/environment.h"
#include "base/number.h"
#include "gradwire/cuda.h"
#include "support/loopback.h"
#include "training/host/method.h"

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

/// All nodes of a job on the host, which are given their ranks' mean.
class HostNodes {
 public:
  HostNodes(const char* spec, const std::vector<ParameterInfo>& parameters, unsigned nodes) {
    std::vector<std::uint32_t> each(nodes);
    std::iota(each.begin(), each.end(), 0U);
    for (unsigned node = 0; node < nodes; ++node) {
      methods_.emplace_back(spec, parameters).locate(node, each);
      methods_.back().set_optimizer(SgdSettings{.momentum = 0.9}, {});
    }
  }

  std::deque<training::host::TrainingMethod>& methods() { return methods_; }

  Bytes average(std::vector<Bytes> gradients, const std::vector<std::uint8_t>& is_used) {
    std::vector<LossyBucket> buckets;  // They have no LocalGroup, and so need no Multiplexer.
    std::vector<std::unique_ptr<Exchange>> exchanges;
    std::vector<Exchange*> pointers;
    buckets.reserve(methods_.size());
    for (std::size_t node = 0; node < methods_.size(); ++node) {
      Bytes journal;
      EXPECT_FALSE(methods_[node].begin_step(&journal));
      training::host::LossyMeans& lossy = *methods_[node].lossy();
      const auto values = lossy.begin_bucket(0, gradients[node], is_used, {});
      buckets.emplace_back(lossy.state(), 0, DType::f32,
                           tensors_of(methods_[node].layout(), lossy.parameters()));
      pointers.push_back(exchanges.emplace_back(buckets.back().reduce(values, 0)).get());
    }
    exchange::Loopback(pointers, 1).run();
    std::uint32_t findings = 0;
    for (std::size_t node = 0; node < methods_.size(); ++node) {
      methods_[node].lossy()->end_bucket(0, gradients[node], 1);
      findings |= methods_[node].lossy()->findings();
    }
    for (std::size_t node = 0; node < methods_.size(); ++node)
      EXPECT_FALSE(
          methods_[node].commit(findings, {is_used.begin(), is_used.end()}, gradients[node]));
    return gradients[0];
  }

 private:
  std::deque<training::host::TrainingMethod> methods_;
};

std::vector<ParameterInfo> parameters() {
  return {
      {.name = "weight", .shape = {90, 100}},
      {.name = "frozen", .shape = {5}, .is_trained = false},
      {.name = "bias", .shape = {100}},
      {.name = "head", .shape = {30, 100}},
  };
}
constexpr std::size_t kTrained = 12100;

TEST_F(CudaCalls, AnAveragerHasTheHostsMeansThroughSpikesSkipsOverflowsAndResuming) {
  constexpr const char* kSpec = "dgc(exact=true,warmup=3,keep=0.01,min_count=0,dense_vectors=true)";
  const int per_node = world_ / number_in("NODES");
  const int parties = per_node == world_ ? world_ : world_ / per_node;
  HostNodes host(kSpec, parameters(), parties);
  const auto make = [&] {
    GradientAverager made(comm_, stream_, kSpec, parameters());
    made.set_optimizer(SgdSettings{.momentum = 0.9});
    made.set_loss_scale(4);
    return made;
  };
  GradientAverager averager = make();
  for (auto& method : host.methods()) method.set_loss_scale(4);
  for (int step = 0; step < 10; ++step) {
    const float gain = step == 4 ? 32 : 1;
    const bool uses_head = step != 2;
    const auto gradient = [&](int first, int ranks) {
      return values_from(DType::f32, kTrained, [&](std::size_t i) {
        if (step == 7 && i == 5 && first + ranks == world_) return INFINITY;
        float total = 0;
        for (int rank = first; rank < first + ranks; ++rank) total += value(rank + step, i);
        return i < 9100 || uses_head ? gain * total / static_cast<float>(ranks) : 0;
      });
    };
    std::vector<Bytes> gradients;
    for (int first = 0; first < world_; first += world_ / parties)
      gradients.push_back(gradient(first, world_ / parties));
    const Bytes expected = host.average(gradients, {1, 0, 1, uses_head ? uint8_t{1} : uint8_t{0}});
    const OnGpu buffer(gradient(rank_, 1));
    averager.begin(buffer.data());
    for (const std::size_t p : {0, 3, 2})
      if (p != 3 || uses_head) averager.ready(p);
    averager.finish();
    EXPECT_EQ(averager.is_used(3), uses_head);
    const Bytes found = buffer.read();
    ASSERT_TRUE(step == 7 ? std::isnan(load<float>(&found[40000])) : found == expected) << step;

    const Bytes clipped = values_from(
        DType::f32, kTrained, [&](std::size_t i) { return load<float>(&found[4 * i]) / gain; });
    const bool is_skipped = step == 6 || step == 7;
    is_skipped ? averager.discard() : averager.note_applied(OnGpu(clipped).data());
    for (auto& method : host.methods()) {
      std::vector<mpi::SeenGradient> seen;
      for (const std::size_t p : {0, 2, 3}) {
        const ByteSpan values =
            ByteSpan(clipped).subspan(averager.offset(p), method.layout().bytes_of(p));
        seen.push_back({.parameter = p, .exists = p != 3 || uses_head, .values = values});
      }
      is_skipped ? method.discard() : method.note_applied(seen);
      EXPECT_EQ(averager.sgd(0).dampening, method.sgd(0).dampening);
    }
    if (step != 5) continue;
    const std::vector<std::uint8_t> saved = averager.save();
    averager = make();
    averager.load(saved);
  }
  EXPECT_LT(averager.stats().sent_bytes, averager.stats().original_bytes / 2);
}

TEST_F(CudaCalls, AnAveragerTakesTheHostsStatesOfAnotherNumberOfRanks) {
  HostNodes host("topk(keep=0.01,min_count=0,dense_vectors=false)", parameters(), 1);
  const Bytes gradient =
      values_from(DType::f32, kTrained, [](std::size_t i) { return value(0, i); });
  host.average({gradient}, {1, 0, 1, 1});
  const std::vector<std::vector<std::uint8_t>> saved{
      source_bytes([&](const ByteSink& sink) { host.methods()[0].save({}, sink); }),
  };
  GradientAverager averager(comm_, stream_, "topk(keep=0.01,min_count=0,dense_vectors=false)",
                            parameters());
  EXPECT_THROW(averager.load(saved[0]), Error);
  averager.load_all(saved);
  const OnGpu zeros{Bytes(gradient.size())};
  averager.average(zeros.data());
  const Bytes expected = host.average({Bytes(gradient.size())}, {1, 0, 1, 1});
  const Bytes found = zeros.read();
  for (std::size_t at = 0; at < found.size(); at += 4)
    ASSERT_FLOAT_EQ(load<float>(&found[at]), load<float>(&expected[at]));
}

TEST_F(CudaCalls, AnAveragersErrorsReachAllRanksAndLaterStepsWork) {
  EXPECT_THROW(GradientAverager(comm_, stream_, rank_ == 1 ? "topk" : "dgc", parameters()), Error);
  EXPECT_THROW(GradientAverager(comm_, stream_, rank_ == 1 ? "dcg" : "dgc", parameters()), Error);
  EXPECT_THROW(GradientAverager(comm_, stream_, "qsgd", parameters()), Error);
  GradientAverager averager(comm_, stream_, "topk(keep=1)", parameters());
  Bytes values = own(DType::f32, kTrained);
  EXPECT_THROW(averager.average(values.data()), Error);
  EXPECT_THROW(averager.ready(0), Error);
  for (const std::size_t element : {7, 9050}) {  // The second is in the exact bias.
    values = own(DType::f32, kTrained);
    if (rank_ == 1) store(&values[4 * element], NAN);
    EXPECT_THROW(averager.average(OnGpu(values).data()), Error);
  }
  const OnGpu buffer(own(DType::f32, kTrained, static_cast<float>(world_)));
  averager.begin(buffer.data());
  EXPECT_THROW(
      averager.finish(rank_ == 0 ? std::optional<std::string_view>("no data") : std::nullopt),
      Error);
  const OnGpu last(own(DType::f32, kTrained, static_cast<float>(world_)));
  averager.average(last.data());
  const Bytes found = last.read();
  for (std::size_t i = 0; i < kTrained; ++i) ASSERT_NEAR(load<float>(&found[4 * i]), sum(i), 1e-5);
}

}  // namespace
}  // namespace gradwire::cuda
