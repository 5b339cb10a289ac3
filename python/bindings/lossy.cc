// Lossy means between ranks: what a rank keeps of a model's parameters, and buckets that refer to
// it.
#include "gradwire/lossy.h"

#include <algorithm>
#include <memory>
#include <optional>
#include <string>
#include <tuple>
#include <utility>

#include <nanobind/stl/pair.h>
#include <nanobind/stl/tuple.h>
#include <nanobind/stl/unique_ptr.h>

#include "bindings.h"
#include "gradwire/updates.h"
#include "methods/copies.h"
#include "methods/forks.h"
#include "methods/lgc/access.h"
#include "methods/non_finite.h"
#include "methods/policy/planner.h"
#include "methods/saved_size.h"
#include "methods/scratch.h"
#include "methods/shared_state.h"
#include "methods/tensor_state.h"
#include "methods/warm_up.h"
#include "methods/warnings.h"

namespace gradwire::python {
namespace {

using nb::literals::operator""_a;
/// A bucket's tensor: name, shape, whether it goes exactly.
using NamedShape = std::tuple<std::string, Shape, bool>;

std::span<const std::uint8_t> bytes_of(const nb::bytes& bytes) {
  return {static_cast<const std::uint8_t*>(bytes.data()), bytes.size()};
}

template <auto kMerge>
nb::bytes merge_states(const std::vector<nb::bytes>& old, unsigned rank, unsigned world) {
  std::vector<std::vector<std::uint8_t>> states;
  for (const nb::bytes& state : old) {
    const auto bytes = bytes_of(state);
    states.emplace_back(bytes.begin(), bytes.end());
  }
  return to_bytes(kMerge(states, rank, world));
}

std::vector<LossyTensor> lossy_tensors(const std::vector<NamedShape>& shapes) {
  std::vector<LossyTensor> tensors;
  for (const auto& [name, shape, exact] : shapes) tensors.push_back({name, shape, exact});
  return tensors;
}

template <auto kQuery>
auto of_tensor(const LossyState& state, const NamedShape& tensor) {
  return (state.*kQuery)(lossy_tensors({tensor}).front());
}

void make_lossy_bucket(LossyBucket* place, LossyState& state, std::uint32_t index,
                       std::string_view dtype, const std::vector<NamedShape>& shapes, unsigned rank,
                       const std::vector<std::uint32_t>& nodes,
                       const std::vector<std::uint32_t>& coders, unsigned slices, bool is_summed) {
  new (place) LossyBucket(state, index, parse_dtype(dtype), lossy_tensors(shapes),
                          {rank, nodes, coders, slices, is_summed});
}

bool add_to_bucket(LossyBucket& bucket, std::string_view dtype, const InputBytes& data,
                   std::optional<double> keep, float learning_rate_ratio,
                   std::optional<float> loss_scale) {
  const nb::gil_scoped_release released;
  return bucket.add(parse_dtype(dtype), span_of(data), {keep, learning_rate_ratio}, loss_scale);
}

std::unique_ptr<Exchange> start_added(LossyBucket& bucket, const Shape& shards, std::uint32_t step,
                                      std::optional<double> keep, float learning_rate_ratio,
                                      double link_bytes_per_s) {
  const nb::gil_scoped_release released;
  return bucket.reduce_added(step, {keep, learning_rate_ratio, {}, link_bytes_per_s}, shards);
}

void share_means(LossyBucket& bucket, const OutputBytes& memory) {
  lossy::share_means(bucket, span_of(memory));
}

std::optional<MeanPiece> take_mean(LossyBucket& bucket, const OutputBytes& buffer) {
  const nb::gil_scoped_release released;
  return bucket.take_mean(span_of(buffer));
}

template <auto kCollective>
std::unique_ptr<Exchange> start_lossy(LossyBucket& bucket, const OutputBytes& data,
                                      std::uint32_t step, std::optional<double> keep,
                                      float learning_rate_ratio,
                                      std::optional<double> gradient_norm,
                                      double link_bytes_per_s) {
  const nb::gil_scoped_release released;  // some methods encode here, beside the backward pass
  return (bucket.*kCollective)(span_of(data), step,
                               {keep, learning_rate_ratio, gradient_norm, link_bytes_per_s});
}

template <typename Float>
nb::ndarray<nb::numpy, Float, nb::ndim<1>> view_of(std::span<Float> values) {
  return {values.data(), {values.size()}};
}

void save_into(const LossyState& state, const OutputBytes& output) {
  std::span<std::uint8_t> rest = span_of(output);
  state.save([&rest](std::span<const std::uint8_t> piece) {
    if (piece.size() > rest.size()) throw nb::value_error("output is smaller than saved_size");
    std::ranges::copy(piece, rest.begin());
    rest = rest.subspan(piece.size());
  });
}

nb::bytes network_of(const LossyState& state) {
  const auto bytes = state.network();
  return nb::bytes(bytes.data(), bytes.size());
}

/// (frame, state).
std::pair<nb::bytes, nb::bytes> compress_tensor_update(const InputBytes& data,
                                                       std::string_view dtype, const Shape& shape,
                                                       std::string_view spec, std::string_view name,
                                                       std::uint64_t step, const nb::bytes& state) {
  const TensorView update{.dtype = parse_dtype(dtype), .shape = shape, .data = span_of(data)};
  const auto former = bytes_of(state);
  CompressedUpdate result;
  {
    const nb::gil_scoped_release released;
    result = compress_update(update, spec, name, step, former);
  }
  return {to_bytes(result.frame), to_bytes(result.state)};
}

}  // namespace

void bind_lossy(nb::module_& module) {
  module.def("compress_update", &compress_tensor_update, "data"_a.noconvert(), "dtype"_a, "shape"_a,
             "spec"_a, "name"_a, "step"_a, "state"_a);
  nb::class_<LossyDelay>(module, "LossyDelay")
      .def(nb::init<std::string, double, bool>(), "name"_a, "steps"_a, "compensate"_a)
      .def_ro("name", &LossyDelay::name)
      .def_ro("steps", &LossyDelay::steps)
      .def_ro("compensate", &LossyDelay::compensate);
  nb::enum_<LossyArray>(module, "LossyArray")
      .value("residual", LossyArray::residual)
      .value("momentum", LossyArray::momentum)
      .value("mean_residual", LossyArray::mean_residual)
      .value("mean_momentum", LossyArray::mean_momentum);
  module.def("has_tensor_state", &lossy::has_tensor_state, "spec"_a);
  module.def("release_in_child", &forks::release_in_child);
  nb::class_<LossyState>(module, "LossyState")
      .def(nb::init<std::string_view, unsigned, unsigned, int>(), "spec"_a, "rank"_a, "world"_a,
           "threads"_a = 1)
      .def_prop_ro("spec", &LossyState::spec)
      .def_prop_ro("step", &LossyState::step)
      .def("end_step", &LossyState::end_step, "applied"_a, nb::call_guard<nb::gil_scoped_release>())
      .def("keep_from_children", &forks::keep_residuals_from_children)
      .def("release_scratch", &lossy::release_scratch)
      .def("hash_shared_state", &lossy::hash_shared_state, "name"_a)
      .def("reset_shared_state", &lossy::reset_shared_state, "name"_a)
      .def("forget_tensors", &LossyState::forget_tensors)
      .def(
          "can_slice",
          [](const LossyState& state, const NamedShape& tensor, unsigned slices) {
            return state.can_slice(lossy_tensors({tensor}).front(), slices);
          },
          "tensor"_a, "slices"_a)
      .def("is_lossless", &of_tensor<&LossyState::is_lossless>, "tensor"_a)
      .def("uncompressed_values", &of_tensor<&LossyState::uncompressed_values>, "tensor"_a)
      .def("save", [](const LossyState& state) { return to_bytes(state.save()); })
      .def(
          "load", [](LossyState& state, const nb::bytes& bytes) { state.load(bytes_of(bytes)); },
          "state"_a)
      .def(
          "load", [](LossyState& state, const InputBytes& bytes) { state.load(span_of(bytes)); },
          "state"_a.noconvert())
      .def_prop_ro("saved_size", &lossy::saved_size)
      .def("save_into", &save_into, "output"_a.noconvert())
      .def_prop_ro("wants_samples", &lgc::wants_samples)
      .def_prop_ro("wants_network", &lgc::wants_network)
      .def(
          "set_network",
          [](LossyState& state, const nb::bytes& network) { state.set_network(bytes_of(network)); },
          "network"_a)
      .def_prop_ro("network", &network_of)
      .def("has_momentum", &LossyState::has_momentum, "name"_a)
      .def("delays", &LossyState::delays, "keep"_a = nb::none())
      .def("plan", &LossyState::plan)
      .def("status", &lossy::policy_status)
      .def_prop_ro("spans_model", &LossyState::spans_model)
      .def_prop_ro("is_plain", &LossyState::is_plain)
      .def("note_plain", &LossyState::note_plain, "seconds"_a)
      .def_prop_ro("warning",
                   [](const LossyState& state) { return lossy::method_warning(state, true); })
      .def(
          "ineffective_spec_warning",
          [](const LossyState& state, const std::vector<NamedShape>& shapes) {
            return lossy::ineffective_spec_warning(state, lossy_tensors(shapes));
          },
          "tensors"_a)
      .def_prop_ro("resync_interval", &LossyState::resync_interval)
      .def(
          "adjust",
          [](LossyState& state, std::string_view name, bool accumulates,
             std::optional<float> momentum, bool nesterov, bool may_be_undone) {
            state.adjust(name, {accumulates, momentum, nesterov, may_be_undone});
          },
          "name"_a, "accumulates"_a, "momentum"_a = nb::none(), "nesterov"_a = false,
          "may_be_undone"_a = false)
      .def("limit_warm_up", &lossy::limit_warm_up, "plain_bits"_a)
      .def("keep_copies_equal", &lossy::keep_copies_equal, "names"_a, "has_same_layout"_a)
      .def("would_drift", &lossy::would_drift, "name"_a)
      .def_prop_ro("refuses_non_finite", &lossy::refuses_non_finite)
      .def("copy_tensor", &LossyState::copy_tensor, "source"_a, "name"_a,
           nb::call_guard<nb::gil_scoped_release>())
      .def(
          "saved_bound",
          [](const LossyState& state, const std::vector<NamedShape>& shapes) {
            return state.saved_bound(lossy_tensors(shapes));
          },
          "tensors"_a)
      .def(
          "add_tensor",
          [](LossyState& state, const NamedShape& tensor) {
            state.add_tensor(lossy_tensors({tensor}).front());
          },
          "tensor"_a)
      .def(
          "array",
          [](LossyState& state, std::string_view name, LossyArray kind) {
            return view_of(state.array(name, kind));
          },
          "name"_a, "kind"_a, nb::rv_policy::reference_internal)
      .def(
          "writable_array",
          [](LossyState& state, std::string_view name, LossyArray kind) {
            return view_of(state.writable_array(name, kind));
          },
          "name"_a, "kind"_a, nb::rv_policy::reference_internal)
      .def(
          "without_tensors",
          [](const LossyState& state, const nb::bytes& saved) {
            return to_bytes(state.without_tensors(bytes_of(saved)));
          },
          "saved"_a)
      .def(
          "without_tensors",
          [](const LossyState& state, const InputBytes& saved) {
            return to_bytes(state.without_tensors(span_of(saved)));
          },
          "saved"_a.noconvert())
      .def_static(
          "without_residuals",
          [](const InputBytes& saved, unsigned rank, unsigned world) {
            return to_array(LossyState::without_residuals(span_of(saved), rank, world));
          },
          "saved"_a.noconvert(), "rank"_a, "world"_a)
      .def_static("inherit", &merge_states<LossyState::inherit>, "states"_a, "rank"_a, "world"_a)
      .def_static("merge", &merge_states<LossyState::merge>, "states"_a, "rank"_a, "world"_a);
  module.attr("SLICED") = LocalGroup::kSliced;
  nb::class_<MeanPiece>(module, "MeanPiece")
      .def_ro("is_sparse", &MeanPiece::is_sparse)
      .def_ro("first", &MeanPiece::first)
      .def_ro("count", &MeanPiece::count)
      .def_ro("values_at", &MeanPiece::values_at);
  nb::class_<LossyBucket>(module, "LossyBucket")
      .def("__init__", &make_lossy_bucket, "state"_a, "index"_a, "dtype"_a, "tensors"_a,
           "rank"_a = 0, "nodes"_a = std::vector<std::uint32_t>(),
           "coders"_a = std::vector<std::uint32_t>(), "slices"_a = 1, "is_summed"_a = false,
           nb::keep_alive<1, 2>())
      .def("add", &add_to_bucket, "dtype"_a, "data"_a.noconvert(), "keep"_a.none(),
           "learning_rate_ratio"_a, "loss_scale"_a.none())
      .def("start_added", &start_added, "shards"_a, "step"_a, "keep"_a.none(),
           "learning_rate_ratio"_a, "link_bytes_per_s"_a, nb::keep_alive<0, 1>())
      .def("share_means", &share_means, "memory"_a.noconvert())
      .def("take_mean", &take_mean, "buffer"_a.noconvert())
      .def("mean_norms", &LossyBucket::mean_norms, nb::call_guard<nb::gil_scoped_release>())
      .def("bytes", &LossyBucket::bytes)
      .def("agreement", [](const LossyBucket& bucket) { return bucket.agreement({}); })
      .def("reset", &LossyBucket::reset)
      .def("start", &start_lossy<&LossyBucket::reduce>, "data"_a.noconvert(), "step"_a,
           "keep"_a = nb::none(), "learning_rate_ratio"_a = 1.0F, "gradient_norm"_a = nb::none(),
           "link_bytes_per_s"_a = 0.0, nb::keep_alive<0, 1>(), nb::keep_alive<0, 2>())
      .def("start_reduce_scatter", &start_lossy<&LossyBucket::reduce_scatter>, "data"_a.noconvert(),
           "step"_a, "keep"_a = nb::none(), "learning_rate_ratio"_a = 1.0F,
           "gradient_norm"_a = nb::none(), "link_bytes_per_s"_a = 0.0, nb::keep_alive<0, 1>(),
           nb::keep_alive<0, 2>());
}

}  // namespace gradwire::python
