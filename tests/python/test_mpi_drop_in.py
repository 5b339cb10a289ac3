"""Whole programs whose MPI_Allreduce is redirected to the C function."""

import subprocess

import pytest
from mpi_jobs import compile_job, needs_open_mpi, run_job

pytestmark = [pytest.mark.slow, pytest.mark.mpi]

DRIVER = r"""
char *device_begin, *device_end;
int cuPointerGetAttributes(unsigned count, int* names, unsigned** out, char* at) {
  for (unsigned i = 0; i < count; ++i)
    *out[i] = names[i] == 2 && at >= device_begin && at < device_end ? 2 : 0;
  return 0;
}
"""
SOURCE = r"""
#include <gradwire/averager.h>
#include <gradwire/mpi_allreduce.h>

#include <dlfcn.h>
#include <sys/mman.h>
#include <unistd.h>

#include <algorithm>
#include <cstdio>
#include <cstdlib>
#include <string>

constexpr int kCount = 100000;
int rank = 0, ranks = 0, probes = 0;
float *device = nullptr, *mirror = nullptr;  // The host can touch the values only in the second.

template <typename Function>
Function* next(const char* name) { return reinterpret_cast<Function*>(dlsym(RTLD_NEXT, name)); }

extern "C" {
int MPI_Allreduce(const void* in, void* out, int count, MPI_Datatype type, MPI_Op op,
                  MPI_Comm comm) {
  return gradwire_mpi_allreduce(in, out, count, type, op, comm);
}
// This makes MPI aware of the device.
int PMPI_Allreduce(const void* in, void* out, int count, MPI_Datatype type, MPI_Op op,
                   MPI_Comm comm) {
  return next<decltype(PMPI_Allreduce)>("PMPI_Allreduce")(
      in, out == device ? mirror : out, count, type, op, comm);
}
int MPI_Iprobe(int from, int tag, MPI_Comm comm, int* found, MPI_Status* status) {
  ++probes;
  return PMPI_Iprobe(from, tag, comm, found, status);
}
int nanosleep(const timespec*, timespec*) { return probes = -1000000000, 0; }
}

void load_driver(const char* path) {
  const int file = memfd_create("device", 0);
  if (ftruncate(file, 4 * kCount) != 0) std::abort();
  device = static_cast<float*>(mmap(nullptr, 4 * kCount, PROT_NONE, MAP_SHARED, file, 0));
  mirror = static_cast<float*>(mmap(nullptr, 4 * kCount, PROT_READ | PROT_WRITE, MAP_SHARED,
                                    file, 0));
  void* const driver = dlopen(path, RTLD_NOW);
  *static_cast<float**>(dlsym(driver, "device_begin")) = device;
  *static_cast<float**>(dlsym(driver, "device_end")) = device + kCount;
}

void sum(bool is_on_device = false, int count = kCount) {
  std::vector<float> own(kCount);
  float* const values = is_on_device ? mirror : own.data();
  std::fill_n(values, count, 1.0F + rank);
  MPI_Allreduce(MPI_IN_PLACE, is_on_device ? device : values, count, MPI_FLOAT, MPI_SUM,
                MPI_COMM_WORLD);
  if (std::count(values, values + count, ranks * (ranks + 1) / 2) != count) std::puts("wrong");
}

template <typename Call>
void expect_refusal(const Call& call) {
  try {
    call();
    std::puts("taken");
  } catch (const gradwire::Error& error) {
    if (std::string(error.what()).find("device memory") == std::string::npos)
      std::puts(error.what());
  }
}

int main(int, char** argv) {
  const std::string what = argv[1];
  MPI_Init(nullptr, nullptr);
  MPI_Comm_rank(MPI_COMM_WORLD, &rank);
  ranks = 1;
  MPI_Allreduce(MPI_IN_PLACE, &ranks, 1, MPI_INT, MPI_SUM, MPI_COMM_WORLD);
  setenv("GRADWIRE_NODE", std::to_string(rank / std::atoi(argv[2])).c_str(), 1);
  std::atexit([] {
    for (int call = 0; call < 8; ++call) sum(), sum(false, 2048);
    MPI_Finalize();
    std::puts("done");
  });
  if (what == "device first") load_driver(argv[3]), sum(rank == 0), sum(true);
  for (int call = 0; call < 8; ++call) sum(), sum(false, 2048);
  if (what == "device later") {
    load_driver(argv[3]);
    for (int call = 0; call < 8; ++call) sum(true), sum(rank == call % ranks), sum();
  } else if (what == "C++") {
    load_driver(argv[3]);
    namespace mpi = gradwire::mpi;
    const std::span values(device, kCount);
    expect_refusal([&] {
      mpi::allreduce(MPI_IN_PLACE, device, kCount, MPI_FLOAT, MPI_SUM, MPI_COMM_WORLD);
    });
    gradwire::LossyState state("topk", rank, ranks);
    gradwire::LossyBucket bucket(state, 0, gradwire::DType::f32,
                                 {{.name = "w", .shape = {kCount}}});
    expect_refusal([&] { mpi::allreduce(bucket, device, MPI_COMM_WORLD); });
    mpi::GradientAverager averager(MPI_COMM_WORLD, {{.name = "w", .shape = {kCount}}});
    expect_refusal([&] { averager.average(values); });
    expect_refusal([&] { averager.note_weights(values); });
    const mpi::FlatBuffer part(values);
    expect_refusal([&] { averager.broadcast("weights", {&part, 1}); });
  } else if (what == "late") {
    for (const double end = MPI_Wtime() + 0.3; rank == 0 && MPI_Wtime() < end;) {}
    probes = 0;
    sum();
    if (rank != 0 && probes <= 0) std::puts("slept");
  }
}
"""


@pytest.fixture(scope="module")
def job(tmp_path_factory):
    needs_open_mpi()
    folder = tmp_path_factory.mktemp("drop_in")
    (folder / "driver.c").write_text(DRIVER)
    driver = ["cc", "-shared", "-fPIC", "-Wl,-soname,libcuda.so.1", "driver.c", "-o", "driver.so"]
    subprocess.run(driver, cwd=folder, check=True)
    compile_job(folder, "drop_in", SOURCE)

    def run(what, ranks, per_node):
        launcher = ["mpirun", "--oversubscribe", "--bind-to", "none", "-n", ranks]
        done = run_job(
            [*launcher, folder / "drop_in", what, per_node, folder / "driver.so"],
            {"OMPI_MCA_btl": "self,vader", "MALLOC_PERTURB_": "165"},
        )
        assert (done.returncode, done.stdout) == (0, ranks * "done\n"), done.stderr

    return run


@pytest.mark.parametrize(("ranks", "per_node"), [(2, 2), (3, 1), (4, 2)])
@pytest.mark.parametrize("what", ["after main", "device first", "device later"])
def test_sums_are_right(job, what, ranks, per_node):
    job(what, ranks, per_node)


def test_the_cpp_calls_refuse_device_memory_by_name(job):
    job("C++", 2, 2)


def test_a_waiting_rank_stays_in_mpi(job):
    job("late", 2, 2)
