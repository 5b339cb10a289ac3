#include "library.h"

#include <array>
#include <cctype>
#include <cerrno>
#include <cstring>
#include <dlfcn.h>
#include <elf.h>
#include <fstream>
#include <span>
#include <string_view>
#include <system_error>
#include <vector>

#include <sys/mman.h>

#include "stand_ins.h"

namespace nccl_on_cpu {
namespace {

class ElfFile {
 public:
  explicit ElfFile(const std::string& path) : file_(path, std::ios::binary) {
    file_.exceptions(std::ios::failbit);
    const auto header = read<Elf64_Ehdr>(0, sizeof(Elf64_Ehdr)).front();
    sections_ = read<Elf64_Shdr>(header.e_shoff, header.e_shnum * sizeof(Elf64_Shdr));
  }

  const std::vector<Elf64_Shdr>& sections() const { return sections_; }
  const Elf64_Shdr& linked_to(const Elf64_Shdr& section) const {
    return sections_.at(section.sh_link);
  }

  template <class T>
  std::vector<T> entries(const Elf64_Shdr& section) {
    return read<T>(section.sh_offset, section.sh_size);
  }

 private:
  template <class T>
  std::vector<T> read(std::size_t offset, std::size_t size) {
    std::vector<T> values(size / sizeof(T));
    file_.seekg(static_cast<std::streamoff>(offset));
    file_.read(reinterpret_cast<char*>(values.data()), static_cast<std::streamsize>(size));
    return values;
  }

  std::ifstream file_;
  std::vector<Elf64_Shdr> sections_;
};

void overwrite(Address place, std::span<const std::byte> bytes) {
  constexpr std::size_t kPageBytes = 4096;
  const std::size_t skew = reinterpret_cast<std::uintptr_t>(place) % kPageBytes;
  if (mprotect(place - skew, skew + bytes.size(), PROT_READ | PROT_WRITE | PROT_EXEC) != 0) {
    throw std::system_error(errno, std::generic_category(), "making NCCL's code writable");
  }
  std::memcpy(place, bytes.data(), bytes.size());
}

/// The x86-64 instructions `mov rax, target` and `jmp rax`.
using Jump = std::array<std::uint8_t, 12>;
Jump jump_to(void* target) {
  Jump code{0x48, 0xb8, 0, 0, 0, 0, 0, 0, 0, 0, 0xff, 0xe0};
  std::memcpy(&code[2], static_cast<void*>(&target), sizeof target);
  return code;
}

bool is_cuda_runtime(const Elf64_Sym& symbol, std::string_view name) {
  return ELF64_ST_TYPE(symbol.st_info) == STT_FUNC && symbol.st_size >= sizeof(Jump) &&
         name.starts_with("cuda") && name.size() > 4 && std::isupper(name[4]) != 0;
}

void* driver_handle() {
  static char marker = 0;
  return &marker;
}

/// NCCL opens the driver's libraries at run time. All others, such as plugins, are the real ones.
void* open_library(const char* path, int flags) {
  const std::string_view name = path == nullptr ? "" : path;
  const bool is_driver = name.starts_with("libcuda.so") || name.starts_with("libnvidia-ml.so");
  return is_driver ? driver_handle() : dlopen(path, flags);
}

void* find_symbol(void* library, const char* name) {
  return library == driver_handle() ? stand_in(name) : dlsym(library, name);
}

void redirect_imports(ElfFile& file, const Elf64_Shdr& relocations, Address base) {
  const std::map<std::string_view, void*> replacements{
      {"dlopen", reinterpret_cast<void*>(open_library)},
      {"dlsym", reinterpret_cast<void*>(find_symbol)},
  };
  const Elf64_Shdr& table = file.linked_to(relocations);
  const auto symbols = file.entries<Elf64_Sym>(table);
  const auto names = file.entries<char>(file.linked_to(table));
  for (const Elf64_Rela& relocation : file.entries<Elf64_Rela>(relocations)) {
    const char* name = &names.at(symbols.at(ELF64_R_SYM(relocation.r_info)).st_name);
    if (const auto found = replacements.find(name); found != replacements.end()) {
      overwrite(base + relocation.r_offset, std::as_bytes(std::span(&found->second, 1)));
    }
  }
}

Address load(const std::string& path) {
  void* handle = dlopen(path.c_str(), RTLD_NOW);
  Dl_info info{};
  if (handle == nullptr || dladdr(dlsym(handle, "ncclGetVersion"), &info) == 0) {
    throw std::runtime_error(dlerror());
  }
  return static_cast<Address>(info.dli_fbase);
}

}  // namespace

Library::Library(const std::string& path) {
  Address base = load(path);
  ElfFile file(path);
  for (const Elf64_Shdr& section : file.sections()) {
    if (section.sh_type == SHT_RELA) redirect_imports(file, section, base);
    if (section.sh_type != SHT_SYMTAB) continue;
    const auto names = file.entries<char>(file.linked_to(section));
    for (const Elf64_Sym& symbol : file.entries<Elf64_Sym>(section)) {
      const std::string_view name = &names.at(symbol.st_name);
      if (name.starts_with("nccl")) symbols_.emplace(name, base + symbol.st_value);
      if (is_cuda_runtime(symbol, name)) {
        const Jump code = jump_to(stand_in(name));
        overwrite(base + symbol.st_value, std::as_bytes(std::span(code)));
      }
    }
  }
}

Address Library::symbol(const std::string& name) const {
  const auto found = symbols_.find(name);
  if (found == symbols_.end()) throw std::runtime_error("NCCL's symbol table lacks " + name);
  return found->second;
}

void Library::check(const std::string& operation, int result) const {
  if (result == 0) return;
  const auto describe = reinterpret_cast<const char* (*)(int)>(symbol("ncclGetErrorString"));
  throw std::runtime_error(operation + ": NCCL error " + std::to_string(result) + ", " +
                           describe(result));
}

int Library::version() const {
  int code = 0;
  call("ncclGetVersion", &code);
  return code;
}

}  // namespace nccl_on_cpu
