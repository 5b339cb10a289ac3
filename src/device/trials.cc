#include "device/trials.h"

#include <chrono>
#include <cmath>
#include <random>

#include "base/fail.h"
#include "base/number.h"
#include "device/exchange.h"
#include "device/message.h"
#include "device/sparse/bucket.h"
#include "exchange/exact/addition.h"

namespace gradwire::device {
namespace {

using HostBytes = std::vector<u8>;

/// Of every four tiles, the second has zeros and the third has short fractions.
HostBytes made_up_gradient(DType dtype, std::size_t count) {
  std::minstd_rand random(count);
  HostBytes bytes(count * element_size(dtype));
  with_number(dtype, [&]<class Type>(Type) {
    for (std::size_t i = 0; i < count; ++i) {
      const std::size_t kind = i / kTile % 4;
      auto value = static_cast<float>(static_cast<double>(random()) * 0x1p-30 - 1);
      if (kind == 1 && random() % 3 == 0) value = 0;
      if (kind == 2) value = round_to_bf16(value) + round_to_bf16(value * value);
      Type::store(&bytes[i * Type::kBytes], value);
    }
  });
  return bytes;
}

/// An all-reduce with a second party that has the same values: each message comes back.
class EchoedSum {
 public:
  EchoedSum(Device& device, Stream stream, DType dtype, u64 count)
      : device_(&device), stream_(stream), dtype_(dtype), count_(count) {}

  void run(Address values, Address sums) {
    Exchange exchange(*device_, series_,
                      {.dtype = dtype_, .input = values, .output = sums, .count = count_});
    if (!workspace_) {
      workspace_.emplace(*device_, exchange.workspace_bytes(), stream_);
      device_->clear(workspace_->address(), workspace_->size(), stream_);
    }
    const Address workspace = workspace_->address();
    for (bool is_done = false; !is_done; is_done = exchange.check()) {
      while (const std::optional<Move> move = exchange.next(workspace, stream_)) {
        const PeerMove& peer = move->front();
        device_->copy(workspace + peer.receive_at, workspace + peer.send_at, peer.send_bytes,
                      stream_);
      }
      device_->wait(stream_);
    }
  }

 private:
  Device* device_;
  Stream stream_;
  DType dtype_;
  u64 count_;
  Series series_;
  std::optional<DeviceBuffer> workspace_;
};

bool has_the_hosts_results(Device& device, Stream stream, DType dtype) {
  constexpr std::size_t kCount = 3 * kTile + 77;
  const HostBytes values = made_up_gradient(dtype, kCount);
  HostBytes sums(values.size());
  const std::array parties{values.data(), values.data()};
  exchange::add_values({.dtype = dtype, .world = 2, .mean = false}, 0, parties, kCount,
                       sums.data());

  const DeviceBuffer input(device, values.size(), stream);
  const DeviceBuffer output(device, values.size(), stream);
  const DeviceBuffer message(device, message_bound(dtype, kCount), stream);
  const auto result = [&] {
    HostBytes found(values.size());
    device.copy(address_of(found.data()), output.address(), found.size(), stream);
    device.wait(stream);
    return found;
  };
  device.copy(input.address(), address_of(values.data()), values.size(), stream);
  MessageCoder coder(device, dtype, kCount, stream);
  coder.encode(input.address(), message.address());
  coder.decode(message.address(), coder.finish(), output.address());
  coder.finish();
  if (result() != values) return false;
  EchoedSum(device, stream, dtype, kCount).run(input.address(), output.address());
  return result() == sums;
}

/// Two steps of a single party, on a tensor that takes two levels of its tree.
bool selects_as_the_host(Device& device, Stream stream, DType dtype) {
  constexpr std::size_t kCount = 33 * sparse::kRun + 77;
  constexpr const char* kSpec = "dgc(exact=true,warmup=0,momentum=0.9,clip=1)";
  LossyState state(kSpec, 0, 1);
  LossyState host_state(kSpec, 0, 1);
  const LossyBucket plan(state, 0, dtype, {{.name = "weight", .shape = {kCount}}});
  LossyBucket on_host(host_state, 0, dtype, {{.name = "weight", .shape = {kCount}}});
  sparse::Bucket bucket(std::make_shared<sparse::Memory>(device, stream, sizeof(u64)));
  HostBytes means = made_up_gradient(dtype, kCount);
  HostBytes found(means.size());
  const DeviceBuffer values(device, means.size(), stream);
  device.copy(values.address(), address_of(means.data()), means.size(), stream);
  for (u32 step = 0; step < 2; ++step) {
    bucket.begin(state, plan, 0, {.values = {.address = values.address(), .dtype = dtype}});
    const DeviceBuffer workspace(device, bucket.workspace_bytes(), stream);
    while (bucket.next(workspace.address(), stream)) continue;
    device.copy(address_of(found.data()), values.address(), found.size(), stream);
    device.wait(stream);
    on_host.reduce(means, step);
    if (!bucket.check() || found != means) return false;
    if (bucket.mean_norms().at(0).second != on_host.mean_norms().at(0)) return false;
    state.end_step(true);
    host_state.end_step(true);
  }
  return true;
}

}  // namespace

void check_kernels(Device& device, Stream stream) {
  for (const DType dtype : {DType::bf16, DType::f16, DType::f32}) {
    std::string problem = "their results differ from the host's";
    try {
      // The dtype changes only how the sparse kernels load and store.
      if (has_the_hosts_results(device, stream, dtype) &&
          (dtype != DType::bf16 || selects_as_the_host(device, stream, dtype)))
        continue;
    } catch (const Error& error) {
      problem = error.what();
    }
    fail(ErrorKind::unsupported, "the kernels for {} have failed their check: {}",
         dtype_name(dtype), problem);
  }
}

double measure_kernels(Device& device, Stream stream) {
  constexpr std::size_t kBytes = std::size_t{16} << 20U;
  constexpr double kLongEnough = 0.01;
  const HostBytes pattern = made_up_gradient(DType::bf16, std::size_t{64} * kTile);
  const DeviceBuffer values(device, kBytes, stream);
  for (std::size_t at = 0; at < kBytes; at += pattern.size())
    device.copy(values.address() + at, address_of(pattern.data()), pattern.size(), stream);
  EchoedSum sum(device, stream, DType::bf16, kBytes / 2);
  double best = INFINITY;
  for (int run = 0; run < 5; ++run) {
    const auto began = std::chrono::steady_clock::now();
    sum.run(values.address(), values.address());
    best = std::min(
        best, std::chrono::duration<double>(std::chrono::steady_clock::now() - began).count());
    if (run > 0 && best > kLongEnough) break;
  }
  return best / kBytes;
}

}  // namespace gradwire::device
