// Runs a job in a child process, so that the command can go on after it.
#pragma once

#include <functional>

namespace gradwire::cli {

/// Calls `start` in a child process, which exits with its result, and returns the status of
/// waitpid(). Signals to this process are passed on, and the child dies with it.
int run_in_child(const std::function<int()>& start);

/// Ends this process with the signal of that status, if it has one, or returns its exit code.
int end_like(int status);

}  // namespace gradwire::cli
