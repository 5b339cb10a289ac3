#include "mpi/call.h"

#include <algorithm>
#include <array>
#include <cstring>
#include <filesystem>

#include "base/bytes.h"
#include "base/fail.h"
#include "base/hash.h"
#include "exchange/exact/settings.h"
#include "mpi/reserve.h"

namespace gradwire::mpi {
namespace {

/// Of what peers say to each other in docs/spec/exchange-protocol.md 7; ranks of other
/// versions are refused by it.
constexpr int kProtocol = 7;

constexpr int kMostThreads = 1024;  ///< of a ThreadPool

std::string name_of(MPI_Datatype datatype) {
  if (datatype == MPI_DATATYPE_NULL) return "MPI_DATATYPE_NULL";
  std::array<char, MPI_MAX_OBJECT_NAME> name{};
  int length = 0;
  MPI_Type_get_name(datatype, name.data(), &length);
  return length > 0 ? name.data() : "a type without a name";
}

DType dtype_of(MPI_Datatype datatype) {
  if (datatype == MPI_FLOAT) return DType::f32;
  if (datatype == MPI_DOUBLE) return DType::f64;
  fail(ErrorKind::invalid_argument,
       "datatype: {} given; use MPI_FLOAT, MPI_DOUBLE, or a gradwire::DType for bf16 and f16",
       name_of(datatype));
}

void check_arguments(const Arguments& arguments) {
  if (arguments.op != MPI_SUM)
    fail(ErrorKind::invalid_argument,
         "op: only MPI_SUM is supported (for a mean set Options::mean)");
  if (arguments.count < 0)
    fail(ErrorKind::invalid_argument, "count: {} given", static_cast<long long>(arguments.count));
  if (arguments.options.split_elements == 0)
    fail(ErrorKind::invalid_argument, "split_elements: 0 given, at least 1 needed");
  if (arguments.options.route > Route::gather_merge)
    fail(ErrorKind::invalid_argument, "route: unknown value {}",
         static_cast<int>(arguments.options.route));
  if (arguments.recvbuf == MPI_IN_PLACE)
    fail(ErrorKind::invalid_argument, "recvbuf: MPI_IN_PLACE is for sendbuf");
  if (arguments.count > 0 && (arguments.recvbuf == nullptr || arguments.sendbuf == nullptr))
    fail(ErrorKind::invalid_argument, "{}: a null pointer given for {} elements",
         arguments.recvbuf == nullptr ? "recvbuf" : "sendbuf",
         static_cast<long long>(arguments.count));
}

void check_tensors(const Call& call) {
  const std::uint64_t total = exchange::count_elements(call.options.tensors);
  if (total != call.count)
    fail(ErrorKind::invalid_argument, "tensors: {} elements in total, count is {}", total,
         call.count);
}

/// An unset level is 0, unless the options ask for a coding that level 0 lacks.
CompressOptions effective(CompressOptions options) {
  const CompressOptions defaults;
  const bool chooses_coding = options.coder != defaults.coder ||
                              options.tables != defaults.tables ||
                              options.zeros != defaults.zeros || options.pairs != defaults.pairs;
  if (!options.level.is_set() && !chooses_coding) options.level = 0;
  // Any number is accepted, such as the 0 that std::thread::hardware_concurrency may return.
  options.threads = std::clamp(options.threads, 1, kMostThreads);
  return options;
}

void fill(Call& call, const Arguments& arguments) {
  check_arguments(arguments);
  call.count = static_cast<std::uint64_t>(arguments.count);
  call.options = arguments.options;
  call.options.compress = effective(arguments.options.compress);
  if (call.options.tensors.empty()) call.options.tensors = {{{call.count}}};
  exchange::check_settings(call.dtype, 0, 1, call.exchange_options());
  check_tensors(call);
  const auto bytes = static_cast<std::size_t>(call.count) * element_size(call.dtype);
  call.data = {static_cast<std::uint8_t*>(arguments.recvbuf), bytes};
  const bool copies = arguments.sendbuf != MPI_IN_PLACE && arguments.sendbuf != arguments.recvbuf;
  if (copies && bytes > 0) std::memcpy(arguments.recvbuf, arguments.sendbuf, bytes);
}

/// A number that stands for shapes: the lists themselves may be long.
std::uint64_t hash_of(const std::vector<BucketTensor>& tensors) {
  Bytes bytes;
  ByteWriter out(bytes);
  for (const BucketTensor& tensor : tensors) {
    out.varint(tensor.shape.size());
    for (const std::uint64_t dim : tensor.shape) out.u64(dim);
  }
  return hash64(bytes);
}

template <typename GetDType>
Call make(const Arguments& arguments, GetDType get_dtype) {
  Call call;
  try {
    call.dtype = get_dtype();
    fill(call, arguments);
  } catch (const Error& error) {
    call.error = error;
  }
  return call;
}

}  // namespace

Call make_call(const Arguments& arguments, DType dtype) {
  return make(arguments, [&] { return dtype; });
}

Call make_call(const Arguments& arguments, MPI_Datatype datatype) {
  return make(arguments, [&] { return dtype_of(datatype); });
}

Call make_call(LossyBucket& bucket, void* data, const LossyStep& facts) {
  Call call;
  call.lossy = &bucket;
  call.facts = facts;
  call.data = {static_cast<std::uint8_t*>(data), static_cast<std::size_t>(bucket.bytes())};
  if (data == nullptr && bucket.bytes() > 0)
    call.error = Error(ErrorKind::invalid_argument,
                       formatted("data: a null pointer given for {} bytes", bucket.bytes()));
  return call;
}

Error current_error() {
  try {
    throw;
  } catch (const Error& error) {
    return error;
  } catch (const std::bad_alloc& error) {
    release_reserve();
    return {ErrorKind::limit, error.what()};
  } catch (const std::length_error& error) {
    return {ErrorKind::limit, error.what()};
  } catch (const std::filesystem::filesystem_error& error) {
    return {ErrorKind::io, error.what()};
  } catch (const std::exception& error) {
    return {ErrorKind::invalid_argument, error.what()};
  } catch (...) {
    return {ErrorKind::invalid_argument, "an unknown exception"};
  }
}

Call make_call(std::string_view name, const std::function<std::string()>& get_settings) {
  Call call{.name = std::string(name), .settings = ""};
  try {
    call.settings = get_settings();
  } catch (...) {
    call.error = current_error();
  }
  return call;
}

int Call::parallel_pieces() const {
  const std::uint64_t pieces =
      count == 0 ? 1 : 1 + (count - 1) / std::max(options.piece_elements, 1U);
  return static_cast<int>(std::min(pieces, static_cast<std::uint64_t>(options.compress.threads)));
}

ExchangeOptions Call::exchange_options() const {
  // If there are fewer pieces than threads, the codec shares each piece among the remaining ones.
  CompressOptions compress = options.compress;
  compress.threads /= parallel_pieces();
  return {.compress = compress,
          .order = options.order,
          .mean = options.mean,
          .piece_elements = options.piece_elements};
}

Description Call::describe() const {
  const std::string protocol = formatted("protocol {}\n{}\n", kProtocol, name);
  if (settings) return {formatted("{}{}\n", protocol, *settings)};
  if (lossy != nullptr) {
    Description description{protocol + lossy->agreement(facts), lossy->decisions()};
    if (description.decisions) {
      description.call.resize(description.call.size() - description.decisions->size());
      if (description.decisions->empty()) description.decisions = "no plan or network\n";
    }
    return description;
  }
  return {protocol + describe_data()};
}

std::string Call::describe_data() const {
  const CompressOptions& compress = options.compress;
  return formatted(
      "count {}\ndtype {}\nmean {}\norder {}\nroute {}\npiece_elements {}\nsplit_elements {}\n"
      "tensors {}, hash {:016x}\nlevel {}\ncoder {}, tables {}, zeros {}, pairs {}, checksum {}\n",
      count, dtype_name(dtype), options.mean, static_cast<int>(options.order),
      static_cast<int>(options.route), options.piece_elements, options.split_elements,
      options.tensors.size(), hash_of(options.tensors), int{compress.level},
      static_cast<int>(compress.coder), static_cast<int>(compress.tables),
      static_cast<int>(compress.zeros), compress.pairs, compress.checksum);
}

}  // namespace gradwire::mpi
