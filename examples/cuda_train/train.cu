// Trains a linear autoencoder on several GPUs, and averages its gradients with gradwire::cuda.
//
//   RANK=0 WORLD_SIZE=2 LOCAL_RANK=0 [SPEC="dgc(keep=0.02,warmup=10)"] cuda_train FILE
//
// Start one process for each GPU. Rank 0 passes NCCL's id to the others in FILE, which all of them
// must see and which must not exist yet. The default spec is "lossless".
#include <chrono>
#include <cuda_runtime.h>
#include <filesystem>
#include <fstream>
#include <iostream>
#include <numeric>
#include <random>
#include <vector>

#include <gradwire/cuda.h>

namespace {

constexpr int kWidth = 256, kBatch = 32, kSteps = 30, kThreads = 256;
constexpr int kWeights = kWidth * kWidth, kActivations = kBatch * kWidth;

struct Strides {
  int row, column;
};
constexpr Strides kRows{kWidth, 1}, kTransposed{1, kWidth};

__global__ void multiply(float* out, const float* a, Strides of_a, const float* b, Strides of_b,
                         int inner) {
  const int i = blockIdx.x * kThreads + threadIdx.x;
  float sum = 0;
  for (int k = 0; k < inner; ++k)
    sum += a[i / kWidth * of_a.row + k * of_a.column] * b[k * of_b.row + i % kWidth * of_b.column];
  out[i] = sum;
}

__global__ void subtract(float* from, const float* values, float factor) {
  const int i = blockIdx.x * kThreads + threadIdx.x;
  from[i] -= factor * values[i];
}

template <class Status>
void check(Status status) {
  if (status != Status{}) throw std::runtime_error("CUDA or NCCL: error " + std::to_string(status));
}

int variable(const char* name) {
  const char* const value = std::getenv(name);
  if (value == nullptr) throw std::runtime_error(std::string("set ") + name);
  return std::stoi(value);
}

ncclComm_t connect(int rank, const std::filesystem::path& path) {
  ncclUniqueId id;
  if (rank == 0) {
    check(ncclGetUniqueId(&id));
    std::ofstream(path.string() + ".part").write(id.internal, sizeof id);
    std::filesystem::rename(path.string() + ".part", path);
  }
  while (!std::ifstream(path).read(id.internal, sizeof id))
    std::this_thread::sleep_for(std::chrono::milliseconds(10));
  ncclComm_t comm = nullptr;
  check(ncclCommInitRank(&comm, variable("WORLD_SIZE"), id, rank));
  if (rank == 0) std::filesystem::remove(path);
  return comm;
}

void train(int rank, ncclComm_t comm, cudaStream_t compute, cudaStream_t network) {
  const auto launch = [&](int count, auto kernel, auto... arguments) {
    const cudaLaunchConfig_t config{dim3(count / kThreads), dim3(kThreads), 0, compute, nullptr, 0};
    check(cudaLaunchKernelEx(&config, kernel, arguments...));
  };
  const auto draw = [&](float* to, int count, float deviation, unsigned seed) {
    std::mt19937 random(seed);
    std::vector<float> values(count);
    for (float& value : values) value = std::normal_distribution<float>(0, deviation)(random);
    check(cudaMemcpyAsync(to, values.data(), count * sizeof(float), cudaMemcpyDefault, compute));
  };
  float* weights = nullptr;
  check(cudaMalloc(&weights, (4 * kWeights + 4 * kActivations) * sizeof(float)));
  float *const gradients = weights + 2 * kWeights, *const x = gradients + 2 * kWeights;
  float *const hidden = x + kActivations, *const error = hidden + kActivations;
  float* const hidden_error = error + kActivations;
  draw(weights, 2 * kWeights, 0.04F, 0);
  cudaEvent_t done = nullptr;
  check(cudaEventCreateWithFlags(&done, cudaEventDisableTiming));
  const auto order = [&](cudaStream_t first, cudaStream_t second) {
    check(cudaEventRecord(done, first));
    check(cudaStreamWaitEvent(second, done));
  };
  const char* const spec = std::getenv("SPEC");
  gradwire::cuda::GradientAverager averager(
      comm, network, spec != nullptr ? spec : "lossless",
      {{"encoder", {kWidth, kWidth}}, {"decoder", {kWidth, kWidth}}});
  averager.set_optimizer(gradwire::cuda::SgdSettings{.momentum = 0});
  const auto ready = [&](int layer) {
    order(compute, network);
    averager.ready(layer);
  };

  for (int step = 1; step <= kSteps; ++step) {
    draw(x, kActivations, 1, 1000 * step + rank);
    launch(kActivations, multiply, hidden, x, kRows, weights, kRows, kWidth);
    launch(kActivations, multiply, error, hidden, kRows, weights + kWeights, kRows, kWidth);
    launch(kActivations, subtract, error, x, 1.0F);

    // In a larger model, the later layers' gradients travel while the others are computed.
    averager.begin(gradients);
    launch(kWeights, multiply, gradients + kWeights, hidden, kTransposed, error, kRows, kBatch);
    ready(1);
    launch(kActivations, multiply, hidden_error, error, kRows, weights + kWeights, kTransposed,
           kWidth);
    launch(kWeights, multiply, gradients, x, kTransposed, hidden_error, kRows, kBatch);
    ready(0);
    averager.finish();
    order(network, compute);
    launch(2 * kWeights, subtract, weights, gradients, 0.1F / kBatch);

    if (step != 1 && step != kSteps) continue;
    std::vector<float> errors(kActivations);
    check(cudaMemcpyAsync(errors.data(), error, sizeof(float) * kActivations, cudaMemcpyDefault,
                          compute));
    check(cudaStreamSynchronize(compute));
    const double loss = std::inner_product(errors.begin(), errors.end(), errors.begin(), 0.0);
    std::cout << "step " << step << ": loss " << loss / kActivations << '\n';
  }
  for (const std::string& warning : averager.take_warnings()) std::cerr << warning << '\n';
  if (const auto lossy = averager.stats(); lossy.original_bytes > 0)
    std::cout << spec << " sent " << 100 * lossy.sent_bytes / lossy.original_bytes << "%\n";
  check(cudaFree(weights));
}

}  // namespace

int main(int count, char** arguments) try {
  if (count != 2) throw std::runtime_error("name a file for NCCL's id");
  const int rank = variable("RANK");
  check(cudaSetDevice(variable("LOCAL_RANK")));
  ncclComm_t comm = connect(rank, arguments[1]);
  cudaStream_t compute = nullptr, network = nullptr;
  check(cudaStreamCreateWithFlags(&compute, cudaStreamNonBlocking));
  check(cudaStreamCreateWithFlags(&network, cudaStreamNonBlocking));
  train(rank, comm, compute, network);

  const gradwire::cuda::Stats stats = gradwire::cuda::stats(comm);
  if (stats.plain_calls > 0)
    std::cout << "nothing was coded: " << stats.why_plain << '\n';
  else if (stats.coded_calls > 0)
    std::cout << "sent " << 100 * stats.sent_bytes / stats.original_bytes << "% of the bytes\n";
  gradwire::cuda::release(comm);
  check(ncclCommDestroy(comm));
} catch (const std::exception& error) {
  std::cerr << "cuda_train: " << error.what() << '\n';
  return 1;
}
