#include "mpi/transport/attachment.h"

#include "mpi/transport/calls.h"

namespace gradwire::mpi {
namespace {

using Attachment = std::shared_ptr<void>;

int make_key(MPI_Comm_delete_attr_function* on_delete) {
  int key = MPI_KEYVAL_INVALID;
  check(MPI_Comm_create_keyval(MPI_COMM_NULL_COPY_FN, on_delete, &key, nullptr),
        "MPI_Comm_create_keyval");
  return key;
}

int attachment_key() {
  static const int key = make_key([](MPI_Comm /*comm*/, int /*key*/, void* value, void* /*extra*/) {
    delete static_cast<Attachment*>(value);
    return MPI_SUCCESS;
  });
  return key;
}

}  // namespace

std::shared_ptr<void> attachment_of(MPI_Comm comm) {
  const auto turn = take_turn();
  void* value = nullptr;
  int found = 0;
  check(MPI_Comm_get_attr(comm, attachment_key(), static_cast<void*>(&value), &found),
        "MPI_Comm_get_attr");
  return found != 0 ? *static_cast<Attachment*>(value) : nullptr;
}

void attach(MPI_Comm comm, std::shared_ptr<void> object) {
  const auto turn = take_turn();
  check(MPI_Comm_set_attr(comm, attachment_key(), new Attachment(std::move(object))),
        "MPI_Comm_set_attr");
}

/// MPI_Finalize begins by deleting the attributes of MPI_COMM_SELF.
void at_finalize(void (*function)() noexcept) {
  static const auto first = function;
  static std::once_flag once;
  std::call_once(once, [] {
    const int key = make_key([](MPI_Comm /*comm*/, int /*key*/, void* /*value*/, void* /*extra*/) {
      first();
      return MPI_SUCCESS;
    });
    check(MPI_Comm_set_attr(MPI_COMM_SELF, key, nullptr), "MPI_Comm_set_attr");
  });
}

}  // namespace gradwire::mpi
