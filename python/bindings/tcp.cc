// The TCP transport. Calls that code or wait release the GIL.
#include "transport/tcp.h"

#include <nanobind/stl/array.h>
#include <nanobind/stl/function.h>

#include "bindings.h"

namespace gradwire::python {
namespace {

using Released = nb::call_guard<nb::gil_scoped_release>;
using Addresses = std::vector<std::pair<std::string, std::uint16_t>>;

void make_group(TcpGroup* place, unsigned rank, const std::vector<std::uint32_t>& job_ranks,
                const std::string& address, const std::array<std::uint8_t, 16>& secret,
                unsigned keep_alive_s, const std::optional<std::array<std::string, 4>>& tls) {
  TcpOptions options{
      .address = address,
      .secret = secret,
      .keep_alive_s = keep_alive_s,
      .job_ranks = job_ranks,
  };
  if (tls) {
    const auto& [key, certificate, file, folder] = *tls;
    options.tls = {
        .key = key,
        .certificate = certificate,
        .authority_file = file,
        .authority_folder = folder,
    };
  }
  new (place) TcpGroup(rank, static_cast<unsigned>(job_ranks.size()), options);
}

void make_tcp_multiplexer(TcpMultiplexer* place, const TcpGroup& group, unsigned channel,
                          std::size_t window_bytes, std::size_t segment_bytes, int threads,
                          const std::vector<std::uint32_t>& nodes) {
  const MultiplexerOptions options{
      .window_bytes = window_bytes,
      .segment_bytes = segment_bytes,
      .threads = threads,
      .nodes = nodes,
  };
  new (place) TcpMultiplexer(group, channel, options);
}

void set_inspector(TcpMultiplexer& multiplexer, std::function<void(unsigned, nb::object)> inspect) {
  multiplexer.set_inspector([inspect = std::move(inspect)](const Segment& segment) {
    const nb::gil_scoped_acquire held;
    OwnedBytes view(segment.bytes.data(), {segment.bytes.size()});
    inspect(segment.peer, view.cast(nb::rv_policy::reference));
  });
}

void bind_group(nb::module_& module) {
  using nb::arg;
  nb::class_<TcpGroup>(module, "TcpGroup")
      .def("__init__", &make_group, arg("rank"), arg("job_ranks"), arg("address"), arg("secret"),
           arg("keep_alive_s"), arg("tls").none())
      .def_prop_ro("port", &TcpGroup::port)
      .def(
          "set_peers", [](TcpGroup& group, const Addresses& all) { group.set_peers(all); },
          arg("addresses"))
      .def(
          "set_sockets",
          [](TcpGroup& group, const std::vector<std::uint32_t>& nodes, unsigned min, unsigned max) {
            group.set_sockets(nodes, min, max);
          },
          arg("nodes"), arg("min"), arg("max"))
      .def("reverse", &TcpGroup::reverse, arg("sender"), arg("receiver"))
      .def("close", &TcpGroup::close, Released())
      .def("idle_s", &TcpGroup::idle_s)
      .def("send_probe", &TcpGroup::send_probe, arg("peer"), arg("bytes"), Released())
      .def("await_probe", &TcpGroup::await_probe, arg("peer"), arg("timeout_s"), Released())
      .def("min_round_trip_s", &TcpGroup::min_round_trip_s, arg("peer"))
      .def("sockets", &TcpGroup::sockets, arg("peer"))
      .def("is_choosing_sockets", &TcpGroup::is_choosing_sockets, arg("peer"));
}

}  // namespace

void bind_tcp(nb::module_& module) {
  using nb::arg;
  nb::class_<InterfaceChoice>(module, "InterfaceChoice")
      .def_ro("address", &InterfaceChoice::address)
      .def_ro("interface", &InterfaceChoice::interface)
      .def_ro("reason", &InterfaceChoice::reason)
      .def_ro("is_named", &InterfaceChoice::is_named)
      .def_ro("is_loopback", &InterfaceChoice::is_loopback);
  module.def(
      "choose_interface",
      [](const std::string& store_host, const std::vector<std::string>& remote_addresses) {
        return choose_interface(store_host, remote_addresses);
      },
      arg("store_host"), arg("remote_addresses"), Released());
  module.def("interface_addresses", &interface_addresses);
  module.def("gloo_interface", &gloo_interface, Released());
  bind_group(module);
  nb::class_<TcpProgress>(module, "TcpProgress")
      .def_ro("finished", &TcpProgress::finished)
      .def_ro("is_ready", &TcpProgress::is_ready)
      .def_ro("lost", &TcpProgress::lost)
      .def_ro("waited_s", &TcpProgress::waited_s);
  nb::class_<TcpMultiplexer>(module, "TcpMultiplexer")
      .def("__init__", &make_tcp_multiplexer, arg("group"), arg("channel"), arg("window_bytes"),
           arg("segment_bytes"), arg("threads"), arg("nodes"))
      .def("start", &TcpMultiplexer::start, arg("exchange"))
      .def("advance", &TcpMultiplexer::advance, arg("until_ready"), Released())
      .def("interrupt", &TcpMultiplexer::interrupt)
      .def("set_inspector", &set_inspector, arg("inspect"));
}

}  // namespace gradwire::python
