#include "mpi/control/other_calls.h"

#include <algorithm>
#include <utility>

#include "base/fail.h"
#include "mpi/collectives/broadcast.h"
#include "mpi/control/allreduce_call.h"
#include "mpi/control/comparison.h"
#include "training/host/host_memory.h"

namespace gradwire::mpi {
namespace {

using Stretches = std::vector<std::span<std::uint8_t>>;

/// A broadcast is cut into transactions of this size, which bounds its copies.
constexpr std::size_t kBroadcastBytes = std::size_t{16} << 20U;

class BroadcastCall final : public Comparison {
 public:
  BroadcastCall(const Stretches& stretches, bool is_root)
      : Comparison("broadcast", [] { return "its data"; }),
        stretches_(&stretches),
        is_root_(is_root) {}

  void deliver() const {
    ByteReader in(bytes_);
    for (const std::span<std::uint8_t> stretch : is_root_ ? Stretches() : *stretches_)
      std::ranges::copy(in.bytes("broadcast", stretch.size()), stretch.begin());
  }

 private:
  Proposal propose() override {
    for (const ByteSpan stretch : is_root_ ? *stretches_ : Stretches())
      ByteWriter(bytes_).bytes(stretch);
    run(std::make_unique<Broadcast>(context(), bytes_, is_root_, /*fan_out=*/2));
    return {.signature = Comparison::propose().signature, .closing_words = 1};
  }

  const Stretches* stretches_;
  bool is_root_;
  Bytes bytes_;
};

/// Returns the stretches of the parts that each transaction carries.
std::vector<Stretches> cut_broadcast(std::span<const FlatBuffer> parts) {
  std::vector<Stretches> calls;
  std::size_t left = 0;
  for (const FlatBuffer& part : parts) {
    for (std::span<std::uint8_t> rest = part.bytes(); !rest.empty();) {
      if (left == 0) {
        calls.emplace_back();
        left = kBroadcastBytes;
      }
      const std::size_t length = std::min(left, rest.size());
      calls.back().push_back(rest.first(length));
      rest = rest.subspan(length);
      left -= length;
    }
  }
  return calls;
}

void transfer(Membership& ranks, std::span<const FlatBuffer> parts, int root) {
  if (ranks.size() == 1) return;
  for (const Stretches& stretches : cut_broadcast(parts)) {
    BroadcastCall call(stretches, std::cmp_equal(ranks.rank(), root));
    ranks.run(call);
    call.deliver();
  }
}

void add_values(Membership& ranks, std::span<double> sums, const char* call) {
  const Options uncoded{.compress = {.coder = Coder::stored}};
  AllreduceCall sum({.recvbuf = sums.data(), .count = std::ssize(sums), .datatype = DType::f64},
                    uncoded, call);
  ranks.run(sum);
}

void check_root(const Membership& ranks, int root) {
  if (root < 0 || std::cmp_greater_equal(root, ranks.size()))
    fail(ErrorKind::invalid_argument, "root: {} given, but there are {} ranks", root, ranks.size());
}

}  // namespace

void broadcast_parts(Membership& ranks, std::string_view name, std::span<const FlatBuffer> parts,
                     int root) {
  ranks.gather("broadcast", [&](std::uint64_t& /*number*/) {
    check_root(ranks, root);
    std::string lines = formatted("{} from rank {}\n", name, root);
    for (std::size_t i = 0; i < parts.size(); ++i) {
      const std::span<std::uint8_t> part = parts[i].bytes();
      if (part.data() == nullptr && !part.empty())
        fail(ErrorKind::invalid_argument, "{}: part {} is a null pointer", name, i);
      training::host::check_on_host(name, part.data());
      lines += formatted("{}: part {} has {} bytes\n", name, i, part.size());
    }
    return lines + "no further part";
  });
  transfer(ranks, parts, root);
}

Bytes broadcast_any_bytes(Membership& ranks, std::string_view name, Bytes bytes, int root) {
  const std::vector<std::uint64_t> sizes = ranks.gather("broadcast", [&](std::uint64_t& size) {
    check_root(ranks, root);
    size = bytes.size();
    return formatted("{} of any size from rank {}", name, root);
  });
  ranks.gather("broadcast", [&](std::uint64_t& /*number*/) {
    bytes.resize(sizes[static_cast<unsigned>(root)]);
    return std::string();
  });
  const FlatBuffer whole(bytes);
  transfer(ranks, {&whole, 1}, root);
  return bytes;
}

/// It is a sum in which all other ranks have zeros, with four bytes in each number.
std::vector<Bytes> gather_bytes(Membership& ranks, Bytes own) {
  using Word = std::uint32_t;
  const auto words_in = [](double size) {
    return (static_cast<std::size_t>(size) + 3) / sizeof(Word);
  };
  std::vector<double> sizes(ranks.size());
  sizes[ranks.rank()] = static_cast<double>(own.size());
  add_values(ranks, sizes, "gather");
  std::vector<double> words;
  std::vector<Bytes> all(ranks.size());
  ranks.gather("gather", [&](std::uint64_t& /*number*/) {
    own.resize(sizeof(Word) * words_in(sizes[ranks.rank()]));
    for (unsigned rank = 0; rank < ranks.size(); ++rank) {
      for (std::size_t i = 0; i < words_in(sizes[rank]); ++i)
        words.push_back(rank == ranks.rank() ? load<Word>(&own[sizeof(Word) * i]) : 0);
      all[rank].reserve(sizeof(Word) * words_in(sizes[rank]));
    }
    return "";
  });
  add_values(ranks, words, "gather");
  auto next = words.begin();
  for (unsigned rank = 0; rank < ranks.size(); ++rank) {
    for (std::size_t i = 0; i < words_in(sizes[rank]); ++i)
      ByteWriter(all[rank]).u32(static_cast<Word>(*next++));
    all[rank].resize(static_cast<std::size_t>(sizes[rank]));
  }
  return all;
}

void average_values(Membership& ranks, std::span<double> values, std::uint64_t samples) {
  training::host::check_on_host("values", values.data());
  const auto weight = static_cast<double>(samples);
  std::vector<double> sums;
  sums.reserve(values.size() + 1);
  for (const double value : values) sums.push_back(samples == 0 ? 0 : value * weight);
  sums.push_back(weight);
  Bytes details;
  ByteWriter(details).varint(values.size());
  ranks.announce(Membership::Activity::mean, details);
  add_values(ranks, sums, "mean");
  for (std::size_t i = 0; i < values.size(); ++i)
    values[i] = sums.back() > 0 ? sums[i] / sums.back() : 0;
}

}  // namespace gradwire::mpi
