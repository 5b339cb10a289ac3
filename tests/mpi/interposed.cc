// Calls of MPI, caught on their way by MPI's own profiling interface: they are counted, and
// messages can be damaged as a link would.
#include <array>
#include <deque>
#include <map>
#include <thread>

#include "mpi_testing.h"

namespace gradwire::testing {
namespace {

constexpr int kDataTag = 2, kFragmentedTag = 16;  ///< docs/spec/exchange-protocol.md 7

std::map<int, std::uint64_t>& messages() {
  static std::map<int, std::uint64_t> counts;
  return counts;
}

/// The library has one communicator for its streams, and one for ballots and uncoded values.
bool is_stream(MPI_Comm comm) {
  std::array<char, MPI_MAX_OBJECT_NAME> name{};
  int length = 0;
  PMPI_Comm_get_name(comm, name.data(), &length);
  return std::string_view(name.data()) != "gradwire values";
}

void note_thread() {
  int is_main = 0;
  PMPI_Is_thread_main(&is_main);
  if (is_main == 0) ++interposed().calls_from_other_threads;
}

}  // namespace

Interposed& interposed() {
  static Interposed instance;
  return instance;
}

void tamper_with(std::function<void(unsigned, std::uint64_t, Bytes&)> tamper) {
  interposed().tamper = std::move(tamper);
  messages().clear();
}

}  // namespace gradwire::testing

extern "C" {

int MPI_Isend(const void* data, int count, MPI_Datatype datatype, int to, int tag, MPI_Comm comm,
              MPI_Request* request) {
  using namespace gradwire::testing;
  note_thread();
  if (!is_stream(comm)) {
    ++(tag == 0 ? interposed().ballots : interposed().uncoded_sends);
    if (tag != 0) interposed().last_uncoded = data;
    return PMPI_Isend(data, count, datatype, to, tag, comm, request);
  }
  const bool is_text = tag != kDataTag && tag < kFragmentedTag;
  ++interposed().sends;
  if (is_text) ++interposed().texts;
  if (is_text || !interposed().tamper)
    return PMPI_Isend(data, count, datatype, to, tag, comm, request);
  static std::deque<Bytes> kept;  // until the program ends, as MPI reads them later
  const auto* bytes = static_cast<const std::uint8_t*>(data);
  Bytes& sent = kept.emplace_back(bytes, bytes + count);
  interposed().tamper(static_cast<unsigned>(to), messages()[to]++, sent);
  return PMPI_Isend(sent.data(), static_cast<int>(sent.size()), datatype, to, tag, comm, request);
}

int MPI_Irecv(void* data, int count, MPI_Datatype datatype, int from, int tag, MPI_Comm comm,
              MPI_Request* request) {
  gradwire::testing::note_thread();
  if (gradwire::testing::is_stream(comm)) ++gradwire::testing::interposed().receives;
  return PMPI_Irecv(data, count, datatype, from, tag, comm, request);
}

int MPI_Iprobe(int from, int tag, MPI_Comm comm, int* found, MPI_Status* status) {
  gradwire::testing::note_thread();
  return PMPI_Iprobe(from, tag, comm, found, status);
}

int MPI_Testall(int count, MPI_Request requests[], int* ended, MPI_Status statuses[]) {
  using namespace gradwire::testing;
  note_thread();
  static std::atomic<int> running = 0;
  if (running++ > 0) ++interposed().concurrent_tests;
  if (interposed().lingers_in_tests) std::this_thread::sleep_for(std::chrono::microseconds(100));
  const int code = PMPI_Testall(count, requests, ended, statuses);
  --running;
  return code;
}

int MPI_Iallreduce(const void* from, void* to, int count, MPI_Datatype datatype, MPI_Op op,
                   MPI_Comm comm, MPI_Request* request) {
  ++gradwire::testing::interposed().nonblocking_allreduces;
  return PMPI_Iallreduce(from, to, count, datatype, op, comm, request);
}

int MPI_Comm_dup(MPI_Comm comm, MPI_Comm* copy) {
  ++gradwire::testing::interposed().duplicates;
  return PMPI_Comm_dup(comm, copy);
}

int MPI_Comm_idup(MPI_Comm comm, MPI_Comm* copy, MPI_Request* request) {
  ++gradwire::testing::interposed().duplicates;
  return PMPI_Comm_idup(comm, copy, request);
}

int MPI_Comm_free(MPI_Comm* comm) {
  ++gradwire::testing::interposed().frees;
  return PMPI_Comm_free(comm);
}
}
