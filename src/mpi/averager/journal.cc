#include "mpi/averager/journal.h"

#include "mpi/averager/method.h"

namespace gradwire::mpi {
namespace {

enum class Event : std::uint8_t { optimizer, loss_scale, watch, left, applied, discard };

ByteWriter begin_event(Bytes& bytes, Event event) {
  ByteWriter out(bytes);
  out.u8(static_cast<std::uint8_t>(event));
  return out;
}

void put_flag(ByteWriter& out, bool flag) { out.u8(flag ? 1 : 0); }
bool get_flag(ByteReader& in) { return in.u8("flag") != 0; }
void put_number(ByteWriter& out, double value) { out.u64(std::bit_cast<std::uint64_t>(value)); }
double get_number(ByteReader& in) { return std::bit_cast<double>(in.u64("number")); }
std::size_t get_count(ByteReader& in) { return in.count("count", in.left()); }

template <typename Value>
void put_optional(ByteWriter& out, std::optional<Value> value) {
  put_flag(out, value.has_value());
  if (value) out.u64(std::bit_cast<std::uint64_t>(*value));
}

template <typename Value>
std::optional<Value> get_optional(ByteReader& in) {
  if (!get_flag(in)) return std::nullopt;
  return std::bit_cast<Value>(in.u64("value"));
}

OptimizerSettings get_settings(ByteReader& in) {
  const unsigned kind = in.u8("optimizer");
  if (kind == OptimizerSettings(SgdSettings()).index()) {
    return SgdSettings{
        .momentum = get_number(in),
        .dampening = get_number(in),
        .nesterov = get_flag(in),
        .has_stepped = get_flag(in),
    };
  }
  if (kind == OptimizerSettings(AdamSettings()).index()) {
    return AdamSettings{
        .beta1 = get_number(in),
        .beta2 = get_number(in),
        .steps = get_optional<std::uint64_t>(in),
    };
  }
  const ByteSpan name = in.bytes("name", get_count(in));
  return OtherOptimizer{.name = {name.begin(), name.end()}, .momentum = get_optional<double>(in)};
}

std::vector<SeenGradient> get_left(ByteReader& in, const Layout& layout,
                                   std::span<std::uint8_t> means) {
  std::vector<SeenGradient> gradients(get_count(in));
  for (SeenGradient& gradient : gradients) {
    gradient.parameter = in.count("parameter", layout.parameters().size() - 1);
    gradient.values = layout.part_of(means, gradient.parameter);
    gradient.norm = get_optional<double>(in);
    gradient.exists = gradient.norm.has_value();
    gradient.has_moved = get_flag(in);
    gradient.is_probe = get_flag(in);
  }
  return gradients;
}

std::vector<Observer::Applied> get_applied(ByteReader& in) {
  std::vector<Observer::Applied> gradients(get_count(in));
  for (Observer::Applied& gradient : gradients) {
    gradient.parameter = in.varint("parameter");
    gradient.exists = get_flag(in);
    gradient.norm = get_number(in);
    gradient.sample.resize(get_count(in));
    for (float& value : gradient.sample) value = std::bit_cast<float>(in.u32("sample"));
  }
  return gradients;
}

}  // namespace

void Journal::set_optimizer(const OptimizerSettings& settings,
                            std::optional<std::size_t> parameter) {
  ByteWriter out = begin_event(bytes_, Event::optimizer);
  put_optional<std::uint64_t>(out, parameter);
  out.u8(static_cast<std::uint8_t>(settings.index()));
  if (const auto* sgd = std::get_if<SgdSettings>(&settings)) {
    put_number(out, sgd->momentum);
    put_number(out, sgd->dampening);
    put_flag(out, sgd->nesterov);
    put_flag(out, sgd->has_stepped);
  } else if (const auto* adam = std::get_if<AdamSettings>(&settings)) {
    put_number(out, adam->beta1);
    put_number(out, adam->beta2);
    put_optional(out, adam->steps);
  } else {
    const auto& other = std::get<OtherOptimizer>(settings);
    out.varint(other.name.size());
    out.bytes(bytes_of(other.name));
    put_optional(out, other.momentum);
  }
}

void Journal::set_loss_scale(std::optional<double> scale) {
  ByteWriter out = begin_event(bytes_, Event::loss_scale);
  put_optional(out, scale);
}

void Journal::watch(std::span<const std::size_t> held) {
  ByteWriter out = begin_event(bytes_, Event::watch);
  out.varint(held.size());
  for (const std::size_t parameter : held) out.varint(parameter);
}

void Journal::note_left(std::span<const SeenGradient> gradients) {
  ByteWriter out = begin_event(bytes_, Event::left);
  out.varint(gradients.size());
  for (const SeenGradient& gradient : gradients) {
    out.varint(gradient.parameter);
    put_optional(out, gradient.norm);
    put_flag(out, gradient.has_moved);
    put_flag(out, gradient.is_probe);
  }
}

void Journal::note_applied(std::span<const Observer::Applied> gradients) {
  ByteWriter out = begin_event(bytes_, Event::applied);
  out.varint(gradients.size());
  for (const Observer::Applied& gradient : gradients) {
    out.varint(gradient.parameter);
    put_flag(out, gradient.exists);
    put_number(out, gradient.norm);
    out.varint(gradient.sample.size());
    out.bytes(bytes_of(gradient.sample));
  }
}

void Journal::discard() { begin_event(bytes_, Event::discard); }

void Journal::replay(ByteSpan bytes, TrainingMethod& method, std::span<std::uint8_t> means) {
  for (ByteReader in(bytes); in.left() > 0;) {
    switch (static_cast<Event>(in.count("event", static_cast<std::uint8_t>(Event::discard)))) {
      case Event::optimizer: {
        const std::optional<std::size_t> parameter = get_optional<std::uint64_t>(in);
        method.set_optimizer(get_settings(in), parameter);
        break;
      }
      case Event::loss_scale:
        method.set_loss_scale(get_optional<double>(in));
        break;
      case Event::watch: {
        std::vector<std::size_t> held(get_count(in));
        for (std::size_t& parameter : held) parameter = in.varint("parameter");
        method.watch(held);
        break;
      }
      case Event::left:
        method.note_left(get_left(in, method.layout(), means));
        break;
      case Event::applied:
        method.note_applied(get_applied(in));
        break;
      case Event::discard:
        method.discard();
        break;
    }
  }
}

}  // namespace gradwire::mpi
