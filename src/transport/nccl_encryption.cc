#include "transport/nccl_encryption.h"

#include <algorithm>
#include <cstring>
#include <dlfcn.h>
#include <link.h>
#include <span>
#include <string>
#include <vector>

#include "base/environment.h"

namespace gradwire::transport {
namespace {

constexpr const char* kSetEncryption = "ncclSetEncryption";
/// Only a build without a TLS backend has this part of a warning. If a release rewords it, that
/// release counts as able to encrypt.
constexpr std::string_view kLacksTls = "was built without TLS support";

/// The program, or a library that it has loaded.
struct LoadedObject {
  std::string path;                        ///< empty for the program
  std::vector<std::string_view> segments;  ///< with its code and constants

  bool holds(const void* address) const {
    return std::ranges::any_of(segments, [&](std::string_view segment) {
      return reinterpret_cast<std::uintptr_t>(address) -
                 reinterpret_cast<std::uintptr_t>(segment.data()) <
             segment.size();
    });
  }

  bool contains(std::string_view text) const {
    return std::ranges::any_of(segments, [&](std::string_view segment) {
      return ::memmem(segment.data(), segment.size(), text.data(), text.size()) != nullptr;
    });
  }

  bool exports(const char* symbol) const {
    void* const handle = ::dlopen(path.empty() ? nullptr : path.c_str(), RTLD_LAZY | RTLD_NOLOAD);
    if (handle == nullptr) return false;
    const bool is_own = holds(::dlsym(handle, symbol));  // That also searches its dependencies.
    ::dlclose(handle);
    return is_own;
  }
};

int note_object(dl_phdr_info* info, std::size_t /*size*/, void* objects) {
  LoadedObject& object = static_cast<std::vector<LoadedObject>*>(objects)->emplace_back();
  object.path = info->dlpi_name;
  for (const auto& header : std::span(info->dlpi_phdr, info->dlpi_phnum)) {
    // NOLINTNEXTLINE(bugprone-signed-bitwise): The flags are macros of elf.h.
    const bool is_constant = (header.p_flags & (PF_R | PF_W)) == PF_R;
    if (header.p_type != PT_LOAD || !is_constant) continue;
    // NOLINTNEXTLINE(performance-no-int-to-ptr): The loader states addresses as numbers.
    const auto* const start = reinterpret_cast<const char*>(info->dlpi_addr + header.p_vaddr);
    object.segments.emplace_back(start, header.p_filesz);
  }
  return 0;
}

bool can_encrypt(const LoadedObject& object, const void* nccl_code) {
  // Searching all of a release takes long, so that is left for one that hides its symbols.
  const bool has_function = object.exports(kSetEncryption) ||
                            (object.holds(nccl_code) && !object.exports("ncclGetVersion") &&
                             object.contains(kSetEncryption));
  return has_function && !object.contains(kLacksTls);
}

}  // namespace

bool must_respect_nccl_encryption(const void* nccl_code) {
  if (parse_switch(setting_value(kCleartextVariable)) == true) return false;
  std::vector<LoadedObject> objects;
  ::dl_iterate_phdr(note_object, &objects);
  return std::ranges::any_of(
      objects, [&](const LoadedObject& object) { return can_encrypt(object, nccl_code); });
}

}  // namespace gradwire::transport
