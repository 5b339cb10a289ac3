// What a rehearsal tells the user, from the logs that src/nccl/rehearsal_log.h describes.
#pragma once

#include <filesystem>
#include <string>

namespace gradwire::cli {

/// Returns whole lines. Throws Error if a log in the folder cannot be read.
std::string summarize_rehearsal(const std::filesystem::path& folder, bool has_job_failed);

}  // namespace gradwire::cli
