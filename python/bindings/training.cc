// The decisions of lossy training, which src/training makes for all front ends.
#include <nanobind/stl/array.h>
#include <nanobind/stl/function.h>
#include <nanobind/stl/map.h>
#include <nanobind/stl/tuple.h>
#include <nanobind/stl/unique_ptr.h>

#include "bindings.h"
#include "methods/row_slice.h"
#include "training/delay.h"
#include "training/loop.h"
#include "training/nodes.h"

namespace gradwire::python {
namespace {

using nb::literals::operator""_a;
using training::History;
using training::Loop;
using training::Numbers;
using training::Optimizer;
using FloatSample = nb::ndarray<const float, nb::ndim<1>, nb::c_contig, nb::device::cpu>;

std::vector<float> floats_of(const FloatSample& sample) {
  return {sample.data(), sample.data() + sample.size()};
}

void make_loop(Loop* place, LossyState& state,
               const std::vector<std::pair<std::string, Shape>>& shapes, bool has_state,
               std::uint64_t trained_elements,
               const std::pair<std::uint64_t, std::uint64_t>& cheap) {
  std::vector<LossyTensor> tensors;
  tensors.reserve(shapes.size());
  for (const auto& [name, shape] : shapes) tensors.push_back({.name = name, .shape = shape});
  const training::LoopOptions options{
      .has_state = has_state,
      .trained_elements = trained_elements,
      .cheap_copies = {.model_elements = cheap.first, .vector_elements = cheap.second},
  };
  new (place) Loop(state, std::move(tensors), options);
}

void note_sums(Loop& loop,
               const std::vector<std::tuple<std::size_t, FloatSample, FloatSample>>& step) {
  std::vector<training::Sums::Sample> samples;
  samples.reserve(step.size());
  for (const auto& [t, applied, last] : step)
    samples.push_back({.tensor = t, .applied = floats_of(applied), .last = floats_of(last)});
  loop.note_sums(samples);
}

Numbers end_pass(Loop& loop, bool has_failed, bool overflows, const Numbers& unused,
                 const Numbers& partial, std::optional<double> keep,
                 const std::optional<std::vector<LossyDelay>>& delays) {
  return loop.end_pass({
      .has_failed = has_failed,
      .overflows = overflows,
      .unused = unused,
      .partial = partial,
      .keep = keep,
      .delays = delays,
  });
}

void bind_values(nb::module_& module) {
  nb::enum_<Optimizer::Kind>(module, "OptimizerKind")
      .value("sgd", Optimizer::Kind::sgd)
      .value("like_sgd", Optimizer::Kind::like_sgd)
      .value("adam", Optimizer::Kind::adam)
      .value("other", Optimizer::Kind::other)
      .value("unfamiliar", Optimizer::Kind::unfamiliar);
  nb::class_<Optimizer>(module, "Optimizer")
      .def(nb::init<Optimizer::Kind, std::string, double, bool, bool, bool>(), "kind"_a, "name"_a,
           "momentum"_a, "nesterov"_a, "has_betas"_a, "normalizes"_a);
  nb::class_<training::Sight>(module, "Sight")
      .def(nb::init<std::size_t, std::optional<double>, bool>(), "tensor"_a, "size"_a.none(),
           "has_moved"_a);
  nb::class_<training::Outcome>(module, "Outcome")
      .def_ro("skipped", &training::Outcome::skipped)
      .def_ro("removed", &training::Outcome::removed)
      .def_ro("residual", &training::Outcome::residual)
      .def_ro("warnings", &training::Outcome::warnings);
  nb::class_<History>(module, "History")
      .def(nb::init<>())
      .def_rw("sums", &History::sums_elsewhere)
      .def_rw("discards", &History::keeps_copies)
      .def_rw("trace", &History::trace)
      .def_rw("momentum", &History::momentum)
      .def_rw("sizes", &History::sizes)
      .def_rw("has_uncut_spike", &History::has_uncut_spike)
      .def_rw("is_spike", &History::is_spike)
      .def_rw("norms", &History::norms)
      .def_rw("ratios", &History::ratios)
      .def_rw("cuts", &History::cuts)
      .def_rw("trials", &History::trials)
      .def_rw("scale", &History::scale)
      .def_rw("best_ratio", &History::best_ratio);
  nb::class_<training::Settlement>(module, "Settlement")
      .def_prop_ro("history", &training::Settlement::history)
      .def("restore", &training::Settlement::restore);
}

void bind_loop(nb::module_& module) {
  const nb::call_guard<nb::gil_scoped_release> copies;  // These may copy the whole state.
  const training::CheapCopies cheap;
  module.attr("CHEAP_COPIES") = std::pair(cheap.model_elements, cheap.vector_elements);
  nb::class_<Loop>(module, "Loop")
      .def("__init__", &make_loop, "state"_a, "shapes"_a, "has_state"_a, "trained_elements"_a,
           "cheap_copies"_a, nb::keep_alive<1, 2>())
      .def("inherit", &Loop::inherit)
      .def("watch", &Loop::watch)
      .def_prop_ro("is_watched", &Loop::is_watched)
      .def("set_replicated", &Loop::set_replicated)
      .def("bind", &Loop::bind)
      .def("hand_over", &Loop::hand_over)
      .def_prop_rw("overrides", &Loop::overrides, &Loop::set_overrides)
      .def("under_adam", &Loop::under_adam)
      .def("needs_method", &Loop::needs_method)
      .def("pending", &Loop::pending)
      .def("look", &Loop::look)
      .def("note_cleared",
           [](Loop& loop, std::size_t t, const FloatSample& sample) {
             loop.note_cleared(t, floats_of(sample));
           })
      .def_prop_ro("has_unseen_optimizer", &Loop::has_unseen_optimizer)
      .def("begin_step", &Loop::begin_step)
      .def("cleared", &Loop::cleared)
      .def("mean_factors", &Loop::mean_factors)
      .def("delays", &Loop::delays)
      .def_prop_ro("is_stepping", &Loop::is_stepping)
      .def("end_step", &Loop::end_step)
      .def("note_measured", &Loop::note_measured)
      .def("note_sums", &note_sums)
      .def("note_applied", &Loop::note_applied)
      .def("discard", &Loop::discard, copies)
      .def("settle", &Loop::settle, "maximum"_a.none(), "views_differ"_a, "is_scaled"_a, copies)
      .def("begin_pass", &Loop::begin_pass)
      .def("begin_bucket", &Loop::begin_bucket, copies)
      .def("end_bucket",
           [](Loop& loop, const Numbers& tensors, const training::Norms& means,
              std::string_view dtype) { loop.end_bucket(tensors, means, parse_dtype(dtype)); })
      .def("vote", &Loop::vote, "compares_runs"_a)
      .def("take_vote", &Loop::take_vote)
      .def("end_pass", &end_pass, "has_failed"_a, "overflows"_a, "unused"_a, "partial"_a,
           "keep"_a.none(), "delays"_a.none(), copies)
      .def_prop_ro("outcome", &Loop::outcome)
      .def("take_warnings", &Loop::take_warnings)
      .def("settle_for_now", &Loop::settle_for_now, nb::keep_alive<0, 1>())
      .def("history", &Loop::history)
      .def("load", &Loop::load)
      .def("align", &Loop::align)
      .def("close", &Loop::close);
}

}  // namespace

void bind_training(nb::module_& module) {
  bind_values(module);
  bind_loop(module);
  module.def("compensated_sgd", &training::compensated_sgd, "momentum"_a, "dampening"_a, "delay"_a);
  module.def("compensated_adam", &training::compensated_adam, "beta1"_a, "beta2"_a, "steps"_a,
             "delay"_a);
  module.def("sample_stride", &training::Sums::stride, "elements"_a, "tensors"_a);
  module.attr("LEAST_SLICED") = training::kLeastSliced;
  module.def("choose_coders", [](const Shape& sizes, const std::vector<bool>& can_slice,
                                 unsigned ranks, std::uint64_t least_sliced) {
    return training::choose_coders(sizes, can_slice, ranks, training::CoderOrder::last_first,
                                   least_sliced);
  });
  module.def("row_slice", [](std::uint64_t rows, unsigned index, unsigned slices) {
    const lossy::RowSlice slice(rows, index, slices);
    return std::pair(slice.first, slice.first + slice.count);
  });
  module.def("ring_bytes", [](const std::vector<std::uint32_t>& nodes, unsigned rank,
                              std::uint64_t size, unsigned phases) {
    return training::plain_bytes(training::Ring::of_ranks, nodes, rank, size, phases);
  });
}

}  // namespace gradwire::python
