#include "base/simd/simd.h"

#include <algorithm>
#include <cstdlib>
#include <string>

#include "base/environment.h"
#include "base/fail.h"

namespace gradwire::simd {
namespace {

constexpr const char* kVariable = "GRADWIRE_CPU";

bool has_avx2() noexcept {
#ifdef GRADWIRE_HAS_AVX2
  __builtin_cpu_init();  // this may run before the constructors of the compiler's own library
  return __builtin_cpu_supports("avx2") && __builtin_cpu_supports("bmi") &&
         __builtin_cpu_supports("bmi2");
#else
  return false;
#endif
}

bool deposits_fast() noexcept {
#ifdef GRADWIRE_HAS_AVX2
  __builtin_cpu_init();
  return !__builtin_cpu_is("znver1") && !__builtin_cpu_is("znver2");
#else
  return false;
#endif
}

Target best_target() noexcept {
#ifdef GRADWIRE_HAS_NEON
  constexpr Target kBaseline = Target::neon;
#else
  constexpr Target kBaseline = Target::scalar;
#endif
  return has_avx2() ? Target::avx2 : kBaseline;
}

/// The target that GRADWIRE_CPU names, or the best one.
Target first_choice() noexcept {
  if (name(Target::scalar) == setting_value(kVariable)) return Target::scalar;
  return best_target();
}

std::string names() {
  std::string list;
  for (const Target target : targets())
    list += (list.empty() ? "" : ", ") + std::string(name(target));
  return list;
}

bool is_known(const std::string& wanted) {
  if (wanted.empty()) return true;
  const std::vector<Target> all = targets();
  return std::any_of(all.begin(), all.end(), [&](Target target) { return name(target) == wanted; });
}

}  // namespace

/// Target::scalar until the program's start has come to it.
std::atomic<Target> internal::chosen{first_choice()};
const bool internal::fast_deposit = deposits_fast();

std::vector<Target> targets() {
  std::vector<Target> all{Target::scalar};
  if (best_target() != Target::scalar) all.push_back(best_target());
  return all;
}

std::string_view name(Target target) noexcept {
  if (target == Target::neon) return "neon";
  return target == Target::avx2 ? "avx2" : "scalar";
}

void use(Target target) {
  const std::vector<Target> all = targets();
  if (std::find(all.begin(), all.end(), target) == all.end())
    fail(ErrorKind::invalid_argument, "this CPU does not support {}; available: {}", name(target),
         names());
  internal::chosen = target;
}

void check_environment() {
  static const bool known = is_known(setting_value(kVariable));
  if (!known)
    fail(ErrorKind::invalid_argument, "{}=\"{}\" is not available; this CPU supports {}", kVariable,
         std::getenv(kVariable), names());
}

}  // namespace gradwire::simd
