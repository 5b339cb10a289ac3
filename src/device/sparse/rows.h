// Turns what the host has decided for a tensor's step into a row of the kernels' table.
#pragma once

#include "device/sparse/memory.h"
#include "lossy/coder/coder.h"

namespace gradwire::device::sparse {

/// Returns why the kernels cannot run this state's methods, or nothing if they can.
std::string why_not_on_device(const LossyState& state);

/// Begins a tensor's step, and moves its state to the device. The mean momentum of an exact tensor
/// goes to `next`, which the caller keeps for later steps.
void begin_tensor(Row& row, lossy::TensorCoder& coder, const lossy::CoderStep& step,
                  const std::shared_ptr<Memory>& memory,
                  std::shared_ptr<feedback::StateArray>& next);

/// Gives the rows' sections their places, and returns the bytes of the message.
u64 lay_out_message(std::span<Row> rows);

/// Of a section that has its place.
u64 value_bytes(const Section& section);
u64 section_bytes(const Section& section);

}  // namespace gradwire::device::sparse
