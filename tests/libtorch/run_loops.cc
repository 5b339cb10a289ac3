// Runs the training loops that tests/python/test_libtorch_loops.py generates, through DataParallel.
// Usage: run_loops SCRIPT WEIGHTS. Rank 0 writes the weights after each step to the second file.
#include <fstream>
#include <iostream>
#include <limits>
#include <memory>
#include <sstream>
#include <stdexcept>
#include <string>

#include <torch/torch.h>

#include "gradwire/libtorch.h"

namespace {

namespace nn = torch::nn;
namespace optim = torch::optim;

class Loop {
 public:
  Loop(std::string spec, std::string kind) : spec_(std::move(spec)), kind_(std::move(kind)) {
    MPI_Comm_rank(MPI_COMM_WORLD, &rank_);
    torch::manual_seed(0);
    net_->push_back(nn::Linear(96, 200));
    net_->push_back(nn::Linear(200, 64));
    start();
  }

  void run(const std::string& word, std::istream& arguments, std::ostream& weights) {
    double value = 0;
    int seed = 0;
    arguments >> value >> seed;
    if (word == "announce") {
      parallel_->set_loss_scale(value);
    } else if (word == "local") {
      loss(value, seed).backward();
    } else if (word == "backward") {
      parallel_->backward(loss(value, seed));
    } else if (word == "overflow") {
      parallel_->backward(spoiled_loss(value, seed));
    } else if (word == "fail") {
      fail(spoiled_loss(value, seed));
    } else if (word == "divide") {
      for (const torch::Tensor& weight : net_->parameters()) weight.grad().div_(value);
    } else if (word == "clip") {
      nn::utils::clip_grad_norm_(net_->parameters(), value);
    } else if (word == "step") {
      parallel_->step();
      write(weights);
    } else if (word == "clear") {
      optimizer_->zero_grad(value != 0);
    } else if (word == "discard") {
      parallel_->discard();
    } else if (word == "resume") {
      resume();
    } else {
      throw std::invalid_argument(word);
    }
  }

 private:
  void start() {
    parallel_.reset();
    if (kind_ == "adamw") {
      optimizer_ = std::make_unique<optim::AdamW>(net_->parameters(),
                                                  optim::AdamWOptions(0.003).betas({0.9, 0.8}));
    } else {
      optimizer_ = std::make_unique<optim::SGD>(
          net_->parameters(), optim::SGDOptions(0.1).momentum(0.9).weight_decay(0.01));
    }
    parallel_ =
        std::make_unique<gradwire::mpi::DataParallel>(*net_, *optimizer_, MPI_COMM_WORLD, spec_);
  }

  void resume() {
    std::stringstream optimizer;
    torch::save(*optimizer_, optimizer);
    const auto saved = parallel_->save();
    net_->zero_grad();
    start();
    torch::load(*optimizer_, optimizer);
    parallel_->load(saved);
  }

  torch::Tensor loss(double size, int seed) const {
    torch::manual_seed(2 * seed + rank_);
    torch::Tensor sum = torch::zeros({});
    for (const torch::Tensor& weight : net_->parameters())
      sum = sum + (weight * torch::randn_like(weight)).sum();
    return sum * size;
  }

  torch::Tensor spoiled_loss(double size, int seed) const {
    return loss(rank_ == 1 ? std::numeric_limits<double>::infinity() : size, seed);
  }

  void fail(const torch::Tensor& spoiled) {
    try {
      parallel_->backward(spoiled);
    } catch (const gradwire::Error&) {
      return;
    }
    throw std::logic_error("an infinite gradient has passed");
  }

  void write(std::ostream& file) const {
    if (rank_ != 0) return;
    const torch::Tensor weights = nn::utils::parameters_to_vector(net_->parameters());
    file.write(static_cast<const char*>(weights.data_ptr()),
               static_cast<std::streamsize>(weights.nbytes()));
  }

  std::string spec_, kind_;
  int rank_ = 0;
  nn::ModuleList net_;
  std::unique_ptr<optim::Optimizer> optimizer_;
  std::unique_ptr<gradwire::mpi::DataParallel> parallel_;
};

void run_script(std::istream& script, std::ostream& weights) {
  std::unique_ptr<Loop> loop;
  for (std::string line; std::getline(script, line);) {
    std::istringstream words(line);
    std::string word;
    words >> word;
    if (word == "loop") {
      std::string spec;
      std::string kind;
      words >> spec >> kind;
      loop.reset();
      loop = std::make_unique<Loop>(spec, kind);
    } else {
      loop->run(word, words, weights);
    }
  }
}

}  // namespace

// NOLINTNEXTLINE(bugprone-exception-escape): that fails the test
int main(int argc, char** argv) {
  int provided = 0;
  MPI_Init_thread(&argc, &argv, MPI_THREAD_SERIALIZED, &provided);
  torch::set_num_threads(1);
  int rank = 0;
  MPI_Comm_rank(MPI_COMM_WORLD, &rank);
  std::ifstream script(argv[1]);
  std::ofstream weights;
  if (rank == 0) weights.open(argv[2], std::ios::binary);
  run_script(script, weights);
  MPI_Finalize();
}
