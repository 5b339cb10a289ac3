// One call of a user, checked, and the part of it that all ranks must say alike.
// In: arguments of allreduce.
// Out: where the result goes and what is to be done, or the error that the peers must hear of.
// Assumes: nothing of the arguments but that the buffers have `count` elements.
#pragma once

#include <functional>
#include <memory>
#include <optional>
#include <span>
#include <string>

#include "base/bytes.h"
#include "gradwire/mpi.h"

namespace gradwire::mpi {

/// What ranks must share to make a call together, a line for each thing.
struct Description {
  std::string call;
  /// Those of a lossy method, which only the ranks that have them compare.
  std::optional<std::string> decisions = {};
};

/// Bytes that one rank gives to all others during a call.
struct Parcel {
  std::optional<unsigned> root;  ///< By default it is the first rank that has not joined.
  unsigned fan_out = 2;          ///< Each rank forwards it to so many others.
  std::function<Bytes()> pack;   ///< Only the root calls it.
  Bytes bytes;                   ///< Every rank has them here before its `flags` are asked.
};

struct Call {
  std::string name = "allreduce";  ///< Errors use it, and the ranks compare it.
  /// If it is given, the ranks exchange no data, and only check that they have the same settings.
  std::optional<std::string> settings = {};
  DType dtype = DType::f32;
  std::uint64_t count = 0;
  Options options = {};  ///< with `tensors` filled in, and the level that applies
  std::span<std::uint8_t> data = {};
  LossyBucket* lossy = nullptr;     ///< then it says all else
  LossyStep facts = {};             ///< of its step
  std::optional<Error> error = {};  ///< of an argument; nothing else is then of use
  /// It is asked when this rank's part of the call has succeeded. All ranks learn the OR of the
  /// results, which travels in the vote on the outcome.
  std::function<std::uint32_t()> flags = {};
  std::shared_ptr<Parcel> parcel = {};
  /// This rank's slot of the Attendance. A communicator's ranks have one in the same calls, and
  /// never in the first.
  std::optional<std::uint64_t> slot = {};
  /// The first rank that has not joined sends this to those that wait to hear what the call is.
  std::shared_ptr<Bytes> briefing = {};

  Description describe() const;
  /// Returns the part of the description that concerns the data, unless the call is lossy.
  std::string describe_data() const;
  ExchangeOptions exchange_options() const;
  /// The number of pieces that are coded at once.
  int parallel_pieces() const;
};

/// Arguments as they came.
struct Arguments {
  const void* sendbuf;
  void* recvbuf;
  MPI_Count count;
  MPI_Op op;
  const Options& options;
};

/// Copies sendbuf to recvbuf where they differ. Throws std::bad_alloc only.
Call make_call(const Arguments& arguments, DType dtype);
Call make_call(const Arguments& arguments, MPI_Datatype datatype);
Call make_call(LossyBucket& bucket, void* data, const LossyStep& facts);
/// Returns the exception that is being handled, as an Error that the peers can hear of.
Error current_error();
/// A call without data. What `get_settings` throws becomes its error.
Call make_call(std::string_view name, const std::function<std::string()>& get_settings);

}  // namespace gradwire::mpi
