#include "training/journal.h"

#include <bit>
#include <cstring>

namespace gradwire::training {
namespace {

template <typename Value, typename Template>
concept Is = std::is_same_v<std::remove_const_t<Value>, Template>;

/// Calls `visit` with the fields of a part of a journal, for both directions.
template <typename Value, typename Visit>
void with_fields(Value& own, Visit& visit) {
  if constexpr (Is<Value, Journal>) {
    visit(own.loss_scale, own.held, own.momenta, own.events);
  } else if constexpr (Is<Value, Momenta::Choice>) {
    visit(own.applied, own.has_none);
  } else if constexpr (Is<Value, Momenta::Override>) {
    visit(own.momentum, own.nesterov);
  } else if constexpr (Is<Value, Journal::Look>) {
    visit(own.sights, own.cleared);
  } else if constexpr (Is<Value, Sight>) {
    visit(own.tensor, own.size, own.has_stepped);
  } else if constexpr (Is<Value, Journal::StepBegin>) {
    visit(own.given, own.missing);
  } else if constexpr (Is<Value, Steps>) {
    visit(own.samples, own.measured, own.applied);
  } else if constexpr (Is<Value, Sums::Sample>) {
    visit(own.tensor, own.applied, own.last);
  } else if constexpr (Is<Value, Journal::Discard>) {
    visit(own.tensors);
  } else if constexpr (!Is<Value, Journal::StepEnd>) {
    visit(own.first, own.second);
  }
}

class JournalWriter {
 public:
  explicit JournalWriter(Bytes& bytes) : out_(bytes) {}
  void operator()(const auto&... values) { (put(values), ...); }

 private:
  void put(bool flag) { out_.u8(flag ? 1 : 0); }
  void put(std::size_t tensor) { out_.varint(tensor); }
  void put(float value) { out_.u32(std::bit_cast<std::uint32_t>(value)); }
  void put(double value) { out_.u64(std::bit_cast<std::uint64_t>(value)); }
  void put(const Journal::Event& event) {
    out_.varint(event.index());
    std::visit(*this, event);
  }
  template <typename Value>
  void put(const std::optional<Value>& value) {
    put(value.has_value());
    if (value) put(*value);
  }
  template <typename Value>
  void put(const Value& value) {
    if constexpr (std::ranges::range<Value>) {
      out_.varint(value.size());
      for (const auto& element : value) put(element);
    } else {
      with_fields(value, *this);
    }
  }

  ByteWriter out_;
};

class JournalReader {
 public:
  JournalReader(ByteSpan bytes, std::size_t tensors) : in_(bytes), tensors_(tensors) {}
  void operator()(auto&... values) { (get(values), ...); }

 private:
  void get(bool& flag) { flag = in_.u8("flag") != 0; }
  void get(std::size_t& tensor) { tensor = in_.count("tensor", tensors_ - 1); }
  void get(float& value) { value = std::bit_cast<float>(in_.u32("sample")); }
  void get(double& value) { value = std::bit_cast<double>(in_.u64("number")); }
  void get(Journal::Event& event) {
    const std::array<Journal::Event, std::variant_size_v<Journal::Event>> kinds{
        Journal::Look(), Journal::StepBegin(), Steps(), Journal::StepEnd(), Journal::Discard(),
    };
    event = kinds.at(in_.count("event", kinds.size() - 1));
    std::visit(*this, event);
  }
  void get(Samples& samples) {
    std::vector<std::pair<std::size_t, std::vector<float>>> all;
    get(all);
    samples = {all.begin(), all.end()};
  }
  template <typename Value>
  void get(std::optional<Value>& value) {
    if (in_.u8("flag") != 0) get(value.emplace(Value{}));
  }
  template <typename Value>
  void get(std::vector<Value>& values) {
    values.resize(in_.count("count", in_.left()));
    for (Value& value : values) get(value);
  }
  void get(auto& value) { with_fields(value, *this); }

  ByteReader in_;
  std::size_t tensors_;
};

}  // namespace

Bytes Journal::bytes() const {
  Bytes bytes;
  JournalWriter write(bytes);
  write(*this);
  return bytes;
}

Journal Journal::parse(ByteSpan bytes, std::size_t tensors) {
  Journal journal;
  JournalReader(bytes, tensors)(journal);
  return journal;
}

Bytes share_journal(const Bytes& own, bool has_missed, unsigned rank, const Maximum& maximum) {
  constexpr std::int64_t kSizes = std::int64_t{UINT32_MAX} + 1;
  const std::int64_t priority = (has_missed ? INT32_MAX / 2 : INT32_MAX) - std::int64_t{rank};
  const std::int64_t offer = own.empty() ? 0 : priority * kSizes + std::ssize(own);
  const std::vector<std::int64_t> offers = maximum({offer, has_missed ? 1 : 0});
  if (offers.at(0) == 0 || offers.at(1) == 0) return {};
  Bytes journal(static_cast<std::size_t>(offers[0] % kSizes));
  std::vector<std::int64_t> words((journal.size() + 7) / 8, INT64_MIN);
  if (offer == offers[0]) std::memcpy(words.data(), own.data(), own.size());
  words = maximum(std::move(words));
  if (!has_missed || offer == offers[0]) return {};
  std::memcpy(journal.data(), words.data(), journal.size());
  return journal;
}

}  // namespace gradwire::training
