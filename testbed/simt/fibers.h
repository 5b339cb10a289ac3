// A warp's lanes as fibers of the calling thread.
#pragma once

#include <array>
#include <cstdint>
#include <functional>

namespace simt_on_cpu {

inline constexpr std::uint32_t kFibers = 32;

/// Calls the function on every lane, and returns when all have ended.
void run_warp(std::uint32_t seed, const std::function<void()>& function);

std::uint32_t running_lane();

/// Waits for all lanes, and returns their values. It aborts unless all name the same operation.
const std::array<std::uint32_t, kFibers>& meet(char operation, std::uint32_t value);

}  // namespace simt_on_cpu
