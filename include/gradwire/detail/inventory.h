// What a framework tells the library of its model, so that the library can copy, save and load it.
#pragma once

#include <cstdint>
#include <functional>
#include <optional>
#include <span>
#include <string>
#include <vector>

#include "gradwire/dtype.h"

namespace gradwire::mpi::detail {

// NOLINTBEGIN(readability-redundant-member-init): designated initializers may then omit them

/// A tensor in host memory. Its form describes its layout; see HostTensor.
struct HostValues {
  using Bytes = std::span<const std::uint8_t>;

  Bytes form = {};
  std::span<std::uint8_t> values = {};
  /// It takes another form and other values, and keeps the two views above alive.
  std::function<void(Bytes, Bytes)> assign = {};
};

/// A saved tensor has no repeated elements left out, and a loaded one keeps its precision.
enum class Purpose : std::uint8_t { copy, save, load };

/// A tensor of the program, which is brought to the host only when it is opened.
struct Place {
  std::string name;
  std::function<HostValues(Purpose)> open = {};
  std::optional<std::vector<std::int64_t>> shape = {};  ///< It is set if loading cannot change it.
  std::optional<DType> dtype = {};                      ///< It is set if loading cannot cast.
  std::string tied_to = {};  ///< A further name of a weight has its first name here.
};

/// Returns the number of the dtype in which a field of a state was saved, if it was. That is
/// kTypeOfWeight if the weight was saved in the same one.
using SavedType = std::function<std::optional<std::int64_t>(const std::string& field)>;
inline constexpr std::int64_t kTypeOfWeight = -1;

struct HeldWeight {
  std::string name;  ///< It is empty for a tensor that the model does not know.
  /// Returns the fields of its state. Given a SavedType, it first makes a state with those fields.
  std::function<std::vector<Place>(const SavedType&)> state = {};
};

struct HeldGroup {
  std::vector<Place> options = {};
  std::vector<HeldWeight> weights = {};
};

struct HeldOptimizer {
  std::string kind;
  bool is_opaque = false;  ///< Only `save` and `load` reach its state and options.
  std::vector<HeldGroup> groups = {};
  /// Where it `may_skip`, it can return nothing for an optimizer that cannot be saved.
  std::function<std::vector<std::uint8_t>(bool may_skip)> save = {};
  std::function<void(HostValues::Bytes)> load = {};
};

struct Inventory {
  std::vector<Place> weights = {};  ///< The parameters by number, and then their further names
  std::vector<Place> buffers = {};
  std::vector<Place> schedulers = {};  ///< These are the fields of all.
  std::vector<HeldOptimizer> optimizers = {};
};

// NOLINTEND(readability-redundant-member-init)

class Contents {
 public:
  Contents() = default;
  virtual ~Contents() = default;
  Contents(const Contents&) = delete;
  Contents& operator=(const Contents&) = delete;
  Contents(Contents&&) = delete;
  Contents& operator=(Contents&&) = delete;

  virtual Inventory inventory() = 0;
  /// Runs `work`, and turns the framework's exceptions into Errors.
  virtual std::string guard(const std::function<std::string()>& work) { return work(); }
};

}  // namespace gradwire::mpi::detail
