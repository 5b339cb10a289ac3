// What cuda.h and the library share. Include cuda.h instead.
#pragma once

#include <cstdint>
#include <memory>
#include <optional>
#include <string>

#include "gradwire/cuda_codec.h"

namespace gradwire::cuda {

/// What this rank's calls on a communicator have done.
struct Stats {
  std::uint64_t coded_calls = 0;
  std::uint64_t plain_calls = 0;     ///< These were left to NCCL.
  std::uint64_t original_bytes = 0;  ///< of the values that coded calls have sent to other nodes
  std::uint64_t sent_bytes = 0;      ///< for those values, with padding and repeats
  std::uint64_t padding_bytes = 0;
  std::uint64_t repeats = 0;  ///< calls whose messages have exceeded their predicted length
  std::string why_plain;      ///< It is empty unless all calls are left to NCCL.
};

namespace detail {

enum class Collective : std::uint8_t { all_reduce, reduce_scatter, all_gather, reduce, broadcast };
enum class Reduction : std::uint8_t { sum, average, maximum };

struct Call {
  Collective collective = Collective::all_reduce;
  const void* send = nullptr;
  void* receive = nullptr;
  std::size_t count = 0;
  DType dtype = DType::f32;
  Reduction reduction = Reduction::sum;
  CUstream_st* stream = nullptr;
  int root = 0;
};

/// A communicator. The program compiles these calls, so the library needs no NCCL of its own.
class Nccl {
 public:
  Nccl() = default;
  Nccl(const Nccl&) = delete;
  Nccl& operator=(const Nccl&) = delete;
  Nccl(Nccl&&) = delete;
  Nccl& operator=(Nccl&&) = delete;
  virtual ~Nccl() = default;

  virtual int rank() const = 0;
  virtual int size() const = 0;
  virtual int gpu() const = 0;
  /// False once it has been destroyed, and another one has taken its address.
  virtual bool is_original() const = 0;
  /// Throws if it has failed.
  virtual void check() const = 0;
  virtual std::unique_ptr<Nccl> split(int color) const = 0;
  /// These end what `split` has returned. Destroying waits for its kernels and its other ranks.
  virtual void destroy() = 0;
  virtual void abort() = 0;
  virtual void run(const Call& call) const = 0;
  virtual void group_start() const = 0;
  virtual void group_end() const = 0;
  virtual void send_and_receive(int peer, const void* send, std::size_t send_bytes, void* receive,
                                std::size_t receive_bytes, CUstream_st* stream) const = 0;
};

struct Handle {
  void* communicator;
  std::unique_ptr<Nccl> (*wrap)(void* communicator);
};

/// Returns false if NCCL is to make the call. Without a call, that is only counted.
bool run(Handle handle, const std::optional<Call>& call);
void begin_overlap(Handle handle);
void end_overlap(Handle handle, bool completes);
Stats stats(Handle handle);
void release(void* communicator);

}  // namespace detail
}  // namespace gradwire::cuda
