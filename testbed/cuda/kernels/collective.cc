#include "collective.h"

#include <stdexcept>
#include <string>

namespace cuda_on_cpu {

Collective::Kind Collective::kind_named(std::string_view name) {
  if (name == "all_reduce") return Kind::all_reduce;
  if (name == "all_gather") return Kind::all_gather;
  if (name == "reduce_scatter") return Kind::reduce_scatter;
  if (name == "broadcast") return Kind::broadcast;
  if (name == "reduce") return Kind::reduce;
  throw std::invalid_argument("unknown collective " + std::string(name));
}

}  // namespace cuda_on_cpu
