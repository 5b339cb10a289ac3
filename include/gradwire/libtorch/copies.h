// How a model's copies travel between ranks, and to and from checkpoints. The library implements
// this on bytes, and replica.h supplies LibTorch's tensors and optimizers.
#pragma once

#include "gradwire/libtorch/averager.h"

namespace gradwire::mpi::detail {

/// Its public functions are collective.
class Copies {
 public:
  using Bytes = std::span<const std::uint8_t>;
  /// A tensor in host memory. Its form describes its layout.
  struct Tensor {
    std::string name;
    Bytes form;
    std::span<std::uint8_t> values;
    /// It takes another form and other values, and keeps the two views above alive.
    std::function<void(Bytes, Bytes)> assign;
  };

  struct Selection {
    bool has_buffers = true;
    /// By default it has all.
    // NOLINTNEXTLINE(readability-redundant-member-init): designated initializers may omit it
    std::optional<std::span<const std::size_t>> weights = {};
  };

  /// The averager must outlive it.
  explicit Copies(Averager& averager);
  virtual ~Copies();
  Copies(const Copies&) = delete;
  Copies& operator=(const Copies&) = delete;
  Copies(Copies&&) = delete;
  Copies& operator=(Copies&&) = delete;

  void broadcast(int root);
  void broadcast_buffers();
  /// Call it after an optimizer's step. Those of these weights that have turned out to differ
  /// between the ranks become rank 0's.
  void mend_weights(std::span<const std::size_t> numbers);
  void save(const std::filesystem::path& folder, std::uint64_t step,
            std::span<const SeenGradient> left);
  std::optional<std::uint64_t> load(const std::filesystem::path& folder);

 private:
  void agree(std::string_view name, const std::function<std::string()>& work);
  void broadcast(const std::string& name, const Selection& selection, int root);

  virtual std::vector<Tensor> on_host(const Selection& selection) = 0;
  /// See WeightReader.
  virtual DType read_weights(std::size_t number, std::size_t first, std::size_t stride,
                             std::span<double> values) = 0;
  /// Returns a line for each parameter and buffer.
  virtual std::string describe_tensors() = 0;
  virtual std::vector<std::string> describe_optimizers() = 0;
  /// Where it `may_skip`, it can return nothing for an optimizer that cannot be saved.
  virtual std::vector<std::uint8_t> save_optimizer_at(std::size_t k, bool may_skip) = 0;
  virtual void load_optimizer_at(std::size_t k, Bytes saved) = 0;
  /// Runs `work`, and turns the framework's exceptions into Errors.
  virtual std::string guard(const std::function<std::string()>& work) = 0;

  std::string describe_model();

  Averager* averager_;
  int rank_;
};

}  // namespace gradwire::mpi::detail
