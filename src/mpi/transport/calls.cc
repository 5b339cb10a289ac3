#include "mpi/transport/calls.h"

#include <algorithm>
#include <array>
#include <climits>
#include <link.h>
#include <sstream>
#include <string_view>

#include "base/fail.h"
#include "base/never_destroyed.h"

namespace gradwire::mpi {
namespace {

int thread_level() {
  int level = MPI_THREAD_SINGLE;
  MPI_Query_thread(&level);
  return level;
}

const char* obstacle_to_use(MPI_Comm comm) {
  int is_initialized = 0;
  int is_inter = 0;
  MPI_Initialized(&is_initialized);
  if (is_initialized == 0) return "allreduce: called before MPI_Init";
  if (is_finalized()) return "allreduce: called after MPI_Finalize";
  if (comm == MPI_COMM_NULL) return "comm: MPI_COMM_NULL given";
  const auto turn = take_turn();
  MPI_Comm_test_inter(comm, &is_inter);
  return is_inter != 0 ? "comm: an intercommunicator given" : nullptr;
}

/// Below MPI_THREAD_MULTIPLE, Open MPI before 4.1.7 and 5.0.4 sets UCX up for a single thread (its
/// pull request 12577).
bool has_single_thread_ucx() {
  std::array<char, MPI_MAX_LIBRARY_VERSION_STRING> text{};
  int length = 0;
  MPI_Get_library_version(text.data(), &length);
  constexpr std::string_view kName = "Open MPI v";
  if (!std::string_view(text.data()).starts_with(kName)) return false;
  std::array<int, 3> release{};
  char dot = 0;
  std::istringstream(&text[kName.size()]) >> release[0] >> dot >> release[1] >> dot >> release[2];
  if (release >= (release[0] < 5 ? std::array{4, 1, 7} : std::array{5, 0, 4})) return false;
  // Open MPI unloads the components that it has not chosen. From 5.0 on they are built in.
  std::string_view library = release[0] < 5 ? "/mca_pml_ucx.so" : "/libucp.so";
  const auto is_library = [](dl_phdr_info* info, std::size_t /*size*/, void* name) {
    const std::string_view path = info->dlpi_name;
    return path.find(*static_cast<std::string_view*>(name)) != std::string_view::npos ? 1 : 0;
  };
  return ::dl_iterate_phdr(is_library, &library) != 0;
}

}  // namespace

void check(int code, const char* call) {
  if (code == MPI_SUCCESS) return;
  std::array<char, MPI_MAX_ERROR_STRING> text{};
  int length = 0;
  MPI_Error_string(code, text.data(), &length);
  throw Broken(formatted("{} failed: {}", call, text.data()));
}

bool is_finalized() {
  int finalized = 0;
  MPI_Finalized(&finalized);
  return finalized != 0;
}

bool is_usable(MPI_Comm comm) { return obstacle_to_use(comm) == nullptr; }

void check_usable(MPI_Comm comm) {
  if (const char* const obstacle = obstacle_to_use(comm))
    throw Error(ErrorKind::invalid_argument, obstacle);
}

const char* obstacle_to_threads() {
  const auto turn = take_turn();
  if (thread_level() < MPI_THREAD_SERIALIZED)
    return "MPI was not started by MPI_Init_thread with MPI_THREAD_MULTIPLE";
  if (thread_level() < MPI_THREAD_MULTIPLE && has_single_thread_ucx())
    return "this release of Open MPI needs MPI_THREAD_MULTIPLE for a second thread on UCX";
  return nullptr;
}

std::unique_lock<std::recursive_mutex> take_turn() {
  static NeverDestroyed<std::recursive_mutex> mutex;
  static const bool allows_concurrent_calls = thread_level() == MPI_THREAD_MULTIPLE;
  if (allows_concurrent_calls) return {};
  return std::unique_lock(*mutex);
}

std::optional<DType> dtype_of(MPI_Datatype datatype) {
  if (datatype == MPI_FLOAT) return DType::f32;
  if (datatype == MPI_DOUBLE) return DType::f64;
  return std::nullopt;
}

std::string name_of(MPI_Datatype datatype) {
  if (datatype == MPI_DATATYPE_NULL) return "MPI_DATATYPE_NULL";
  std::array<char, MPI_MAX_OBJECT_NAME> name{};
  int length = 0;
  MPI_Type_get_name(datatype, name.data(), &length);
  return length > 0 ? name.data() : "a type without a name";
}

int plain_allreduce(const void* sendbuf, void* recvbuf, int count, MPI_Datatype datatype, MPI_Op op,
                    MPI_Comm comm) {
  return PMPI_Allreduce(sendbuf, recvbuf, count, datatype, op, comm);
}

bool is_true_on_several(bool is_true, MPI_Comm comm) {
  const auto turn = take_turn();
  int size = 0;
  check(MPI_Comm_size(comm, &size), "MPI_Comm_size");
  int all = is_true && size > 1 ? 1 : 0;
  check(PMPI_Allreduce(MPI_IN_PLACE, &all, 1, MPI_INT, MPI_MIN, comm), "MPI_Allreduce");
  return all != 0;
}

int raise_error(MPI_Comm comm, const Error& error) {
  std::array<char, MPI_MAX_ERROR_STRING> text{};
  std::string_view(error.what()).copy(text.data(), text.size() - 1);
  // MPI has a limited number of codes, so all errors share one.
  static const int own_code = [] {
    int error_class = 0;
    int code = MPI_ERR_OTHER;
    if (MPI_Add_error_class(&error_class) == MPI_SUCCESS) MPI_Add_error_code(error_class, &code);
    return code;
  }();
  if (own_code != MPI_ERR_OTHER) MPI_Add_error_string(own_code, text.data());
  MPI_Comm_call_errhandler(comm, own_code);
  return own_code;
}

int to_int(std::size_t bytes) {
  if (bytes > INT_MAX)
    fail(ErrorKind::limit, "piece_elements: a message of {} bytes, MPI allows {}", bytes, INT_MAX);
  return static_cast<int>(bytes);
}

bool all_ended(MPI_Request* requests, std::size_t n) {
  int ended = 0;
  check(MPI_Testall(to_int(n), requests, &ended, MPI_STATUSES_IGNORE), "MPI_Testall");
  return ended != 0;
}

}  // namespace gradwire::mpi
