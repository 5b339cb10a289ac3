// Runs the product's kernels on a CPU: src/device/simt.h, with each lane on a fiber.
//
// A lane runs until its next call that involves the warp. Lanes and blocks take their turns in a
// seeded order, so a missing `sync` gives wrong results. Shared memory starts with arbitrary bytes.
#pragma once

#include <cstdint>
#include <functional>
#include <string_view>

namespace simt_on_cpu {

/// Takes a copy of the arguments of a kernel in GRADWIRE_EACH_KERNEL, and returns what runs it.
std::function<void()> prepare(std::string_view kernel, std::uint32_t blocks, const void* arguments,
                              std::uint32_t seed);

}  // namespace simt_on_cpu
