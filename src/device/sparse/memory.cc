#include "device/sparse/memory.h"

#include <algorithm>

#include "feedback/gradient.h"

namespace gradwire::device::sparse {

static_assert(kRun == feedback::kRunValues && kLanes == feedback::Lanes().size());

Memory::~Memory() {
  for (const Address floats : unused_) device_->free(floats, stream_);
}

Address Memory::allocate(std::size_t count) {
  const std::scoped_lock lock(mutex_);
  return device_->allocate(count * sizeof(float), stream_);
}

void Memory::free(Address floats) noexcept {
  const std::scoped_lock lock(mutex_);
  const std::span rows(&waiting_.rows[0], waiting_.count);
  const auto reads = [=](const BlendRow& row) { return row.own == floats || row.other == floats; };
  const auto writes = [=](const BlendRow& row) { return row.to == floats; };
  if (std::ranges::any_of(rows, reads) || std::ranges::any_of(rows, writes)) {
    unused_.push_back(floats);
  } else {
    device_->free(floats, stream_);
  }
}

void Memory::blend(const Blend& blend) {
  const std::scoped_lock lock(mutex_);
  const auto depends_on = [&blend](const BlendRow& row) {
    return row.to == blend.to || row.to == blend.own || row.to == blend.other ||
           row.own == blend.to || row.other == blend.to;
  };
  const std::span rows(&waiting_.rows[0], BlendLaunch::kMostRows);
  if (waiting_.count == rows.size() || std::ranges::any_of(rows.first(waiting_.count), depends_on))
    flush();
  rows[waiting_.count++] = {
      .first_run = waiting_runs_,
      .count = row_of({}, blend.count).count,
      .to = blend.to,
      .own = blend.own,
      .other = blend.other,
      .own_factor = blend.own_factor,
      .other_factor = blend.other_factor,
      .adds = blend.adds,
  };
  waiting_runs_ += static_cast<u32>(divide_up(blend.count, kRun));
}

void Memory::flush() {
  const std::scoped_lock lock(mutex_);
  if (waiting_runs_ > 0) device_->run("blend", waiting_runs_, &waiting_, stream_);
  waiting_.count = waiting_runs_ = 0;
  for (const Address floats : std::exchange(unused_, {})) device_->free(floats, stream_);
}

void Memory::on(Stream stream, const std::function<void()>& work) {
  const std::scoped_lock lock(mutex_);
  flush();
  const auto put_back = [this](Stream* usual) { stream_ = *usual; };
  std::swap(stream, stream_);
  const std::unique_ptr<Stream, decltype(put_back)> usual(&stream, put_back);
  work();
  flush();
}

void Memory::swap_streams() {
  const std::scoped_lock lock(mutex_);
  flush();
  if (apart_) std::swap(stream_, *apart_);
}

Address Memory::create(std::size_t count, std::span<const float> values) {
  const std::scoped_lock lock(mutex_);
  const Stream stream = apart_.value_or(stream_);
  const Address floats = device_->allocate(count * sizeof(float), stream);
  values.empty() ? device_->clear(floats, count * sizeof(float), stream)
                 : device_->copy(floats, address_of(values.data()), values.size_bytes(), stream);
  if (apart_ || !values.empty()) device_->wait(stream);
  return floats;
}

void Memory::download(std::span<float> values, Address from) {
  const std::scoped_lock lock(mutex_);
  flush();
  device_->copy(address_of(values.data()), from, values.size_bytes(), stream_);
  device_->wait(stream_);
}

double Memory::squared_norm(Address floats, std::size_t count) {
  return squared_norms(std::array{row_of({.address = floats, .dtype = DType::f32}, count)})[0];
}

std::vector<double> Memory::squared_norms(std::span<const Row> rows) {
  if (rows.empty()) return {};
  const std::scoped_lock lock(mutex_);
  flush();
  Table table(*device_, rows, 1);
  Launch launch{};
  launch.message_bytes = sizeof(MessageHeader);
  Cursor size(0);
  table.place(launch, size);
  const DeviceBuffer scratch(*device_, size.end(), stream_);
  Cursor places(scratch.address());
  table.place(launch, places);
  table.begin(launch, stream_);
  table.run("measure", launch, stream_);
  device_->wait(stream_);
  table.note_finished();
  std::vector<double> squares(rows.size());
  std::ranges::transform(table.findings(), squares.begin(), &TensorFinding::squares);
  return squares;
}

Reserve Memory::enter_reserve() {
  const std::scoped_lock lock(mutex_);
  flush();
  if (in_reserve_++ == 0) device_->clear(reserve_.address(), sizeof(u64), stream_);
  return {.address = reserve_.address(), .capacity = (reserve_.size() - sizeof(u64)) / 4};
}

void Memory::leave_reserve() {
  const std::scoped_lock lock(mutex_);
  --in_reserve_;
}

}  // namespace gradwire::device::sparse
