// Names the values of a pickle by the keys and indices that lead to them, joined with dots.
#pragma once

#include <functional>
#include <string>

#include "formats/pickle.h"

namespace gradwire::cli {

/// Calls `visit` for each value that `is_wanted`, once for every path to it without a cycle, the
/// shortest first. Does not look into such values. Returns false if there were too many paths; each
/// value has then still been visited once.
bool visit_paths(const Pickle& pickle, const std::function<bool(const PickleValue&)>& is_wanted,
                 const std::function<void(const PickleValue&, const std::string& path)>& visit);

}  // namespace gradwire::cli
