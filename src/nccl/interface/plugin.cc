#include "nccl/interface/plugin.h"

#include <fstream>
#include <pthread.h>
#include <unistd.h>

#include "base/environment.h"
#include "base/fail.h"
#include "nccl/coding/content.h"
#include "nccl/coding/piece_codec.h"
#include "nccl/interface/handle.h"
#include "nccl/selection/selection.h"

namespace gradwire::nccl {
namespace {

transport::Connection& connection_of(const Link& link) {
  if (link.sender) return *link.sender;
  return *link.receiver;
}

std::size_t count_free_descriptors() {
  try {
    return transport::Socket::create(false).free_descriptors() + 1;
  } catch (const Error&) {
    return 0;
  }
}

/// Accelerate appends its environment to this file, and DeepSpeed exports it in every later job.
bool is_in_deepspeed_file() {
  std::ifstream file(".deepspeed_env");
  for (std::string line; std::getline(file, line);)
    if (line == "NCCL_NET_PLUGIN=gradwire" || names_this_plugin(line)) return true;
  return false;
}

void print_warnings(const Selection& selection, const Settings& settings) {
  for (const std::string& warning : environment_warnings()) print_line(warning);
  if (settings.report != ReportForm::none && !selection.message.empty())
    print_line(selection.message);
  if (is_in_deepspeed_file()) {
    print_line(
        ".deepspeed_env holds the plugin's variables, which DeepSpeed also passes on in later "
        "jobs. Unless you have put them there, remove the lines that name gradwire");
  }
}

}  // namespace

void Plugin::initialize(int nccl_version) {
  const Lock lock(mutex_);
  // NCCL chooses its transport and interfaces once per process, whichever links come and go later.
  const bool is_first = devices_.empty();
  std::vector<Device> devices = devices_;
  if (is_first) {
    for (const Interface& each : choose_interfaces(transport::list_interfaces(), nccl_version))
      devices.push_back(describe_device(each));
  }
  NcclSockets default_sockets;
  for (const Device& device : devices)
    if (default_sockets.threads == 0) default_sockets = device.default_sockets;
  const Settings settings = read_settings(default_sockets);
  const Selection selection = select_in_rank(settings.is_forced || !is_first);
  if (!uses_plugin(selection.verdict)) throw Error(ErrorKind::unsupported, selection.message);
  if (devices.empty()) {
    fail(ErrorKind::io, "no network interface matches NCCL_SOCKET_IFNAME='{}'",
         environment_variable("NCCL_SOCKET_IFNAME"));
  }
  if (is_first) print_warnings(selection, settings);
  settings_ = settings;
  devices_ = std::move(devices);
  context_.reset();
  connecting_.clear();  // An aborted communicator leaves its attempts behind.
}

void Plugin::add_communicator(std::uint64_t id, int nccl_version) {
  const Lock lock(communicators_mutex_);
  if (communicators_ == 0) initialize(nccl_version);
  report_.add_communicator(id);
  ++communicators_;
}

void Plugin::remove_communicator() {
  const Lock lock(communicators_mutex_);
  if (communicators_ > 0) --communicators_;
  // A rank without links may be the one that reports for its node.
  if (communicators_ == 0) report_.print_totals();
}

int Plugin::device_count() {
  const Lock lock(mutex_);
  return static_cast<int>(devices_.size());
}

const Device& Plugin::device_at(int index) const {
  if (index < 0 || static_cast<std::size_t>(index) >= devices_.size())
    fail(ErrorKind::invalid_argument, "there is no network device {}", index);
  return devices_[index];
}

DeviceProperties Plugin::properties(int device) {
  const Lock lock(mutex_);
  const Device& found = device_at(device);
  // NCCL may initialize several transports, but asks for properties only of the one that it uses.
  std::vector<std::string> names;
  names.reserve(devices_.size());
  for (const Device& each : devices_) names.push_back(each.interface.name);
  if (report_.announce(settings_, std::move(names), shared_monitor())) start_background_thread();
  return {
      .name = found.interface.name.c_str(),
      .pci_path = found.pci_path.empty() ? nullptr : found.pci_path.c_str(),
      .guid = static_cast<std::uint64_t>(device),
      .memory_kinds = kHostMemory,
      // NCCL's socket transport reads the speed anew for each communicator.
      .megabits_per_s = describe_device(found.interface).megabits_per_s,
      .port = 0,
      .latency = 0,
      .max_connections = 65536,
      .max_grouped_receives = 1,
  };
}

// NCCL calls the plugin only while a request is open.
void Plugin::start_background_thread() {
  const Lock lock(links_mutex_);
  links_.clear();  // A forked process must not read from its parent's sockets.
  try {
    std::thread thread = transport::start_thread([this] {
      while (true) {
        std::this_thread::sleep_for(std::chrono::seconds(1));
        serve_idle_receivers();
        return_descriptors();
        report_.tick();
      }
    });
    ::pthread_setname_np(thread.native_handle(), "gradwire-status");
    thread.detach();
  } catch (const Error&) {  // NOLINT(bugprone-empty-catch)
    // The job runs without the thread, and reports only at its end.
  }
}

void Plugin::serve_idle_receivers() {
  const Lock lock(links_mutex_);
  for (const Link* const link : links_)
    if (link->receiver) link->receiver->serve_idle();
}

// The newest links give way first, since their histories have had the least time to fill.
void Plugin::return_descriptors() {
  if (transport::DescriptorAllowance::borrowed() == 0) return;
  std::size_t wanted = transport::descriptors_to_return(count_free_descriptors());
  const Lock lock(links_mutex_);
  for (auto each = links_.rbegin(); each != links_.rend() && wanted > 0; ++each) {
    const Link& link = **each;
    wanted -= std::min(wanted, link.sender ? link.sender->give_way() : link.receiver->give_way());
  }
}

void Plugin::add_link(Link& link) {
  const Lock lock(links_mutex_);
  links_.push_back(&link);
}

const std::shared_ptr<history::Monitor>& Plugin::shared_monitor() {
  // A forked process lacks the monitor's thread, so it can neither use nor destroy the monitor.
  if (std::exchange(monitor_process_, ::getpid()) != ::getpid() && monitor_)
    std::ignore = new auto(std::exchange(monitor_, nullptr));
  const history::Settings& wanted = settings_.history;
  if (monitor_ && monitor_->budget().settings().budget_bytes != wanted.budget_bytes)
    monitor_.reset();
  if (!monitor_ && wanted.budget_bytes != 0) monitor_ = std::make_shared<history::Monitor>(wanted);
  return monitor_;
}

std::shared_ptr<transport::Context> Plugin::shared_context() {
  std::shared_ptr<transport::Context> context = context_.lock();
  if (!context) {
    context = std::make_shared<transport::Context>(
        settings_.transport, piece_codec(shared_monitor()), peers_, report_.waiting_receivers());
    context_ = context;
  }
  return context;
}

std::unique_ptr<Link> Plugin::listen(int device, std::span<std::uint8_t, kHandleBytes> handle) {
  return_descriptors();
  const Lock lock(mutex_);
  auto link = std::make_unique<Link>();
  link->receiver = std::make_unique<transport::ListeningReceiver>(
      shared_context(), device_at(device).interface.address);
  write_handle(link->receiver->endpoint(), handle);
  return link;
}

std::unique_ptr<Link> Plugin::connect(int device,
                                      std::span<const std::uint8_t, kHandleBytes> handle) {
  transport::Endpoint endpoint = read_handle(handle);
  const Lock lock(mutex_);
  // The attempt is out of the map while it runs, so that a failure discards it.
  auto attempt = connecting_.extract(endpoint.secret);
  auto link = std::make_unique<Link>();
  if (attempt) {
    link->sender = std::move(attempt.mapped());
  } else {
    return_descriptors();
    const Interface& own = device_at(device).interface;
    if (is_link_local(endpoint.address))
      endpoint.address.scope = local_scope(endpoint.address, own, transport::list_interfaces());
    link->sender = std::make_unique<transport::Sender>(shared_context(), endpoint);
  }
  if (!link->sender->connect()) {
    connecting_.emplace(endpoint.secret, std::move(link->sender));
    return nullptr;
  }
  add_link(*link);
  ++open_links_;
  return link;
}

std::unique_ptr<Link> Plugin::accept(Link& listener) {
  if (!listener.receiver) fail(ErrorKind::invalid_argument, "a handle serves only one connection");
  if (!listener.receiver->accept()) return nullptr;
  auto link = std::make_unique<Link>();
  link->receiver = std::move(listener.receiver);
  add_link(*link);
  const Lock lock(mutex_);
  ++open_links_;
  return link;
}

void Plugin::close(std::unique_ptr<Link> link) {
  if (!link) return;
  {
    const Lock lock(links_mutex_);
    std::erase(links_, link.get());
  }
  link.reset();
  const Lock lock(mutex_);
  if (--open_links_ == 0) report_.print_totals();
}

Request* Plugin::send(Link& link, ByteSpan message, bool needs_peer) {
  transport::SendOptions options = send_options(message);
  options.needs_peer = needs_peer;
  auto completion = link.sender->send(message, std::move(options));
  return &link.requests.emplace_back(Request{.link = &link, .completion = std::move(completion)});
}

Request* Plugin::receive(Link& link, std::span<std::uint8_t> buffer) {
  auto completion = link.receiver->receive(buffer);
  return &link.requests.emplace_back(Request{.link = &link, .completion = std::move(completion)});
}

std::optional<std::size_t> Plugin::test(Request& request) {
  Link& link = *request.link;
  if (!connection_of(link).progress(*request.completion)) return std::nullopt;
  const std::size_t bytes = request.completion->bytes;
  if (link.sender) {
    report_.add_send(*request.completion);
  } else {
    report_.add_receive(*request.completion);
  }
  link.requests.remove_if([&](const Request& each) { return &each == &request; });
  return bytes;
}

void Plugin::release_memory(Link& link) { connection_of(link).pause_workers(); }

}  // namespace gradwire::nccl
