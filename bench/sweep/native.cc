// The loops of the sweep's rows in C++ and C, which native.py calls and times. They use only the
// installed headers, so that they also compile against an earlier release.
#include <algorithm>
#include <cstdint>
#include <memory>
#include <optional>
#include <span>
#include <stdexcept>
#include <string>
#include <string_view>
#include <vector>

#include <gradwire/compress.h>
#include <gradwire/delta.h>
#include <gradwire/gradwire.h>
#include <gradwire/lossy.h>
#include <gradwire/methods.h>

/// This matches `_Task` in native.py.
struct Task {
  const char* kind;
  const char* spec;
  const char* dtype;
  const std::uint64_t* dims;  ///< For "steps", each tensor's shape ends with a 0.
  std::size_t dim_count;
  const std::uint8_t* data;
  const std::uint8_t* reference;
  std::size_t bytes;
  double link_bytes_per_s;
};

/// A feature and its input. The buffers and contexts last from call to call.
class Job {
 public:
  explicit Job(const Task& task)
      : tensor_{
            .dtype = gradwire::parse_dtype(task.dtype),
            .shape = {task.dims, task.dim_count},
            .data = {task.data, task.bytes},
        },
        frame_(gradwire::compress_bound(tensor_.dtype, task.bytes / element_size(tensor_.dtype))),
        restored_(task.bytes) {}
  Job(const Job&) = delete;
  Job(Job&&) = delete;
  Job& operator=(const Job&) = delete;
  Job& operator=(Job&&) = delete;
  virtual ~Job() = default;

  virtual void encode() = 0;
  virtual void decode() { gradwire::decompress_into(frame(), restored_); }
  std::size_t coded_bytes() const { return size_; }
  bool is_restored() const { return std::ranges::equal(restored_, tensor_.data); }

 protected:
  std::span<const std::uint8_t> frame() const { return {frame_.data(), size_}; }

  // NOLINTBEGIN(*-non-private-member-variables-in-classes)
  gradwire::TensorView tensor_;
  std::vector<std::uint8_t> frame_, restored_;
  std::size_t size_ = 0;
  // NOLINTEND(*-non-private-member-variables-in-classes)
};

namespace {

class Contexts final : public Job {
 public:
  explicit Contexts(const Task& task) : Job(task), compressor_(gradwire::parse_method(task.spec)) {}
  void encode() override { size_ = compressor_.compress_into(tensor_, frame_); }
  void decode() override { decompressor_.decompress_into(frame(), restored_); }

 private:
  gradwire::Compressor compressor_;
  gradwire::Decompressor decompressor_;
};

class Functions final : public Job {
 public:
  explicit Functions(const Task& task) : Job(task), options_(gradwire::parse_method(task.spec)) {}
  void encode() override {
    frame_ = gradwire::compress(tensor_, options_);
    size_ = frame_.size();
  }

 private:
  gradwire::CompressOptions options_;
};

class InC final : public Job {
 public:
  explicit InC(const Task& task) : Job(task) {
    gradwire_compressor* compressor = nullptr;
    check(gradwire_compressor_new(task.spec, &compressor));
    compressor_ = {compressor, gradwire_compressor_free};
    gradwire_decompressor* decompressor = nullptr;
    check(gradwire_decompressor_new(&decompressor));
    decompressor_ = {decompressor, gradwire_decompressor_free};
  }
  void encode() override {
    check(gradwire_compress(compressor_.get(), static_cast<gradwire_dtype>(tensor_.dtype),
                            tensor_.shape.data(), tensor_.shape.size(), tensor_.data.data(),
                            frame_.data(), frame_.size(), &size_));
  }
  void decode() override {
    std::size_t written = 0;
    check(gradwire_decompress(decompressor_.get(), frame_.data(), size_, restored_.data(),
                              restored_.size(), &written));
  }

 private:
  static void check(int status) {
    if (status != GRADWIRE_OK) throw std::runtime_error(gradwire_last_error());
  }

  std::shared_ptr<gradwire_compressor> compressor_;
  std::shared_ptr<gradwire_decompressor> decompressor_;
};

class Lossy final : public Job {
 public:
  explicit Lossy(const Task& task) : Job(task), spec_(task.spec) {}
  void encode() override {
    frame_ = gradwire::compress_lossy(tensor_, spec_);
    size_ = frame_.size();
  }

 private:
  std::string spec_;
};

class Delta final : public Job {
 public:
  explicit Delta(const Task& task)
      : Job(task),
        reference_(task.reference, task.bytes),
        error_(*task.spec == 0 ? 0 : gradwire::delta_error(task.spec)) {}
  void encode() override {
    compressor_.compress(tensor_, reference_, frame_, error_);
    size_ = frame_.size();
  }
  void decode() override {
    std::ranges::copy(reference_, restored_.begin());
    compressor_.apply(frame_, restored_);
  }

 private:
  std::span<const std::uint8_t> reference_;
  double error_;
  gradwire::DeltaCompressor compressor_;
};

/// `encode` is a training step of one rank, which receives what it sends.
class Steps final : public Job {
 public:
  explicit Steps(const Task& task)
      : Job(task),
        link_bytes_per_s_(task.link_bytes_per_s),
        state_(task.spec, 0, 1),
        bucket_(state_, 0, tensor_.dtype, tensors_of(tensor_.shape)) {}
  void encode() override {
    constexpr std::size_t kShift = 4099;  // Each step's gradient is rotated by so many elements.
    const auto data = tensor_.data;
    const std::size_t first = step_ * kShift * element_size(tensor_.dtype) % data.size();
    std::ranges::rotate_copy(data, data.begin() + static_cast<std::ptrdiff_t>(first),
                             restored_.begin());
    const auto exchange =
        bucket_.reduce(restored_, step_++, {.link_bytes_per_s = link_bytes_per_s_});
    while (!exchange->done())
      if (const auto next = exchange->next()) exchange->complete(next->id, next->send);
    if (const auto& error = exchange->error()) throw std::runtime_error(error->what());
    const gradwire::LossyBytes sent = exchange->stats().lossy;
    size_ = sent.index + sent.values + sent.frames + sent.exact;
    state_.end_step(true);
  }

 private:
  static std::vector<gradwire::LossyTensor> tensors_of(std::span<const std::uint64_t> dims) {
    std::vector<gradwire::LossyTensor> tensors;
    for (auto first = dims.begin(); first != dims.end();) {
      const auto last = std::find(first, dims.end(), 0);
      tensors.push_back(
          {.name = "layers." + std::to_string(tensors.size()) + ".weight", .shape = {first, last}});
      first = last + 1;
    }
    return tensors;
  }

  double link_bytes_per_s_;
  std::uint32_t step_ = 0;
  gradwire::LossyState state_;
  gradwire::LossyBucket bucket_;
};

std::unique_ptr<Job> make_job(const Task& task) {
  const std::string_view kind = task.kind;
  if (kind == "contexts") return std::make_unique<Contexts>(task);
  if (kind == "functions") return std::make_unique<Functions>(task);
  if (kind == "c") return std::make_unique<InC>(task);
  if (kind == "lossy") return std::make_unique<Lossy>(task);
  if (kind == "delta") return std::make_unique<Delta>(task);
  if (kind == "steps") return std::make_unique<Steps>(task);
  throw std::invalid_argument("unknown kind of job");
}

/// Returns null, or the message of what the call has thrown.
template <typename Call>
const char* error_of(const Call& call) try {
  call();
  return nullptr;
} catch (const std::exception& error) {
  static std::string message;
  return (message = error.what()).c_str();
}

}  // namespace

extern "C" {

const char* sweep_open(const Task* task, Job** job) {
  return error_of([&] { *job = make_job(*task).release(); });
}

const char* sweep_encode(Job* job, int repeats) {
  return error_of([&] {
    for (int i = 0; i < repeats; ++i) job->encode();
  });
}

const char* sweep_decode(Job* job, int repeats) {
  return error_of([&] {
    for (int i = 0; i < repeats; ++i) job->decode();
  });
}

std::size_t sweep_coded_bytes(const Job* job) { return job->coded_bytes(); }
bool sweep_is_restored(const Job* job) { return job->is_restored(); }
void sweep_close(Job* job) { const std::unique_ptr<Job> owner(job); }
}
