// One rank of bench.libtorch:
//   rank DATA MODEL WIDTH BATCH,BATCH,... CONTENDER...
//
// Each contender has a model of its own. For each batch size in the list, they all take one step
// in turn. A contender is `alone`, `flat`, `buckets` or a spec. Rank 0 prints these lines:
//   step CONTENDER BATCH MILLISECONDS SHARE_OF_BYTES    for every step but the first
//   head CONTENDER SHARE_OF_THE_HEAD                    likewise, for the model `lstm`
//   weights CONTENDER BYTES HASH                        for every rank, at the end
//   peak CONTENDER BYTES                                if there is only one contender
#include <cstdlib>
#include <iostream>
#include <list>
#include <sched.h>
#include <sstream>

#include <sys/resource.h>

#include "../../examples/libtorch/fashion_mnist.h"
#include "../../examples/libtorch/vgg.h"
#include "baselines.h"
#include "gradwire/hash.h"
#include "gradwire/libtorch.h"
#include "language_model.h"

namespace {

/// GELU has no dead units, so unlike VGG16's, these gradients have no zeros.
torch::nn::Sequential perceptron(std::int64_t width) {
  namespace nn = torch::nn;
  nn::Sequential model(nn::Flatten{});
  const std::int64_t units = 16 * width;
  for (int layer = 0; layer < 6; ++layer) {
    model->push_back(nn::Linear(layer == 0 ? 32 * 32 : units, units));
    model->push_back(nn::LayerNorm(nn::LayerNormOptions({units})));
    model->push_back(nn::GELU());
  }
  model->push_back(nn::Linear(units, 10));
  return model;
}

torch::nn::Sequential make_model(const std::string& name, std::int64_t width) {
  torch::manual_seed(0);
  if (name == "vgg16") return vgg16(width);
  if (name == "perceptron") return perceptron(width);
  // NOLINTNEXTLINE(*-braced-init-list): braces would choose another constructor
  if (name == "lstm") return torch::nn::Sequential(std::make_shared<LanguageModel>(width));
  throw std::invalid_argument("unknown model " + name);
}

/// Returns random words, each with the next one as its label.
Batch draw_words(std::int64_t size, std::int64_t width, int seed) {
  torch::manual_seed(seed);
  const torch::Tensor words =
      torch::randint(LanguageModel::words(width), {LanguageModel::kTokens + 1, size});
  return {.images = words.slice(0, 0, -1), .labels = words.slice(0, 1).flatten()};
}

class Contender {
 public:
  Contender(std::string name, torch::nn::Sequential model)
      : name_(std::move(name)),
        model_(std::move(model)),
        optimizer_(model_->parameters(),
                   torch::optim::SGDOptions(0.01).momentum(0.9).weight_decay(5e-4)) {
    if (name_ == "flat")
      flat_.emplace(*model_);
    else if (name_ == "buckets")
      buckets_.emplace(*model_);
    else if (name_ != "alone")
      parallel_.emplace(*model_, optimizer_, MPI_COMM_WORLD, name_);
  }

  const std::string& name() const { return name_; }
  const LanguageModel* language_model() const { return model_->ptr(0)->as<LanguageModel>(); }
  torch::Tensor weights() const {
    return torch::nn::utils::parameters_to_vector(model_->parameters());
  }

  /// Returns this rank's bytes, as a share of an uncompressed all-reduce's.
  double step(const Batch& batch) {
    optimizer_.zero_grad();
    const torch::Tensor loss =
        torch::cross_entropy_loss(model_->forward(batch.images), batch.labels);
    if (!std::isfinite(loss.item<float>())) throw std::runtime_error(name_ + " has diverged");
    if (parallel_) {
      const gradwire::mpi::AveragerStats before = parallel_->stats();
      parallel_->backward(loss);
      parallel_->step();
      const gradwire::mpi::AveragerStats after = parallel_->stats();
      return static_cast<double>(after.sent_bytes - before.sent_bytes) /
             static_cast<double>(after.original_bytes - before.original_bytes);
    }
    if (flat_)
      flat_->backward(loss);
    else if (buckets_)
      buckets_->backward(loss);
    else
      loss.backward();
    optimizer_.step();
    return flat_ || buckets_ ? 1 : 0;
  }

 private:
  std::string name_;
  torch::nn::Sequential model_;
  torch::optim::SGD optimizer_;
  std::optional<OneBuffer> flat_;
  std::optional<BucketsInThread> buckets_;
  std::optional<gradwire::mpi::DataParallel> parallel_;
};

/// Confines this thread, and those that it starts later, to one of its cores.
void keep_one_core(int rank, int world) {
  cpu_set_t set;
  if (sched_getaffinity(0, sizeof set, &set) != 0) throw std::runtime_error("no CPU affinity");
  std::vector<int> cores;
  for (int core = 0; core < CPU_SETSIZE; ++core)
    if (CPU_ISSET(core, &set)) cores.push_back(core);
  CPU_ZERO(&set);
  CPU_SET(cores[rank * cores.size() / world], &set);
  if (sched_setaffinity(0, sizeof set, &set) != 0) throw std::runtime_error("no CPU affinity");
  torch::set_num_threads(1);
}

void print_peak(const Contender& contender) {
  rusage usage{};
  getrusage(RUSAGE_SELF, &usage);
  // NOLINTNEXTLINE(*-union-access): glibc declares it so
  std::cout << "peak " << contender.name() << ' ' << 1024 * usage.ru_maxrss << '\n';
}

void print_weights(const Contender& contender, int rank, int world) {
  const torch::Tensor weights = contender.weights();
  const std::uint64_t own =
      gradwire::xxh3_64({static_cast<const std::uint8_t*>(weights.data_ptr()), weights.nbytes()});
  std::vector<std::uint64_t> hashes(world);
  MPI_Gather(&own, 1, MPI_UINT64_T, hashes.data(), 1, MPI_UINT64_T, 0, MPI_COMM_WORLD);
  if (rank != 0) return;
  for (const std::uint64_t hash : hashes)
    std::cout << "weights " << contender.name() << ' ' << weights.nbytes() << ' ' << hash << '\n';
}

void run(const std::vector<std::string>& words) {
  if (words.size() < 5) throw std::invalid_argument("too few arguments; see rank.cc");
  int rank = 0;
  int world = 0;
  MPI_Comm_rank(MPI_COMM_WORLD, &rank);
  MPI_Comm_size(MPI_COMM_WORLD, &world);
  keep_one_core(rank, world);
  const FashionMnist data(words[0], "t10k");  // This split is quicker to read.
  const int width = std::stoi(words[2]);
  std::list<Contender> contenders;
  for (std::size_t i = 4; i < words.size(); ++i)
    contenders.emplace_back(words[i], make_model(words[1], width));

  std::istringstream sizes(words[3]);
  std::string size;
  for (int step = 0; std::getline(sizes, size, ','); ++step) {
    const int seed = step * world + rank;
    const Batch batch = words[1] == "lstm" ? draw_words(std::stoi(size), width, seed)
                                           : data.draw(std::stoi(size), seed);
    for (Contender& contender : contenders) {
      MPI_Barrier(MPI_COMM_WORLD);
      const double start = MPI_Wtime();
      double share = contender.step(batch) / world;
      MPI_Allreduce(MPI_IN_PLACE, &share, 1, MPI_DOUBLE, MPI_SUM, MPI_COMM_WORLD);
      const double milliseconds = 1e3 * (MPI_Wtime() - start);
      if (rank != 0 || step == 0) continue;
      std::cout << "step " << contender.name() << ' ' << size << ' ' << milliseconds << ' ' << share
                << '\n';
      if (const LanguageModel* const model = contender.language_model())
        std::cout << "head " << contender.name() << ' ' << model->posted_share() << '\n';
    }
  }
  if (rank == 0 && contenders.size() == 1) print_peak(contenders.front());
  for (const Contender& contender : contenders) print_weights(contender, rank, world);
}

}  // namespace

// NOLINTNEXTLINE(readability-identifier-naming): MPI's profiling interface lets a program wrap it
extern "C" int MPI_Isend(const void* buf, int count, MPI_Datatype datatype, int dest, int tag,
                         MPI_Comm comm, MPI_Request* request) {
  int size = 0;
  MPI_Type_size(datatype, &size);
  posted_bytes() += std::int64_t{count} * size;
  return PMPI_Isend(buf, count, datatype, dest, tag, comm, request);
}

int main(int argc, char** argv) {
  int provided = 0;
  MPI_Init_thread(&argc, &argv, MPI_THREAD_SERIALIZED, &provided);
  try {
    if (provided < MPI_THREAD_SERIALIZED) throw std::runtime_error("this MPI allows no threads");
    run({argv + 1, argv + argc});
  } catch (const std::exception& error) {
    std::cerr << std::string(error.what()) + "\n";
    MPI_Abort(MPI_COMM_WORLD, EXIT_FAILURE);
  }
  MPI_Finalize();
}
