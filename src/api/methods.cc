#include "gradwire/methods.h"

#include "methods/registry.h"

namespace gradwire {

std::span<const Method> methods() { return lossy::registered_codecs(); }

std::span<const Method> specs() { return lossy::registered_specs(); }

SpecInfo describe_spec(std::string_view spec) {
  return lossy::info_of(lossy::parse_spec(spec, lossy::Defaults::tuned));
}

}  // namespace gradwire
