// The C interface for cpu_backend.py. Each function returns when its operation
// is complete, with null or an error message.
#include <cstddef>
#include <optional>
#include <string>

#include "communicator.h"
#include "cuda/runtime/launch.h"
#include "scheduler.h"

namespace cuda_on_cpu {
namespace {

std::optional<Library>& loaded_nccl() {
  static std::optional<Library> library;
  return library;
}

const char* error_of(const auto& action) try {
  action();
  return nullptr;
} catch (const std::exception& error) {
  thread_local std::string message;
  message = error.what();
  return message.c_str();
}

}  // namespace

extern "C" {

const char* rank_load(const char* path) {
  return error_of([&] { loaded_nccl().emplace(load_nccl(path)); });
}

const char* rank_create_id(UniqueId* id) {
  return error_of([&] { loaded_nccl().value().call("ncclGetUniqueId", id); });
}

const char* rank_join(Communicator** out, const UniqueId* id, int rank, int rank_count) {
  return error_of([&] { *out = new Communicator(loaded_nccl().value(), *id, rank, rank_count); });
}

const char* rank_destroy(Communicator* communicator) {
  return error_of([&] {
    communicator->destroy();
    delete communicator;
  });
}

const char* rank_collective(Communicator* communicator, const char* kind, std::byte* input,
                            std::size_t input_size, std::byte* output, std::size_t output_size,
                            const char* type) {
  return error_of([&] {
    communicator->queue({
        .kind = Collective::kind_named(kind),
        .input = {input, input_size},
        .output = {output, output_size},
        .type = &data_type(type),
    });
    run_kernels({communicator});
  });
}

}  // extern "C"
}  // namespace cuda_on_cpu
