#include "device/sparse/table.h"

#include <algorithm>
#include <cmath>
#include <limits>

#include "base/fail.h"

namespace gradwire::device::sparse {

Table::Table(Device& device, std::span<const Row> rows, u32 parties)
    : device_(&device),
      rows_(device.take_pinned<Row>(rows.size())),
      findings_(device.take_pinned<TensorFinding>(rows.size())),
      obstacles_(device.take_pinned<u32>(parties)) {
  std::ranges::copy(rows, rows_.begin());
  for (Row& row : rows_) row.first_run = std::exchange(runs_, runs_ + (row.count - 1) / kRun + 1);
}

Table::~Table() {
  if (is_queued_) return;
  device_->give_back(rows_);
  device_->give_back(findings_);
  device_->give_back(obstacles_);
}

void Table::place(Launch& launch, Cursor& scratch) const {
  launch.tensors = static_cast<u32>(rows_.size());
  launch.parties = static_cast<u32>(obstacles_.size());
  launch.findings = address_of(findings_.data());
  launch.obstacles = address_of(obstacles_.data());
  launch.rows = scratch.take(rows_.size_bytes());
  launch.tops = scratch.take(sizeof(u16) * kLines * runs_);
  launch.lacks = scratch.take(sizeof(u32));
  launch.progress = scratch.take(sizeof(Progress) * rows_.size());
  launch.nodes = scratch.take(sizeof(Node) * 2 * runs_);
  launch.messages = scratch.take(launch.message_bytes * launch.parties);
}

void Table::begin(const Launch& launch, Stream stream) {
  is_queued_ = true;
  device_->copy(launch.rows, address_of(rows_.data()), rows_.size_bytes(), stream);
  const Address end = launch.messages + (launch.party + 1) * launch.message_bytes;
  device_->clear(launch.lacks, end - launch.lacks, stream);
}

Row row_of(Elements values, u64 count) {
  if (count > std::numeric_limits<u32>::max())
    fail(ErrorKind::limit, "a tensor has {} values, at most 2^32 - 1 allowed", count);
  Row row{};
  row.count = static_cast<u32>(count);
  row.gradient = values;
  row.is_exact = true;
  row.spike_limit = HUGE_VAL;
  return row;
}

}  // namespace gradwire::device::sparse
