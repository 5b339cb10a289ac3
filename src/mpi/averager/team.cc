#include "mpi/averager/team.h"

#include <algorithm>
#include <cstring>
#include <utility>

#include "base/fail.h"

namespace gradwire::mpi {
namespace {

/// A broadcast is cut into calls of this size, which bounds its copies.
constexpr std::size_t kBroadcastBytes = std::size_t{16} << 20U;

/// Returns the stretches of the parts that each call carries.
std::vector<std::vector<std::span<std::uint8_t>>> cut_broadcast(std::span<const FlatBuffer> parts) {
  std::vector<std::vector<std::span<std::uint8_t>>> calls;
  std::size_t room = 0;
  for (const FlatBuffer& part : parts) {
    for (std::span<std::uint8_t> rest = part.bytes(); !rest.empty();) {
      if (room == 0) {
        calls.emplace_back();
        room = kBroadcastBytes;
      }
      const std::size_t length = std::min(room, rest.size());
      calls.back().push_back(rest.first(length));
      rest = rest.subspan(length);
      room -= length;
    }
  }
  return calls;
}

}  // namespace

Call make_sum(void* values, std::size_t count, DType dtype, bool is_mean) {
  const Options options{.mean = is_mean};
  const Arguments arguments{
      .sendbuf = MPI_IN_PLACE,
      .recvbuf = values,
      .count = static_cast<MPI_Count>(count),
      .op = MPI_SUM,
      .options = options,
  };
  return make_call(arguments, dtype);
}

Team::Team(MPI_Comm comm, std::string_view name, const std::function<std::string()>& describe)
    : channel_(Channel::duplicate(comm)),
      nodes_(find_nodes(channel_->meet(make_call(name, describe)))) {}

// --- single calls ------------------------------------------------------------------------------

void Team::announce(Task task, ByteSpan details) {
  briefing_ = std::make_shared<Bytes>();
  ByteWriter out(*briefing_);
  out.u8(static_cast<std::uint8_t>(task));
  out.bytes(details);
}

std::shared_ptr<Operation> Team::start(Call call, std::uint64_t number) {
  const std::uint64_t slot = has_joined_ ? Attendance::kFollows : Attendance::kActive + number;
  call.slot = slot;
  call.briefing = briefing_;
  if (briefed_) {
    channel_->resolve(*briefed_, std::move(call));
    return std::exchange(briefed_, nullptr);
  }
  std::string name = call.name;
  try {
    return channel_->start(std::move(call));
  } catch (const std::bad_alloc&) {
    const Error error = current_error();
    return channel_->start(
        {.name = std::move(name), .error = error, .slot = slot, .briefing = briefing_});
  }
}

bool Team::is_over(const Operation& operation, ExchangeStats& stats) {
  if (!channel_->is_over(operation, stats)) return false;
  if (operation.attendance().has_joined_ranks()) last_leader_ = operation.attendance().leader();
  // Such an error ends every join.
  const std::optional<Error>& error = operation.error();
  if (error && error->kind() == ErrorKind::transport) last_leader_.reset();
  return true;
}

std::shared_ptr<Operation> Team::run(Call call, std::uint64_t number) {
  std::shared_ptr<Operation> operation = start(std::move(call), number);
  ExchangeStats stats;
  channel_->wait([&] { return is_over(*operation, stats); });
  if (const std::optional<Error>& error = operation->error()) throw Error(*error);
  return operation;
}

// --- collectives -------------------------------------------------------------------------------

void Team::agree(std::string_view name, const std::function<std::string()>& work) {
  Call call = make_call(name, work);
  Bytes details;
  ByteWriter out(details);
  out.varint(name.size());
  out.bytes(bytes_of(name));
  out.bytes(bytes_of(call.settings.value_or("")));
  announce(Task::agree, details);
  run(std::move(call));
}

std::vector<std::uint64_t> Team::gather(
    std::string_view name, const std::function<std::string(std::uint64_t& number)>& work) {
  std::uint64_t own = 0;
  Call call = make_call(name, [&] { return work(own); });
  announce(Task::other, bytes_of(name));
  const std::shared_ptr<Operation> operation = run(std::move(call), own);
  std::vector<std::uint64_t> numbers(size());
  for (unsigned rank = 0; rank < size(); ++rank)
    numbers[rank] = operation->attendance().number_of(rank);
  return numbers;
}

void Team::check_root(int root) const {
  if (root < 0 || std::cmp_greater_equal(root, size()))
    fail(ErrorKind::invalid_argument, "root: {} given, but there are {} ranks", root, size());
}

void Team::broadcast(std::string_view name, std::span<const FlatBuffer> parts, int root) {
  gather("broadcast", [&](std::uint64_t& /*number*/) {
    check_root(root);
    std::string lines = formatted("{} from rank {}\n", name, root);
    for (std::size_t i = 0; i < parts.size(); ++i) {
      const std::span<std::uint8_t> part = parts[i].bytes();
      if (part.data() == nullptr && !part.empty())
        fail(ErrorKind::invalid_argument, "{}: part {} is a null pointer", name, i);
      lines += formatted("{}: part {} has {} bytes\n", name, i, part.size());
    }
    return lines + "no further part";
  });
  transfer(parts, static_cast<unsigned>(root));
}

Bytes Team::broadcast_bytes(std::string_view name, Bytes bytes, int root) {
  const std::vector<std::uint64_t> sizes = gather("broadcast", [&](std::uint64_t& size) {
    check_root(root);
    size = bytes.size();
    return formatted("{} of any size from rank {}", name, root);
  });
  run(make_call("broadcast", [&] {
    bytes.resize(sizes[static_cast<unsigned>(root)]);
    return std::string();
  }));
  const FlatBuffer whole(bytes);
  transfer({&whole, 1}, static_cast<unsigned>(root));
  return bytes;
}

void Team::transfer(std::span<const FlatBuffer> parts, unsigned root) {
  if (size() == 1) return;
  for (const std::vector<std::span<std::uint8_t>>& stretches : cut_broadcast(parts)) {
    const auto pack = [&stretches] {
      Bytes bytes;
      for (const ByteSpan stretch : stretches) ByteWriter(bytes).bytes(stretch);
      return bytes;
    };
    const auto parcel = std::make_shared<Parcel>(Parcel{.root = root, .pack = pack, .bytes = {}});
    run({.name = "broadcast", .settings = "its data", .parcel = parcel});
    if (rank() == root) continue;
    ByteReader in(parcel->bytes);
    for (const std::span<std::uint8_t> stretch : stretches)
      std::ranges::copy(in.bytes("broadcast", stretch.size()), stretch.begin());
  }
}

void Team::mean(std::span<double> values, std::uint64_t samples) {
  const auto weight = static_cast<double>(samples);
  std::vector<double> sums;
  sums.reserve(values.size() + 1);
  for (const double value : values) sums.push_back(samples == 0 ? 0 : value * weight);
  sums.push_back(weight);
  Bytes details;
  ByteWriter(details).varint(values.size());
  announce(Task::mean, details);
  Call call = make_sum(sums.data(), sums.size(), DType::f64);
  call.name = "mean";
  run(std::move(call));
  for (std::size_t i = 0; i < values.size(); ++i)
    values[i] = sums.back() > 0 ? sums[i] / sums.back() : 0;
}

// --- joining -----------------------------------------------------------------------------------

std::optional<Team::Briefing> Team::listen() {
  has_joined_ = true;
  std::shared_ptr<Operation> operation =
      channel_->start({.name = "join", .settings = "", .slot = Attendance::kWaits});
  channel_->await_briefing(*operation);
  if (const std::optional<Error>& error = operation->error()) throw Error(*error);
  const std::optional<std::string>& text = operation->briefing();
  if (!text) return std::nullopt;
  ByteReader in(bytes_of(*text));
  const auto task = static_cast<Task>(in.u8("task"));
  Briefing briefing{.task = task, .details = {in.rest().begin(), in.rest().end()}};
  briefed_ = std::move(operation);
  return briefing;
}

void Team::follow(const Briefing& briefing) {
  const auto text_of = [](ByteSpan bytes) { return std::string(bytes.begin(), bytes.end()); };
  ByteReader in(briefing.details);
  if (briefing.task == Task::mean) {
    std::vector<double> values(in.varint("values"));
    mean(values, 0);
  } else if (briefing.task == Task::agree) {
    const std::string name = text_of(in.bytes("name", in.varint("name's length")));
    agree(name, [&] { return text_of(in.rest()); });
  } else {
    run(make_call(text_of(briefing.details), []() -> std::string {
      fail(ErrorKind::transport, "it has called join(), so all ranks must join before this call");
    }));
  }
}

std::optional<unsigned> Team::end_join() noexcept {
  has_joined_ = false;
  return std::exchange(last_leader_, std::nullopt);
}

}  // namespace gradwire::mpi
