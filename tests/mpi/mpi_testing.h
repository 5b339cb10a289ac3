// What tests of gradwire::mpi share. Each rank runs all of them; values of all ranks are drawn on
// every rank, so that each knows what must come out.
// In: seeds, which are the same on all ranks.
// Out: buffers, expected bytes, errors as all ranks see them.
// Assumes: MPI runs. Expectations do not end a test, as the other ranks go on.
#pragma once

#include <atomic>
#include <functional>
#include <map>

#include <gmock/gmock.h>

#include "gradwire/mpi.h"
#include "support/exchange_testing.h"

namespace gradwire::testing {

inline unsigned world_rank() {
  int rank = 0;
  MPI_Comm_rank(MPI_COMM_WORLD, &rank);
  return static_cast<unsigned>(rank);
}

inline unsigned world_size() {
  int size = 0;
  MPI_Comm_size(MPI_COMM_WORLD, &size);
  return static_cast<unsigned>(size);
}

/// Returns the result in the order of the options. `nodes` has each rank's, and is empty for one.
inline Bytes reference_on_nodes(DType dtype, const std::vector<Bytes>& inputs,
                                const mpi::Options& options, const std::vector<unsigned>& nodes) {
  const SumOrder order = options.order == SumOrder::node ? SumOrder::rank : options.order;
  std::vector<std::vector<Bytes>> by_node;
  std::map<unsigned, std::size_t> numbers;
  for (std::size_t r = 0; r < nodes.size(); ++r) {
    by_node.resize(
        std::max(by_node.size(), numbers.try_emplace(nodes[r], numbers.size()).first->second + 1));
    by_node[numbers[nodes[r]]].push_back(inputs[r]);
  }
  std::vector<Bytes> terms = inputs;
  if (options.order == SumOrder::node && by_node.size() > 1) {
    // Negative zeros change no sum, and make the divisor the number of ranks.
    Bytes zeros(inputs[0].size());
    for (std::size_t at = element_size(dtype); at <= zeros.size(); at += element_size(dtype))
      zeros[at - 1] = 0x80;
    for (std::size_t k = 0; k < terms.size(); ++k)
      terms[k] = k < by_node.size() ? reference(dtype, by_node[k], order, false) : zeros;
  }
  Bytes result = reference(dtype, terms, order, options.mean);
  if (dtype != DType::f16 || !options.mean) return result;

  // Means that are not finite are taken again in f32, and count if they are finite then.
  using Half = Numbers<DType::f16>;
  std::vector<std::size_t> again;
  for (std::size_t i = 0; i < result.size() / 2; ++i)
    if (!std::isfinite(Half::get(result, i))) again.push_back(i);
  std::vector<Bytes> floats(inputs.size(), Bytes(4 * again.size()));
  for (std::size_t r = 0; r < inputs.size(); ++r)
    for (std::size_t k = 0; k < again.size(); ++k)
      Numbers<DType::f32>::put(floats[r], k, Half::get(inputs[r], again[k]));
  if (again.empty()) return result;
  const Bytes means = reference_on_nodes(DType::f32, floats, options, nodes);
  for (std::size_t k = 0; k < again.size(); ++k) {
    const float mean = Half::round(Numbers<DType::f32>::get(means, k));
    if (std::isfinite(mean)) Half::put(result, again[k], mean);
  }
  return result;
}

/// These options code every call, also within a node.
inline constexpr CompressOptions kCoded{.level = 0};

/// A buffer of this rank and what an all-reduce makes of it.
struct Problem {
  DType dtype = DType::f32;
  std::uint64_t count = 0;
  mpi::Options options = {};
  Bytes input = {}, expected = {};

  Problem(DType type, std::uint64_t n, const mpi::Options& chosen, std::uint64_t seed,
          const std::vector<unsigned>& nodes = {})
      : dtype(type), count(n), options(chosen) {
    std::vector<BucketTensor> tensors = options.tensors;
    if (tensors.empty()) tensors = {{{n}}};
    std::vector<Bytes> inputs;
    for (unsigned r = 0; r < world_size(); ++r)
      inputs.push_back(draw_values(dtype, tensors, 1000 * seed + r));
    input = inputs[world_rank()];
    expected = reference_on_nodes(dtype, inputs, options, nodes);
  }
  MPI_Count mpi_count() const { return static_cast<MPI_Count>(count); }
  mpi::Request start(void* buffer, MPI_Comm comm = MPI_COMM_WORLD) const {
    return mpi::iallreduce(MPI_IN_PLACE, buffer, mpi_count(), dtype, MPI_SUM, comm, options);
  }
  mpi::AllreduceStats run(void* buffer, MPI_Comm comm = MPI_COMM_WORLD) const {
    return mpi::allreduce(MPI_IN_PLACE, buffer, mpi_count(), dtype, MPI_SUM, comm, options);
  }
  void expect_right(MPI_Comm comm = MPI_COMM_WORLD) const {
    Bytes buffer = input;
    run(buffer.data(), comm);
    EXPECT_TRUE(buffer == expected) << dtype_name(dtype) << ", " << count << " elements";
  }
};

/// The message of an error, if a call threw one that all ranks have alike.
template <typename Function>
std::string common_error(ErrorKind kind, Function call) {
  std::string text = "no error";
  ErrorKind found = kind;
  try {
    call();
  } catch (const Error& error) {
    text = error.what();
    found = error.kind();
  }
  EXPECT_STREQ(error_kind_name(found), error_kind_name(kind)) << text;
  std::string first = text;
  first.resize(1000);
  MPI_Bcast(first.data(), static_cast<int>(first.size()), MPI_CHAR, 0, MPI_COMM_WORLD);
  EXPECT_EQ(text, std::string(first.c_str())) << "ranks have other errors";
  return text;
}

/// What MPI was asked for, and what is to become of messages (interposed.cc).
struct Interposed {
  std::atomic<int> duplicates{0}, frees{0};
  /// Messages of the streams. `texts` are the sends that carry no data.
  std::atomic<std::int64_t> sends{0}, receives{0}, texts{0};
  /// Sends on the other communicator, and where the last uncoded one has come from.
  std::atomic<std::int64_t> ballots{0}, uncoded_sends{0};
  std::atomic<const void*> last_uncoded{nullptr};
  /// Sends, receives, probes and tests that did not come from the main thread.
  std::atomic<int> calls_from_other_threads{0};
  std::atomic<int> nonblocking_allreduces{0};
  /// Calls of MPI_Testall that began during another. Lingering in them makes that likely.
  std::atomic<int> concurrent_tests{0};
  std::atomic<bool> lingers_in_tests{false};
  /// May change or cut a message of the data streams; `message` counts those to one rank.
  std::function<void(unsigned to, std::uint64_t message, Bytes& bytes)> tamper;
};
Interposed& interposed();
/// Starts to count messages anew, with another tampering.
void tamper_with(std::function<void(unsigned, std::uint64_t, Bytes&)> tamper);

}  // namespace gradwire::testing
