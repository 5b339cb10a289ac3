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

/// It asks a Python object with methods of the same names, and must be called with the GIL.
class PythonProbe final : public training::Probe {
 public:
  explicit PythonProbe(nb::handle object) : object_(object) {}

  std::vector<training::Sight> sights(const Numbers& tensors) override {
    return nb::cast<std::vector<training::Sight>>(object_.attr("sights")(tensors));
  }
  training::Later<training::Norms> norms(const Numbers& tensors) override {
    return ask<training::Norms>("norms", tensors);
  }
  training::Later<training::Samples> samples(const Numbers& tensors) override {
    return [arrays = ask<std::map<std::size_t, FloatSample>>("samples", tensors)] {
      training::Samples samples;
      for (const auto& [t, array] : arrays())
        samples[t].assign(array.data(), array.data() + array.size());
      return samples;
    };
  }
  bool is_immediate() const override { return false; }

 private:
  template <typename Value>
  training::Later<Value> ask(const char* name, const Numbers& tensors) const {
    const nb::object later = object_.attr(name)(tensors);
    return later.is_none() ? nullptr : nb::cast<training::Later<Value>>(later);
  }

  nb::handle object_;
};

void make_loop(Loop* place, LossyState& state,
               const std::vector<std::pair<std::string, Shape>>& shapes, bool has_state,
               std::uint64_t trained_elements, const std::pair<std::uint64_t, std::uint64_t>& cheap,
               training::Advice& advice, const Loop* earlier) {
  std::vector<LossyTensor> tensors;
  tensors.reserve(shapes.size());
  for (const auto& [name, shape] : shapes) tensors.push_back({.name = name, .shape = shape});
  const training::LoopOptions options{
      .has_state = has_state,
      .trained_elements = trained_elements,
      .cheap_copies = {.model_elements = cheap.first, .vector_elements = cheap.second},
  };
  new (place) Loop(state, std::move(tensors), options, advice, earlier);
}

training::Pass begin_pass(Loop& loop, training::Maximum maximum, std::optional<double> loss_scale,
                          bool holds_shards, bool may_have_loaded, bool may_have_joined,
                          bool has_joined, unsigned rank) {
  return loop.begin_pass({
      .maximum = std::move(maximum),
      .loss_scale = loss_scale,
      .holds_shards = holds_shards,
      .may_have_loaded = may_have_loaded,
      .may_have_joined = may_have_joined,
      .has_joined = has_joined,
      .rank = rank,
  });
}

/// A collective, after which a rank that `has_missed` events has had them.
void catch_up(Loop& loop, const training::Maximum& maximum, bool has_missed, unsigned rank) {
  const Bytes theirs = training::share_journal(loop.journal({}), has_missed, rank, maximum);
  if (!theirs.empty()) loop.follow(theirs);
}

void end_pass(Loop& loop, const training::Vote& vote, bool has_failed, bool overflows,
              const Numbers& unused, const Numbers& partial, std::optional<double> keep,
              const std::optional<std::vector<LossyDelay>>& delays) {
  loop.end_pass({
      .vote = vote,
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
           "has_stepped"_a = false);
  nb::class_<training::Outcome>(module, "Outcome")
      .def_ro("skipped", &training::Outcome::skipped)
      .def_ro("removed", &training::Outcome::removed)
      .def_ro("residual", &training::Outcome::residual)
      .def_ro("warnings", &training::Outcome::warnings);
  nb::enum_<training::Fact>(module, "Fact")
      .value("watched", training::Fact::watched)
      .value("replicated", training::Fact::replicated)
      .value("bound", training::Fact::bound)
      .value("stepped_by", training::Fact::stepped_by)
      .value("no_momentum", training::Fact::no_momentum);
  nb::class_<training::Status>(module, "LoopStatus")
      .def_ro("pending", &training::Status::pending)
      .def_ro("is_stepping", &training::Status::is_stepping)
      .def_ro("outcome", &training::Status::outcome)
      .def_ro("under_adam", &training::Status::under_adam)
      .def_ro("need_method", &training::Status::need_method);
  nb::class_<training::Advice>(module, "Advice")
      .def(nb::init<>())
      .def("take", &training::Advice::take);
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

using ElementFields = std::pair<std::string_view, OutputBytes>;
using CarriedFields = std::vector<std::tuple<std::size_t, std::size_t, ElementFields>>;

training::Elements elements_of(const ElementFields& fields) {
  return {.dtype = parse_dtype(fields.first), .bytes = span_of(fields.second)};
}

std::vector<training::Carried> carried_of(const CarriedFields& fields) {
  std::vector<training::Carried> carried;
  for (const auto& [tensor, first, mean] : fields)
    carried.push_back({
        .tensor = tensor,
        .first = first,
        .dtype = parse_dtype(mean.first),
        .bytes = span_of(mean.second),
    });
  return carried;
}

void bind_pass(nb::module_& module) {
  using training::Pass;
  const nb::call_guard<nb::gil_scoped_release> computes;
  nb::class_<Pass>(module, "Pass")
      .def(nb::init<>())
      .def_prop_ro("accumulating", &Pass::accumulating)
      .def_prop_ro("loss_scale", &Pass::loss_scale)
      .def_prop_ro("overflows", &Pass::overflows)
      .def("note_overflow", &Pass::note_overflow)
      .def("widens",
           [](const Pass& pass, std::string_view dtype) {
             return pass.coded_dtype(parse_dtype(dtype)) != parse_dtype(dtype);
           })
      .def(
          "prepare",
          [](Pass& pass, const ElementFields& bucket, const CarriedFields& carried,
             const ElementFields& values) {
            pass.prepare(elements_of(bucket), carried_of(carried), elements_of(values));
          },
          computes)
      .def(
          "restore",
          [](Pass& pass, const ElementFields& means, const CarriedFields& carried,
             const ElementFields& bucket) {
            pass.restore(elements_of(means), carried_of(carried), elements_of(bucket));
          },
          computes);
}

void bind_loop(nb::module_& module) {
  const nb::call_guard<nb::gil_scoped_release> copies;  // These may copy the whole state.
  const training::CheapCopies cheap;
  module.attr("CHEAP_COPIES") = std::pair(cheap.model_elements, cheap.vector_elements);
  nb::class_<Loop>(module, "Loop")
      .def("__init__", &make_loop, "state"_a, "shapes"_a, "has_state"_a, "trained_elements"_a,
           "cheap_copies"_a, "advice"_a, "earlier"_a.none() = nb::none(), nb::keep_alive<1, 2>(),
           nb::keep_alive<1, 7>())
      .def(
          "describe",
          [](Loop& loop, training::Fact fact, const Numbers& tensors, const Optimizer* optimizer) {
            return loop.describe(fact, tensors, optimizer != nullptr ? *optimizer : Optimizer());
          },
          "fact"_a, "tensors"_a, "optimizer"_a.none() = nb::none())
      .def("adapt",
           [](Loop& loop, const Numbers& scaled, const Numbers& delayed,
              const Optimizer& optimizer) {
             auto [mean_factors, delays] = loop.adapt(scaled, delayed, optimizer);
             return std::pair(std::move(mean_factors), std::move(delays));
           })
      .def("status", &Loop::status, "asked"_a = Numbers(), "has_saved_momentum"_a = false)
      .def("before_pass",
           [](Loop& loop, nb::handle object) {
             PythonProbe probe(object);
             loop.before_pass(probe);
           })
      .def("after_pass",
           [](Loop& loop, nb::handle object) {
             PythonProbe probe(object);
             loop.after_pass(probe);
           })
      .def("before_step",
           [](Loop& loop, const Numbers& given, const Numbers& missing, nb::handle object) {
             PythonProbe probe(object);
             return loop.before_step(given, missing, &probe);
           })
      .def("after_step", &Loop::after_step)
      .def("discard", &Loop::discard, copies)
      .def("begin_pass", &begin_pass, "maximum"_a, "loss_scale"_a.none() = nb::none(),
           nb::kw_only(), "holds_shards"_a = false, "may_have_loaded"_a = false,
           "may_have_joined"_a = false, "has_joined"_a = false, "rank"_a = 0, copies)
      .def("catch_up", &catch_up, "maximum"_a, "has_missed"_a, "rank"_a, copies)
      .def("begin_bucket", &Loop::begin_bucket, copies)
      .def("end_bucket",
           [](Loop& loop, const Numbers& tensors, const training::Norms& means,
              std::string_view dtype) { loop.end_bucket(tensors, means, parse_dtype(dtype)); })
      .def("vote", &Loop::vote, "compares_runs"_a)
      .def("end_pass", &end_pass, "vote"_a, "has_failed"_a, "overflows"_a, "unused"_a, "partial"_a,
           "keep"_a.none(), "delays"_a.none(), copies)
      .def(
          "save",
          [](Loop& loop, nb::handle object, bool holds_shards, unsigned world) {
            PythonProbe probe(object);
            return loop.save(object.is_none() ? nullptr : &probe, holds_shards, world);
          },
          "probe"_a.none() = nb::none(), "holds_shards"_a = false, "world"_a = 1,
          nb::keep_alive<0, 1>())
      .def("load", &Loop::load)
      .def("close", &Loop::close);
  module.def("refusal_of", &training::refusal_of, "vote"_a);
}

}  // namespace

void bind_training(nb::module_& module) {
  bind_values(module);
  bind_pass(module);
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
