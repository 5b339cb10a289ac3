#include "tcp/group.h"

#include "base/fail.h"
#include "exchange/protocol/buffer_pool.h"
#include "exchange/protocol/roles.h"
#include "transport/sockets/interfaces.h"
#include "transport/sockets/tls.h"

namespace gradwire {
namespace {

using transport::Clock;
using Seconds = std::chrono::duration<double>;

constexpr unsigned kProbeChannel = 0;
/// Receive buffers beyond this amount return to the system once they are unused.
constexpr std::size_t kIdleReceiveBytes = std::size_t{64} << 20U;

transport::Address parse_address(const std::string& text) {
  const std::optional<transport::Address> address = transport::resolve(text);
  if (!address) fail(ErrorKind::invalid_argument, "'{}' is not a network address", text);
  return *address;
}

transport::Options transport_options(const TcpOptions& given) {
  transport::Options options;
  options.compression = transport::Compression::never;
  // An outage is for the caller's time-out to judge, which a script may raise at any time.
  options.timeout = std::chrono::hours(24 * 365);
  options.keep_alive = std::chrono::seconds(std::max(given.keep_alive_s, 1U));
  if (given.tls) options.tls = std::make_shared<transport::TlsContext>(*given.tls);
  return options;
}

}  // namespace

InterfaceChoice choose_interface(const std::string& store_host,
                                 std::span<const std::string> remote_addresses) {
  return transport::choose_interface(transport::list_interfaces(), store_host, remote_addresses);
}

InterfaceChoice gloo_interface() { return transport::gloo_interface(transport::list_interfaces()); }

std::vector<std::pair<std::string, std::string>> interface_addresses() {
  std::vector<std::pair<std::string, std::string>> found;
  for (const transport::Interface& each : transport::list_interfaces())
    found.emplace_back(each.name, to_string(each.address));
  return found;
}

std::string describe_loss(exchange::JobRanks ranks, unsigned peer, const Error& failure) {
  return formatted("the connection to rank {} failed: {}", exchange::job_rank(ranks, peer),
                   failure.what());
}

TcpGroup::TcpGroup(unsigned rank, unsigned world, const TcpOptions& options) {
  exchange::check_rank(rank, world);
  const transport::Endpoint local{
      .address = parse_address(options.address),
      .secret = options.secret,
  };
  auto allocate = [pool = exchange::BufferPool(kIdleReceiveBytes)](std::size_t bytes) mutable {
    return pool.take(bytes);
  };
  // A forked child has the descriptors but not the thread, and would close its parent's
  // connections.
  const auto destroy = [](State* state) {
    if (::getpid() == state->process) delete state;
  };
  state_ = {new State{
                .rank = rank,
                .world = world,
                .job_ranks = options.job_ranks,
                .mesh = {rank, world, local, transport_options(options), std::move(allocate)},
            },
            destroy};
}

std::uint16_t TcpGroup::port() const noexcept { return state_->mesh.address().port; }

void TcpGroup::set_peers(std::span<const std::pair<std::string, std::uint16_t>> addresses) {
  state_->peers.clear();
  for (const auto& [host, port] : addresses) {
    // The interface behind a "%" is the peer's, and means nothing on this host.
    transport::Address address = parse_address(host.substr(0, host.find('%')));
    address.port = port;
    state_->peers.push_back({.address = address});
  }
  state_->mesh.set_peers(state_->peers);
}

void TcpGroup::reverse(unsigned from, unsigned to) { state_->mesh.reverse(from, to); }

void TcpGroup::set_sockets(std::span<const std::uint32_t> nodes, unsigned min, unsigned max) {
  if (nodes.size() != state_->peers.size() || nodes.empty())
    fail(ErrorKind::invalid_argument, "{} nodes for {} ranks", nodes.size(), state_->peers.size());
  if (min < 1 || min > max || max > transport::kMaxSockets) {
    fail(ErrorKind::invalid_argument, "sockets: {} to {} given, 1 to {} allowed", min, max,
         transport::kMaxSockets);
  }
  for (std::size_t peer = 0; peer < nodes.size(); ++peer) {
    const bool is_remote = nodes[peer] != nodes[state_->rank];
    state_->peers[peer].min_sockets = is_remote ? min : 1;
    state_->peers[peer].max_sockets = is_remote ? max : 1;
  }
  state_->mesh.set_peers(state_->peers);
}

void TcpGroup::close() {
  if (::getpid() == state_->process) state_->mesh.close();
}

double TcpGroup::idle_s() const noexcept {
  const Clock::time_point last = state_->last_progress;
  return Seconds(Clock::now() - last).count();
}

void TcpGroup::send_probe(unsigned peer, std::size_t bytes) {
  // All probes share one buffer of zeros, for as long as any of them is in flight.
  std::shared_ptr<Bytes> zeros = state_->probe.lock();
  if (!zeros || zeros->size() < bytes) state_->probe = zeros = std::make_shared<Bytes>(bytes);
  state_->mesh.send(kProbeChannel, peer, ByteSpan(*zeros).first(bytes), zeros, true);
}

std::optional<double> TcpGroup::await_probe(unsigned peer, double timeout_s) {
  transport::Mesh& mesh = state_->mesh;
  const auto deadline = Clock::now() + std::chrono::ceil<Clock::duration>(Seconds(timeout_s));
  while (true) {
    const std::uint64_t seen = mesh.events(kProbeChannel);
    const std::optional<Error> failure = mesh.receive_failure(kProbeChannel, peer);
    if (const auto arrival = mesh.take(kProbeChannel, peer))
      return Seconds(Clock::now() - arrival->time).count();
    if (failure)
      throw Error(ErrorKind::transport, describe_loss(state_->job_ranks, peer, *failure));
    if (Clock::now() >= deadline) return std::nullopt;
    mesh.await_event(kProbeChannel, seen, deadline);
  }
}

double TcpGroup::min_round_trip_s(unsigned peer) {
  return state_->mesh.sender(kProbeChannel, peer)->min_round_trip_s();
}

unsigned TcpGroup::sockets(unsigned peer) {
  return state_->mesh.sender(kProbeChannel, peer)->sockets_wanted();
}

bool TcpGroup::is_choosing_sockets(unsigned peer) {
  return state_->mesh.sender(kProbeChannel, peer)->is_choosing_sockets();
}

}  // namespace gradwire
