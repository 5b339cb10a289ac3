// The tensors of local files, found by their content, for a checkout to continue from.
#pragma once

#include <cstdint>
#include <deque>
#include <map>
#include <set>
#include <string>

#include "formats/source.h"
#include "io/input_bytes.h"

namespace gradwire::cli {

class LocalTensors {
 public:
  /// Does nothing for a file that is absent or cannot be read: the store has everything too.
  void add_file(const std::string& path);
  /// Adds a file, or the files of a folder that are named like weights.
  void add_model(const std::string& path);
  /// An entry with this size and XXH3-64 hash, or null. The name only tells where to look first.
  const SourceTensor* find(const std::string& name, std::uint64_t bytes, std::uint64_t hash);
  /// The tensor with this name and size in the file that has `neighbor`, without reading it. Null
  /// if there is none, or if find() has hashed it already.
  const SourceTensor* unread_beside(const SourceTensor& neighbor, const std::string& name,
                                    std::uint64_t bytes) const;

 private:
  void add_source(Source source);

  std::set<std::string> paths_;
  std::deque<InputBytes> files_;
  std::deque<Source> sources_;
  std::map<const SourceTensor*, const Source*> owners_;
  std::multimap<std::pair<std::uint64_t, std::string>, const SourceTensor*>
      unhashed_;  ///< by size and name
  std::map<std::pair<std::uint64_t, std::uint64_t>, const SourceTensor*>
      hashed_;  ///< by size and hash
};

}  // namespace gradwire::cli
