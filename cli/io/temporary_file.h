// The files that outputs are written to before they get their names.
#pragma once

#include <string>

namespace gradwire::cli {

struct TemporaryFile {
  int descriptor = -1;  ///< locked, which tells other programs that the file is in use
  std::string path;
};

/// Creates a file beside `path`. Its name follows from `path`, so a repeated command finds and
/// removes what a killed one has left without listing the folder. On failure the descriptor is
/// negative, and errno is set. Call it under a SignalPause.
TemporaryFile create_temporary_for(const std::string& path);

bool is_temporary_name(std::string_view name);

/// Removes all temporary files that killed programs have left beside a file; those in use stay.
void remove_leftovers(const std::string& path);

/// False if another file has taken this path, which can happen where locks are local to a machine.
bool is_open_at(int descriptor, const std::string& path);

/// Renames the file. On a mount that cannot, copies and removes it, unless `is_atomic` is set and
/// `path` exists. Returns false, with errno set, on failure.
bool move_into_place(const std::string& temporary, const std::string& path, bool is_atomic);

}  // namespace gradwire::cli
