#include "mpi/transport/parameters.h"

#include <cstdlib>
#include <dlfcn.h>
#include <mpi.h>

namespace gradwire::mpi {

#ifdef OPEN_MPI
namespace {

/// Asks the table in which Open MPI keeps what it has read from its files. MPI's tool interface
/// reports the same, but starting that loads every component of Open MPI, which then stay loaded,
/// and overwrites the program's thread level. These two functions are not part of MPI, so they are
/// used only in the releases whose signatures are known.
std::string registered_parameter(const std::string& name) {
  using Find = int (*)(const char* name, int* index);
  using Get = int (*)(int index, const void* value, void* source, const char** file);
  const auto find = reinterpret_cast<Find>(::dlsym(RTLD_DEFAULT, "mca_base_var_find_by_name"));
  const auto get = reinterpret_cast<Get>(::dlsym(RTLD_DEFAULT, "mca_base_var_get_value"));
  if (OMPI_MAJOR_VERSION > 5 || find == nullptr || get == nullptr) return "";
  int index = 0;
  const char* const* storage = nullptr;
  if (find(name.c_str(), &index) != 0) return "";
  if (get(index, static_cast<const void*>(&storage), nullptr, nullptr) != 0) return "";
  return storage != nullptr && *storage != nullptr ? *storage : "";
}

}  // namespace

std::string open_mpi_parameter(const std::string& name) {
  // mpirun passes its arguments in the environment, which takes precedence over the files.
  const char* const value = std::getenv(("OMPI_MCA_" + name).c_str());
  return value != nullptr ? value : registered_parameter(name);
}
#else
std::string open_mpi_parameter(const std::string& /*name*/) { return ""; }
#endif

}  // namespace gradwire::mpi
