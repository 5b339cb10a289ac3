#include "gradwire/multiplexer.h"

#include <memory>
#include <utility>

#include <nanobind/stl/unique_ptr.h>

#include "bindings.h"
#include "gradwire/nodes.h"

namespace gradwire::python {
namespace {

/// An array that keeps the segment's buffer out of the pool for as long as it lives.
OwnedBytes segment_array(Segment segment) {
  auto* const kept = new Segment(std::move(segment));
  const nb::capsule owner(kept, [](void* held) noexcept { delete static_cast<Segment*>(held); });
  return {kept->bytes.data(), {kept->bytes.size()}, owner};
}

void make_multiplexer(Multiplexer* place, unsigned rank, unsigned world, std::size_t window_bytes,
                      std::size_t segment_bytes, int threads,
                      const std::vector<std::uint32_t>& nodes) {
  new (place) Multiplexer(rank, world,
                          {
                              .window_bytes = window_bytes,
                              .segment_bytes = segment_bytes,
                              .threads = threads,
                              .nodes = nodes,
                          });
}

std::optional<std::pair<unsigned, OwnedBytes>> next_send(Multiplexer& multiplexer) {
  std::optional<Segment> segment = multiplexer.next_send();
  if (!segment) return std::nullopt;
  const unsigned peer = segment->peer;
  return std::pair(peer, segment_array(std::move(*segment)));
}

OwnedBytes post_receive(Multiplexer& multiplexer, unsigned peer) {
  return segment_array(multiplexer.post_receive(peer));
}

std::unique_ptr<Exchange> maximum(const OutputBytes& data, unsigned rank, unsigned world) {
  const AdditiveBucket bucket{
      .rank = rank,
      .world = world,
      .reduction = Reduction::i64_max,
      .elements = data.size() / sizeof(std::int64_t),
      .confirm = false,
  };
  return additive(bucket, span_of(data), 0);
}

}  // namespace

void bind_multiplexer(nb::module_& module) {
  using nb::arg;
  nb::class_<Multiplexer>(module, "Multiplexer")
      .def("__init__", &make_multiplexer, arg("rank"), arg("world"), arg("window_bytes"),
           arg("segment_bytes"), arg("threads"), arg("nodes"))
      .def("start", &Multiplexer::start, arg("exchange"))
      .def("progress", &Multiplexer::progress, nb::call_guard<nb::gil_scoped_release>())
      .def("next_send", &next_send)
      .def("sent", &Multiplexer::sent, arg("peer"))
      .def("post_receive", &post_receive, arg("peer"))
      .def("received", &Multiplexer::received, arg("peer"));
  nb::class_<NodeIdentity>(module, "NodeIdentity")
      .def(nb::init<std::uint64_t, std::uint64_t, std::uint64_t>(), arg("label"), arg("machine"),
           arg("host"))
      .def_ro("label", &NodeIdentity::label)
      .def_ro("machine", &NodeIdentity::machine)
      .def_ro("host", &NodeIdentity::host);
  module.def("node_identity", &node_identity);
  module.def(
      "find_nodes",
      [](const std::vector<NodeIdentity>& ranks, const std::vector<std::uint32_t>& job_ranks) {
        return find_nodes(ranks, job_ranks);
      },
      arg("ranks"), arg("job_ranks"));
  module.def(
      "among_nodes",
      [](Exchange& inner, const std::vector<std::uint32_t>& nodes, unsigned rank) {
        return among_nodes(inner, nodes, rank);
      },
      arg("inner"), arg("nodes"), arg("rank"), nb::keep_alive<0, 1>());
  module.def("maximum", &maximum, arg("data").noconvert(), arg("rank"), arg("world"),
             nb::keep_alive<0, 1>());
}

}  // namespace gradwire::python
