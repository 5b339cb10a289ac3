// Buckets that come in pieces and keep their means sparse, and tensors that are cut into slices,
// give the bits of whole buckets in host memory.
#include "exchange/lossy/buffer.h"
#include "gradwire/methods.h"
#include "lossy/codec/elements.h"
#include "support/lossy_testing.h"
#include "support/multiplexer_testing.h"

namespace gradwire::testing {
namespace {

struct JobOptions {
  std::string spec;
  std::vector<LossyTensor> tensors;
  DType dtype = DType::f32;
  unsigned nodes = 2, per_node = 1;
  bool slices = false;   ///< The first tensor is sliced.
  bool streams = false;  ///< through `add` and `take_mean`, and then by shards
  int threads = 1;
};

/// Most of the first tensor's rows are zero, and its first rows are the largest, as in an
/// embedding.
Bytes node_gradient(const JobOptions& options, unsigned node, std::uint32_t step) {
  Floats values = gradient(count(options.tensors), 10 * step + node);
  const std::vector<std::uint64_t>& shape = options.tensors.front().shape;
  for (std::uint32_t row = 0; row < shape[0]; ++row) {
    const float scale = mix32(row + step) % 3 == 0 ? 9.0F / static_cast<float>(row + 9) : 0;
    for (float& value : std::span(values).subspan(row * shape[1], shape[1])) value *= scale;
  }
  Bytes elements(values.size() * element_size(options.dtype));
  lossy::from_floats(values, options.dtype, elements);
  return elements;
}

/// All ranks of a node have the same gradient, so that their mean is exact.
class StreamedJob {
 public:
  explicit StreamedJob(JobOptions options)
      : options_(std::move(options)),
        world_(options_.nodes * options_.per_node),
        width_(element_size(options_.dtype)),
        network_(world_, {.nodes = labels()}, 2) {
    for (unsigned r = 0; r < world_; ++r) {
      LossyState& state = states_.emplace_back(options_.spec, r / options_.per_node, options_.nodes,
                                               options_.threads);
      if (lgc::wants_network(state)) state.set_network(identity_network());
      LocalGroup group{.rank = r, .nodes = {}, .coders = {}};
      if (options_.per_node > 1) {
        group.nodes = labels();
        for (std::size_t t = 0; t < options_.tensors.size(); ++t) group.coders.push_back(coder(t));
        group.slices = options_.per_node;
        group.is_summed = options_.streams;
      }
      buckets_.emplace_back(state, 0, options_.dtype, options_.tensors, group);
    }
    for (const LossyTensor& tensor : options_.tensors)
      shards_.push_back((count({tensor}) + world_ - 1) / world_);
  }

  /// Returns the whole mean, or nothing if all ranks have failed.
  std::optional<Bytes> step(std::uint32_t step, std::optional<std::size_t> nan_at = {}) {
    std::vector<Bytes> data(world_);
    network_.plan(1, [&](unsigned r, std::size_t /*index*/) {
      data[r] = node_gradient(options_, r / options_.per_node, step);
      if (nan_at && r < options_.per_node)
        lossy::put_element(NAN, options_.dtype, *nan_at, data[r].data());
      if (!options_.streams) return buckets_[r].reduce(data[r], step);
      const Bytes own = own_share(r, data[r]);
      const std::size_t piece = (777 + 40000 * (step % 2)) * width_;
      for (std::size_t at = 0; at < own.size(); at += piece)
        buckets_[r].add(options_.dtype,
                        ByteSpan(own).subspan(at, std::min(piece, own.size() - at)));
      return buckets_[r].reduce_added(step, LossyStep(), shards_);
    });
    network_.run_at_random(step);
    EXPECT_TRUE(network_.is_finished());
    const bool has_failed = network_.exchange(0, 0).error().has_value();
    for (unsigned r = 0; r < world_; ++r) {
      const auto& error = network_.exchange(r, 0).error();
      EXPECT_EQ(error.has_value(), nan_at.has_value()) << (error ? error->what() : "");
      if (r == 0 && !has_failed) norms_ = buckets_[r].mean_norms();
      if (options_.streams && !has_failed) take_shards(r, data[0]);
      states_[r].end_step(!has_failed);
    }
    return has_failed ? std::nullopt : std::optional(data[0]);
  }

  LossyState& state(unsigned rank) { return states_[rank]; }
  const std::vector<double>& norms() const { return norms_; }
  std::size_t bytes_taken() const { return bytes_taken_; }

 private:
  std::vector<std::uint32_t> labels() const {
    std::vector<std::uint32_t> nodes(world_);
    for (unsigned r = 0; r < world_; ++r) nodes[r] = r / options_.per_node;
    return nodes;
  }
  std::uint32_t coder(std::size_t t) const {
    return t == 0 && options_.slices ? LocalGroup::kSliced
                                     : static_cast<std::uint32_t>(t % options_.per_node);
  }

  Bytes own_share(unsigned rank, ByteSpan whole) const {
    const unsigned lane = rank % options_.per_node;
    Bytes own;
    for (std::size_t t = 0; t < options_.tensors.size(); ++t) {
      const std::size_t size = count({options_.tensors[t]}) * width_;
      ByteSpan part = whole.first(coder(t) == lane ? size : 0);
      if (coder(t) == LocalGroup::kSliced) {
        const std::size_t rows = options_.tensors[t].shape[0];
        part = whole.first(rows * (lane + 1) / options_.per_node * (size / rows))
                   .subspan(rows * lane / options_.per_node * (size / rows));
      }
      own.insert(own.end(), part.begin(), part.end());
      whole = whole.subspan(size);
    }
    return own;
  }

  /// Puts a rank's shards into the whole mean.
  void take_shards(unsigned rank, Bytes& whole) {
    Bytes shards(std::reduce(shards_.begin(), shards_.end()) * width_);
    Bytes buffer(1000);
    while (const std::optional<MeanPiece> piece = buckets_[rank].take_mean(buffer)) {
      bytes_taken_ += piece->count * (width_ + (piece->is_sparse ? 8 : 0));
      for (std::size_t i = 0; i < piece->count; ++i) {
        const auto index =
            piece->is_sparse ? load<std::uint64_t>(&buffer[8 * i]) : piece->first + i;
        std::copy_n(&buffer[piece->values_at + i * width_], width_, &shards.at(index * width_));
      }
    }
    std::size_t from = 0;
    std::size_t to = 0;
    for (std::size_t t = 0; t < shards_.size(); ++t) {
      const std::size_t size = count({options_.tensors[t]}) * width_;
      const std::size_t begin = std::min(rank * shards_[t] * width_, size);
      std::copy_n(shards.data() + from, std::min(shards_[t] * width_, size - begin),
                  whole.data() + to + begin);
      from += shards_[t] * width_;
      to += size;
    }
  }

  JobOptions options_;
  unsigned world_;
  std::size_t width_;
  SimulatedNetwork network_;
  std::deque<LossyState> states_;
  std::vector<LossyBucket> buckets_;
  std::vector<std::uint64_t> shards_;
  std::vector<double> norms_;
  std::size_t bytes_taken_ = 0;
};

std::vector<LossyTensor> embedding_and_layer() {
  return {
      {.name = "embedding", .shape = {1200, 64}},
      {.name = "bias", .shape = {41}},
      {.name = "empty", .shape = {0, 3}},
      {.name = "weight", .shape = {63, 51}},
  };
}

TEST(LossyStream, EveryMethodGivesTheMeansAndStateOfABucketInMemory) {
  const std::vector<const char*> specs{
      "topk",
      "topk(nan=pass)",
      "topk(start=1)",
      "topk(way=two_shot)",
      "dgc(momentum=0.9)",
      "dgc(keep=0.01,clip=0.1,defaults=plain)",
      "randomk(way=two_shot)",
      "threshold(bound=0.01)",
      "sidco",
      "sparseloco",
      "qsgd",
      "qsgd(feedback=true)",
      "qgz(rotation=64)",
      "onebit",
      "sign",
      "gennorm",
      "cast",
      "powersgd",
      "acpsgd",
      "thc",
      "lhc",
      "lgc(learn=0)",
      "lgreco",
      "qsgd\nlossless\tembedding\tweight",
  };
  for (const char* spec : specs) {
    for (const DType dtype : {DType::bf16, DType::f32}) {
      JobOptions options{.spec = spec, .tensors = embedding_and_layer(), .dtype = dtype};
      options.nodes = dtype == DType::f32 ? 3 : 2;
      StreamedJob whole(options);
      options.streams = true;
      options.threads = 2;
      StreamedJob streamed(options);
      for (std::uint32_t step = 0; step < 3; ++step) {
        ASSERT_TRUE(streamed.step(step) == whole.step(step)) << spec << ", step " << step;
        EXPECT_EQ(streamed.norms(), whole.norms()) << spec;
      }
      EXPECT_TRUE(streamed.state(1).save() == whole.state(1).save()) << spec;
    }
  }
}

TEST(LossyStream, NormsAreThoseOfTheMeans) {
  for (const char* spec : {"topk", "qsgd", "powersgd", "sgc", "qsgd\nlossless\tembedding"}) {
    StreamedJob job({.spec = spec, .tensors = embedding_and_layer()});
    const Bytes mean = job.step(0).value_or(Bytes());
    Floats embedding(std::size_t{1200} * 64);
    lossy::to_floats(ByteSpan(mean).first(4 * embedding.size()), DType::f32, embedding);
    // A sum of 76,800 squares in 32 lanes of f32 is off by at most 2,400 roundings of 2^-24.
    const double norm = distance(embedding, Floats(embedding.size()));
    EXPECT_NEAR(job.norms()[0], norm, 2e-4 * norm) << spec;
  }
}

TEST(LossyStream, OnlyTheSelectedValuesComeBack) {
  StreamedJob job({
      .spec = "topk(keep=0.01,defaults=plain)",
      .tensors = embedding_and_layer(),
      .streams = true,
  });
  ASSERT_TRUE(job.step(0));
  const std::size_t selected = 2 * (768 + 33) + 41;
  EXPECT_LE(job.bytes_taken(), 12 * selected);
}

TEST(LossySlices, SelectWhatTheWholeTensorWould) {
  const std::vector<const char*> specs{
      "topk(keep=0.01,defaults=plain)",
      "topk(keep=0.2,defaults=plain)",
      "topk(keep=0.5,defaults=plain)",
      "topk(keep=0.003,way=two_shot,defaults=plain)",
      "threshold(bound=0.01)",
      "dgc(keep=0.01,values=f32,defaults=plain)",
      "dgc(keep=0.002,values=f32,min_count=100,defaults=plain)",
      "dgc(keep=0.001,values=f32,warmup=4,start=1,delay=compensate,defaults=plain)",
      "qsgd(way=gather)",
  };
  for (const char* spec : specs) {
    // bf16 has few values, so the threshold is tied across slices.
    JobOptions options{.spec = spec, .tensors = embedding_and_layer(), .dtype = DType::bf16};
    StreamedJob whole(options);
    std::deque<StreamedJob> sliced;
    options.slices = true;
    options.per_node = 2;
    sliced.emplace_back(options);
    options.per_node = 3;
    options.streams = true;
    sliced.emplace_back(options);
    for (std::uint32_t step = 0; step < 8; ++step) {
      const std::optional<Bytes> expected = whole.step(step);
      for (StreamedJob& job : sliced) ASSERT_TRUE(job.step(step) == expected) << spec << step;
    }
    if (spec[0] == 'q') continue;
    for (unsigned rank = 0; rank < 3; ++rank) {
      const auto all = whole.state(0).array("embedding", LossyArray::residual);
      EXPECT_TRUE(std::ranges::equal(sliced[1].state(rank).array("embedding", LossyArray::residual),
                                     all.subspan(rank * all.size() / 3, all.size() / 3)));
    }
  }
}

TEST(LossySlices, FactorsReachTheOtherRanksOfTheNode) {
  JobOptions options{
      .spec = "powersgd",
      .tensors = embedding_and_layer(),
      .per_node = 2,
      .slices = true,
  };
  StreamedJob in_memory(options);
  options.streams = true;
  StreamedJob streamed(options);
  for (std::uint32_t step = 0; step < 3; ++step)
    ASSERT_TRUE(streamed.step(step) == in_memory.step(step));
}

TEST(LossySlices, ANanInOneSliceFailsAllRanksAndTheNextStepWorks) {
  for (const bool streams : {false, true}) {
    StreamedJob job({
        .spec = "dgc(keep=0.01,defaults=plain)",
        .tensors = embedding_and_layer(),
        .per_node = 2,
        .slices = true,
        .streams = streams,
    });
    EXPECT_TRUE(job.step(0));
    EXPECT_FALSE(job.step(1, 70000));
    EXPECT_TRUE(job.step(2));
  }
}

TEST(LossySlices, AreRefusedWhereTheSelectionWouldChange) {
  const LossyTensor tensor = embedding_and_layer().front();
  for (const char* spec :
       {"topk", "dgc(momentum=0.9)", "threshold(bound=0.01)", "qsgd", "powersgd"})
    EXPECT_TRUE(LossyState(spec, 0, 2).can_slice(tensor, 4)) << spec;
  for (const char* spec : {"sidco", "randomk", "sparseloco", "dgc(clip=1)", "terngrad", "lgc"}) {
    EXPECT_FALSE(LossyState(spec, 0, 2).can_slice(tensor, 4)) << spec;
    expect_error(ErrorKind::invalid_argument, "cannot be cut", [&] {
      StreamedJob({.spec = spec, .tensors = {tensor}, .per_node = 2, .slices = true});
    });
  }
}

TEST(LossyStream, DividesByTheLossScaleAndReportsOverflow) {
  LossyState state("topk(keep=0.5,defaults=plain)", 0, 1);
  LossyBucket bucket(state, 0, DType::f32, {{.name = "w", .shape = {2, 2}}});
  EXPECT_TRUE(bucket.add(DType::f32, bytes_of(Floats{8, 16}), {}, 4));
  EXPECT_FALSE(bucket.add(DType::f32, bytes_of(Floats{INFINITY, 1}), {}, 4));
  EXPECT_FALSE(bucket.reduce_added(0)->error());
  EXPECT_TRUE(std::ranges::equal(state.array("w", LossyArray::residual), Floats{2, 4, 0, 0}));
}

TEST(LossyStream, EveryLossScaleGivesTheStateOfTheRoundedQuotients) {
  const std::vector<LossyTensor> tensors{{.name = "w", .shape = {50, 100}}};
  for (const auto& [given, own] : {
           std::pair(DType::f32, DType::f32),
           std::pair(DType::f16, DType::f32),
           std::pair(DType::f16, DType::f16),
           std::pair(DType::bf16, DType::bf16),
       }) {
    for (const float scale : {1.0F, 1024.0F, 1000.0F, 0.5F, 0x1p127F}) {
      Floats values = gradient(count(tensors), 1);
      Bytes scaled(values.size() * element_size(given));
      Bytes quotients(values.size() * element_size(own));
      lossy::from_floats(values, given, scaled);
      lossy::to_floats(scaled, given, values);
      for (float& value : values) value /= scale;
      lossy::from_floats(values, own, quotients);
      LossyState state("dgc(momentum=0.9)", 0, 1);
      LossyState expected("dgc(momentum=0.9)", 0, 1);
      EXPECT_TRUE(LossyBucket(state, 0, own, tensors).add(given, scaled, {}, scale));
      LossyBucket(expected, 0, own, tensors).add(own, quotients);
      EXPECT_TRUE(state.save() == expected.save()) << dtype_name(given) << " over " << scale;
    }
  }
}

TEST(LossyStream, RefusesTheWrongNumberOfElements) {
  constexpr auto kInvalid = ErrorKind::invalid_argument;
  LossyState state("topk", 0, 1);
  LossyBucket bucket(state, 0, DType::f32, {{.name = "w", .shape = {2, 2}}});
  expect_error(kInvalid, "the bucket has 4", [&] { bucket.add(DType::f32, Bytes(20)); });
  expect_error(kInvalid, "3 bytes", [&] { bucket.add(DType::f32, Bytes(3)); });
  expect_error(kInvalid, "loss scale", [&] { bucket.add(DType::f32, Bytes(4), LossyStep(), 0); });
  bucket.add(DType::f32, Bytes(12));
  expect_error(kInvalid, "3 of 4 elements", [&] { bucket.reduce_added(0); });
  bucket.add(DType::f32, Bytes(4));
  const std::array<std::uint64_t, 2> shards{1, 1};
  expect_error(kInvalid, "2 given for 1", [&] { bucket.reduce_added(0, LossyStep(), shards); });
}

TEST(LossyStream, RefusesDamagedMeansFromItsNode) {
  exchange::TensorBuffer sender(DType::f32, 64);
  std::vector<Bytes> messages(2);
  sender.put({.all = false, .indices = {9, 20}, .values = {1, 2}});
  sender.write_range(8, 32, messages[0]);
  sender.put({.view = {.rows = 8, .columns = 8}, .left = Floats(8), .right = Floats(8)}, 0);
  sender.write_range(8, 32, messages[1]);
  const auto read = [](ByteSpan bytes) {
    ByteReader in(bytes);
    exchange::TensorBuffer(DType::f32, 64).read_range(8, 32, in);
  };
  for (const Bytes& message : messages) {
    read(message);
    for (std::size_t n = 0; n < message.size(); ++n)
      EXPECT_THROW(read(ByteSpan(message).first(n)), Error);
  }
  // These are an unknown form, indices outside the range or out of order, and impossible factors.
  for (const auto& [message, at, byte] : std::vector<std::array<std::uint8_t, 3>>{
           {0, 0, 3},
           {0, 2, 7},
           {0, 6, 32},
           {0, 6, 9},
           {1, 1, 0},
           {1, 1, 7},
           {1, 2, 0},
           {1, 2, 9},
       }) {
    Bytes damaged = messages[message];
    damaged[at] = byte;
    refusal(ErrorKind::corrupt, [&] { read(damaged); });
  }
}

TEST(LossyUndo, TakesOneTensorsStepBack) {
  for (const char* spec :
       {"topk", "topk(decay=0.5)", "dgc(momentum=0.9)", "sidco", "powersgd", "onebit"}) {
    for (const float scale : {0.0F, 1.0F}) {
      const std::vector<LossyTensor> tensors{{.name = "w", .shape = {300, 40}}};
      World undone(spec, 2, tensors);
      World skipped(spec, 2, tensors);
      undone.step(1);
      skipped.step(1);
      for (unsigned r = 0; r < 2; ++r) {
        undone.states[r]->adjust("w", {.may_be_undone = true});
        for (float& value : undone.data[r]) value *= scale;
      }
      undone.exchange_all({});
      undone.states[0]->undo("w");
      for (World* world : {&undone, &skipped}) world->states[0]->end_step(true);
      EXPECT_TRUE(undone.states[0]->save() == skipped.states[0]->save()) << spec;
    }
  }
}

}  // namespace
}  // namespace gradwire::testing
