// Jobs that gather frozen weights for a minute, on a long path that does not change.
//
// References leave nothing to measure, so the sender's estimate of the rate rises until it sends
// some weights whole. These jobs bound the time that this costs.
#pragma once

#include "program.h"

namespace gradwire::simulator {

/// Compression alone leaves two thirds of the bytes. The rest allows for the round trips.
inline constexpr double kMinSpeedOfPlainSockets = 1.3;
/// Over the first 32 seeds, the jobs with hints average 0.62 of the speed of references alone. They
/// would average 0.51 if each of several overlapping replies aged the rate.
inline constexpr double kMinMeanSpeedOfReferences = 0.58;
inline constexpr std::size_t kMinJobsForMean = 16;

struct SteadySpeeds {
  double of_references = 0;  ///< This job would take a round trip for each of NCCL's buffers.
  double of_plain_sockets = 0;
};

Program draw_steady_path_program(Seed& seed);
SteadySpeeds measure_steady_speeds(Seed& seed, const Program& program);
std::string describe_steady_path(const Program& program);

}  // namespace gradwire::simulator
