#include <list>

#include <gtest/gtest.h>

#include "device/exchange.h"
#include "exchange/exact/addition.h"
#include "gradwire/error.h"
#include "support/device_testing.h"

namespace gradwire::device::testing {
namespace {

/// Runs all parties of a series of exchanges on one device, and copies their messages.
class Parties {
 public:
  explicit Parties(const Request& request) : request_(request), series_(request.parties) {}

  /// Takes each party's buffer, and returns them afterwards. All results are in place.
  std::vector<Bytes> exchange(const std::vector<Bytes>& values, std::size_t misalignment = 0) {
    std::list<TestBuffer> buffers;
    std::deque<Exchange> exchanges;
    Request request = request_;
    request.number = ++request_.number;
    for (request.party = 0; request.party < request.parties; ++request.party) {
      request.input = buffers.emplace_back(values[request.party], misalignment).address();
      const bool scatters = request.operation == Operation::reduce_scatter;
      request.output =
          request.input +
          (scatters ? request.party * request.stride * element_size(request.dtype) : 0);
      const std::size_t bytes =
          exchanges.emplace_back(test_device(), series_[request.party], request).workspace_bytes();
      if (workspaces_.size() == request.party) workspaces_.emplace_back(Bytes(bytes));
    }
    attempts_ = 0;
    for (bool is_done = false; !is_done; ++attempts_) {
      while (move_messages(exchanges)) ++moves_;
      test_device().wait(nullptr);
      is_done = exchanges[0].check();
      for (u32 party = 1; party < request.parties; ++party)
        EXPECT_EQ(exchanges[party].check(), is_done);
    }
    traffic_ = exchanges[0].traffic();
    std::vector<Bytes> results;
    for (const TestBuffer& buffer : buffers) results.push_back(buffer.read());
    return results;
  }

  unsigned attempts() const { return attempts_; }
  unsigned moves() const { return moves_; }
  const Traffic& traffic() const { return traffic_; }
  void lose_messages() { is_link_down_ = true; }

 private:
  bool move_messages(std::deque<Exchange>& exchanges) {
    std::vector<Move> moves(request_.parties);
    for (u32 party = 0; party < request_.parties; ++party)
      moves[party] = exchanges[party].next(workspaces_[party].address(), nullptr).value_or(Move{});
    for (u32 from = 0; from < request_.parties && !is_link_down_; ++from) {
      for (const PeerMove& sent : moves[from]) {
        const PeerMove& received = moves[sent.party].at(from < sent.party ? from : from - 1);
        EXPECT_EQ(received.party, from);
        EXPECT_EQ(received.receive_bytes, sent.send_bytes);
        test_device().copy(workspaces_[sent.party].address() + received.receive_at,
                           workspaces_[from].address() + sent.send_at, sent.send_bytes, nullptr);
      }
    }
    return !moves[0].empty();
  }

  Request request_;
  std::vector<Series> series_;
  std::deque<TestBuffer> workspaces_;
  unsigned attempts_ = 0;
  unsigned moves_ = 0;
  bool is_link_down_ = false;
  Traffic traffic_;
};

/// A NaN's payload depends on the processor.
Bytes with_one_nan(DType dtype, Bytes values) {
  with_number(dtype, [&]<class Type>(Type) {
    for (std::size_t at = 0; at < values.size(); at += Type::kBytes) {
      if (std::isnan(Type::load(&values[at]))) Type::store(&values[at], NAN);
    }
  });
  return values;
}

Bytes mean_on_host(const exchange::AdditionRule& rule, const std::vector<Bytes>& values) {
  std::vector<const u8*> arrays(values.size());
  std::ranges::transform(values, arrays.begin(), [](const Bytes& each) { return each.data(); });
  Bytes sums(values[0].size());
  exchange::add_values(rule, 0, arrays, rule.bucket_elements, sums.data());
  exchange::scale(rule, sums.data(), rule.bucket_elements);
  return with_one_nan(rule.dtype, sums);
}

std::vector<Bytes> gradients(u32 parties, std::size_t count, Content content,
                             std::mt19937& random) {
  std::vector<Bytes> values(parties);
  for (Bytes& each : values) each = values_of(DType::bf16, count, content, random);
  return values;
}

void check_random_series(unsigned seed) {
  std::mt19937 random(seed);
  Request request{
      .operation = static_cast<Operation>(seed % 3),
      .dtype = kCodedTypes[seed / 3 % 3],
      .count = 1 + random() % (random() % 4 == 0 ? 30 : 6 * kTile),
      .parties = static_cast<u32>(2 + random() % 4),
  };
  const bool is_all_reduce = request.operation == Operation::all_reduce;
  if (!is_all_reduce) request.stride = request.count = 1 + request.count / 3;
  if (random() % 3 == 0) request.most_workspace_bytes = 1;
  const u64 total = is_all_reduce ? request.count : request.count * request.parties;
  const exchange::AdditionRule rule{
      .dtype = request.dtype,
      .order = random() % 2 == 0 ? SumOrder::gloo : SumOrder::rank,
      .world = request.parties,
      .mean = random() % 2 == 0,
      .bucket_elements = total,
  };
  const bool is_ring = rule.order == SumOrder::gloo;
  if (is_ring)
    request.rule.ring_chunk = exchange::gloo_chunk_elements(rule.dtype, total, rule.world);
  if (rule.mean)
    (is_ring ? request.rule.before : request.rule.after) = 1.0F / static_cast<float>(rule.world);

  Parties parties(request);
  const auto shard = static_cast<std::ptrdiff_t>(request.count * element_size(request.dtype));
  for (int step = 0; step < 3; ++step) {
    std::vector<Bytes> values(request.parties);
    for (Bytes& each : values) each = mixed_values(request.dtype, total, random);
    const std::vector<Bytes> results =
        parties.exchange(values, random() % 2 * element_size(request.dtype));
    const Bytes mean = mean_on_host(rule, values);
    for (u32 party = 0; party < request.parties; ++party) {
      Bytes expected = is_all_reduce ? mean : values[party];
      const auto take_shard = [&](const Bytes& from, u32 owner) {
        std::copy_n(from.begin() + owner * shard, shard, expected.begin() + owner * shard);
      };
      if (request.operation == Operation::all_gather) {
        for (u32 owner = 0; owner < request.parties; ++owner) take_shard(values[owner], owner);
        ASSERT_TRUE(results[party] == expected);
        continue;
      }
      if (!is_all_reduce) take_shard(mean, party);
      ASSERT_TRUE(with_one_nan(rule.dtype, results[party]) == with_one_nan(rule.dtype, expected));
      ASSERT_TRUE(!is_all_reduce || results[party] == results[0]);
    }
  }
}

TEST(DeviceExchange, GivesTheHostsBitsInBothOrdersWhateverFits) {
  for (unsigned seed = 0; seed < 72 && !HasFailure(); ++seed) {
    SCOPED_TRACE(seed);
    check_random_series(seed);
  }
}

TEST(DeviceExchange, MeasuresFirstAndThenNeedsOneAttemptUntilTheValuesGrow) {
  constexpr std::size_t kCount = std::size_t{24} * kTile;
  std::mt19937 random = seeded(3);
  Parties parties({.dtype = DType::bf16, .count = kCount, .parties = 3});
  const auto step = [&](Content content) {
    const std::vector<Bytes> values = gradients(3, kCount, content, random);
    const exchange::AdditionRule rule{
        .dtype = DType::bf16,
        .world = 3,
        .mean = false,
        .bucket_elements = kCount,
    };
    EXPECT_TRUE(parties.exchange(values)[1] == mean_on_host(rule, values));
    return std::pair(parties.attempts(), parties.traffic().has_repeated);
  };
  EXPECT_EQ(step(Content::few_values), std::pair(3U, false));
  EXPECT_EQ(step(Content::few_values), std::pair(1U, false));
  EXPECT_EQ(step(Content::normal), std::pair(3U, true));
  for (int i = 0; i < 20; ++i) EXPECT_EQ(step(Content::normal), std::pair(1U, false));
  const PhaseBytes& bytes = parties.traffic().reduction;
  EXPECT_EQ(bytes.original, 2 * kCount * 2 / 3);
  EXPECT_LT(bytes.sent, bytes.original * 7 / 10);
  EXPECT_LT(bytes.padding, bytes.sent * 3 / 100);
}

TEST(DeviceExchange, MovesTwiceAndLaunchesFourKernelsForAnyNumberOfParties) {
  for (const u32 count : {3U, 40U}) {
    std::mt19937 random(count);
    const std::vector<Bytes> values = gradients(count, 100, Content::normal, random);
    Parties parties({.dtype = DType::bf16, .count = 100, .parties = count});
    parties.exchange(values);
    const auto* const fibers = dynamic_cast<simt_on_cpu::FiberDevice*>(&test_device());
    const unsigned moves = parties.moves();
    const u32 launches = fibers != nullptr ? fibers->launches() : 0;
    parties.exchange(values);
    EXPECT_EQ(parties.moves() - moves, 2U);
    EXPECT_TRUE(fibers == nullptr || fibers->launches() - launches == 4 * count);
  }
}

TEST(DeviceExchange, NeverTakesAnEarlierMessageForOneThatWasLost) {
  std::mt19937 random = seeded(2);
  const std::vector<Bytes> values = gradients(2, 100, Content::normal, random);
  Parties parties({.dtype = DType::bf16, .count = 100});
  parties.exchange(values);
  parties.exchange(values);
  parties.lose_messages();
  EXPECT_THROW(parties.exchange(values), Error);
}

TEST(DeviceExchange, NeedsABoundedWorkspaceForAnyBuffer) {
  for (const DType dtype : kCodedTypes) {
    for (const u32 parties : {2U, 3U, kMostParties}) {
      Series series;
      const Request request{.dtype = dtype, .count = u64{3} << 31U, .parties = parties};
      EXPECT_LT(Exchange(test_device(), series, request).workspace_bytes(), 193U << 20U);
    }
  }
}

}  // namespace
}  // namespace gradwire::device::testing
