// The codec's kernels on a GPU, beside a copy and nvCOMP's ANS. `make bench-gpu` builds and runs
// it.
//
//   gpu_kernels_bench FILE.safetensors...
//
// Each file's values are repeated to 25 MiB and to 1 GiB; neither codec looks for repeats. A time
// is the median between two CUDA events, behind a read that empties the L2 cache.
// nvCOMP gets the fastest of its settings. Its output stays scattered over its chunks, which a
// sender would still have to pack.
#include <algorithm>
#include <cuda_runtime.h>
#include <fstream>
#include <functional>
#include <iostream>
#include <numeric>

#include <nvcomp/ans.h>

#include "base/fail.h"
#include "device/message.h"
#include "device/trials.h"
#include "gradwire/safetensors.h"

namespace {

using namespace gradwire;
using namespace gradwire::device;

constexpr std::size_t kMiB = std::size_t{1} << 20U;

template <class Status>
void check(Status status) {
  if (status != Status{}) fail(ErrorKind::unsupported, "status {}", static_cast<int>(status));
}

Device& gpu() { return open_gpu(0, nullptr); }

struct Buffer : DeviceBuffer {
  explicit Buffer(std::size_t bytes)
      : DeviceBuffer(gpu(), std::max<std::size_t>(bytes, 8), nullptr) {}
  explicit Buffer(const std::vector<u64>& words) : Buffer(8 * words.size()) {
    gpu().copy(address(), address_of(words.data()), size(), nullptr);
  }

  template <class T = void>
  T* as() const {
    return static_cast<T*>(pointer_to(address()));
  }
  std::vector<u64> read(std::size_t skipped = 0) const {
    std::vector<u64> words((size() - skipped) / 8);
    check(cudaMemcpy(words.data(), as<char>() + skipped, 8 * words.size(), cudaMemcpyDefault));
    return words;
  }
};

double microseconds(const std::function<void()>& function) {
  const Buffer zeros(512 * kMiB);
  const Buffer message(message_bound(DType::bf16, zeros.size() / 2));
  MessageCoder reader(gpu(), DType::bf16, zeros.size() / 2, nullptr);
  gpu().clear(zeros.address(), zeros.size(), nullptr);
  cudaEvent_t began = nullptr;
  cudaEvent_t ended = nullptr;
  check(cudaEventCreate(&began));
  check(cudaEventCreate(&ended));
  std::array<float, 9> times{};
  for (float& milliseconds : times) {
    reader.encode(zeros.address(), message.address());
    check(cudaEventRecord(began));
    function();
    check(cudaEventRecord(ended));
    check(cudaEventSynchronize(ended));
    check(cudaEventElapsedTime(&milliseconds, began, ended));
  }
  reader.finish();
  check(cudaEventDestroy(began));
  check(cudaEventDestroy(ended));
  std::ranges::sort(times);
  return 1e3 * times[times.size() / 2];
}

struct Result {
  double size_fraction = 1;
  double encode_us = 1e9;
  double decode_us = 1e9;

  double total_us() const { return encode_us + decode_us; }
};

Result run_gradwire(DType dtype, const Buffer& values, const Buffer& back) {
  const std::size_t count = values.size() / element_size(dtype);
  const Buffer message(message_bound(dtype, count));
  MessageCoder coder(gpu(), dtype, count, nullptr);
  Result result;
  result.encode_us = microseconds([&] { coder.encode(values.address(), message.address()); });
  const std::size_t bytes = coder.finish();
  result.decode_us = microseconds([&] { coder.decode(message.address(), bytes, back.address()); });
  coder.finish();
  result.size_fraction = static_cast<double>(bytes) / static_cast<double>(values.size());
  return result;
}

Result run_nvcomp(const Buffer& values, const Buffer& back, std::size_t chunk,
                  const nvcompBatchedANSCompressOpts_t& options) {
  nvcompBatchedANSDecompressOpts_t decoding = nvcompBatchedANSDecompressDefaultOpts;
  decoding.data_type = options.data_type;
  decoding.max_sub_chunk_count = options.max_sub_chunk_count;
  decoding.states_per_lane = options.states_per_lane;
  decoding.skip_validate = 1;
  const std::size_t chunks = values.size() / chunk;
  const auto each = [&](u64 first, u64 step) {
    std::vector<u64> words(chunks);
    for (std::size_t i = 0; i < chunks; ++i) words[i] = first + i * step;
    return words;
  };
  std::size_t bound = 0;
  check(nvcompBatchedANSCompressGetMaxOutputChunkSize(chunk, options, &bound));
  bound = divide_up(bound, 256) * 256;
  const Buffer message(chunks * bound);
  const Buffer scratch(2 * values.size() + 64 * kMiB);
  const Buffer inputs(each(values.address(), chunk));
  const Buffer parts(each(message.address(), bound));
  const Buffer outputs(each(back.address(), chunk));
  const Buffer lengths(each(chunk, 0));
  const Buffer sizes(each(0, 0));
  const Buffer decoded(each(0, 0));
  const Buffer statuses(each(0, 0));
  Result result;
  result.encode_us = microseconds([&] {
    check(nvcompBatchedANSCompressAsync(inputs.as<void*>(), lengths.as<std::size_t>(), chunk,
                                        chunks, scratch.as(), scratch.size(), parts.as<void*>(),
                                        sizes.as<std::size_t>(), options,
                                        statuses.as<nvcompStatus_t>(), nullptr));
  });
  result.decode_us = microseconds([&] {
    check(nvcompBatchedANSDecompressAsync(parts.as<void*>(), sizes.as<std::size_t>(),
                                          lengths.as<std::size_t>(), decoded.as<std::size_t>(),
                                          chunks, scratch.as(), scratch.size(), outputs.as<void*>(),
                                          decoding, statuses.as<nvcompStatus_t>(), nullptr));
  });
  const std::vector<u64> bytes = sizes.read();
  result.size_fraction =
      std::reduce(bytes.begin(), bytes.end(), 0.0) / static_cast<double>(values.size());
  return result;
}

/// Compares the last MiB, and clears the output for the next contender.
void check_and_clear(const Buffer& values, const Buffer& back) {
  if (values.read(values.size() - kMiB) != back.read(back.size() - kMiB))
    fail(ErrorKind::corrupt, "a round trip has changed the values");
  gpu().clear(back.address(), back.size(), nullptr);
}

Result best_of_nvcomp(DType dtype, const Buffer& values, const Buffer& back) {
  nvcompBatchedANSCompressOpts_t options = nvcompBatchedANSCompressDefaultOpts;
  options.data_type = dtype == DType::f32 ? NVCOMP_TYPE_FLOAT32 : NVCOMP_TYPE_FLOAT16;
  options.states_per_lane = 2;
  Result best;
  for (const std::size_t chunk : {kMiB / 32, kMiB / 16, kMiB / 8, kMiB / 4}) {
    for (const u8 parts : {u8{4}, u8{8}, u8{16}}) {
      for (const u8 sampling : {u8{0}, u8{3}}) {
        options.max_sub_chunk_count = parts;
        options.histogram_reduction_log2 = sampling;
        const Result result = run_nvcomp(values, back, chunk, options);
        check_and_clear(values, back);
        if (result.total_us() < best.total_us()) best = result;
      }
    }
  }
  return best;
}

void print_rows(const std::filesystem::path& path) {
  const std::optional<safetensors::Header> header = safetensors::read_header(path);
  if (!header) fail(ErrorKind::invalid_argument, "{} is not a safetensors file", path.string());
  const DType dtype = parse_dtype(header->entries.at(0).dtype);
  std::ifstream file(path, std::ios::binary);
  file.seekg(static_cast<std::streamoff>(header->bytes.size()));
  const std::string sample(std::istreambuf_iterator<char>(file), {});
  for (const std::size_t size : {25 * kMiB, 1024 * kMiB}) {
    const Buffer values(size);
    const Buffer back(size);
    for (std::size_t at = 0; at < size; at += sample.size())
      gpu().copy(values.address() + at, address_of(sample.data()),
                 std::min(sample.size(), size - at), nullptr);
    const Result ours = run_gradwire(dtype, values, back);
    check_and_clear(values, back);
    const Result peer = best_of_nvcomp(dtype, values, back);
    const double copy_us =
        microseconds([&] { gpu().copy(back.address(), values.address(), size, nullptr); });
    std::cout << formatted(
                     "| {} | {} | {:.3f} | {:.0f} | {:.0f} | {:.3f} | {:.0f} | {:.0f} | {:.2f} | "
                     "{:.2f} |\n",
                     path.stem().string(), size / kMiB, ours.size_fraction, ours.encode_us,
                     ours.decode_us, peer.size_fraction, peer.encode_us, peer.decode_us,
                     ours.total_us() / peer.total_us(), ours.total_us() / (2 * copy_us))
              << std::flush;
  }
}

}  // namespace

int main(int count, char** arguments) try {
  cudaDeviceProp properties{};
  check(cudaGetDeviceProperties(&properties, 0));
  cudaMemPool_t pool = nullptr;
  u64 kept = ~u64{0};
  check(cudaDeviceGetDefaultMemPool(&pool, 0));
  check(cudaMemPoolSetAttribute(pool, cudaMemPoolAttrReleaseThreshold, &kept));
  std::cout << formatted(
      "{}: a two-node all-reduce of 16 MiB spends {:.0f} us beside the link.\n\n",
      std::string(properties.name), 1e6 * 16 * kMiB * measure_kernels(gpu(), nullptr));
  std::cout
      << "| Values | MiB | Size | Encode, us | Decode, us | nvCOMP: size | Encode, us | Decode, us "
         "| Time over nvCOMP's | Over two copies |\n|---|--:|--:|--:|--:|--:|--:|--:|--:|--:|\n";
  for (int i = 1; i < count; ++i) print_rows(arguments[i]);
} catch (const std::exception& error) {
  std::cerr << "gpu_kernels_bench: " << error.what() << '\n';
  return 1;
}
