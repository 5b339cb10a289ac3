// Copies of gradwire/detail/copies.h.
#include "gradwire/detail/copies.h"

#include <algorithm>

#include "base/bytes.h"
#include "gradwire/hash.h"

namespace gradwire::mpi::detail {
namespace {

/// Puts the piece's size before it.
void add_piece(std::vector<std::uint8_t>& packed, ByteSpan piece) {
  ByteWriter out(packed);
  out.u64(piece.size());
  out.bytes(piece);
}

ByteSpan next_piece(ByteReader& in) {
  return in.bytes("piece of the model", in.u64("size of a piece"));
}

std::string describe_optimizer(const HeldOptimizer& optimizer) {
  std::string text = optimizer.kind + " with groups of";
  for (const HeldGroup& group : optimizer.groups)
    text += " " + std::to_string(group.weights.size());
  return text + " tensors";
}

}  // namespace

void Copies::agree(std::string_view name, const std::function<std::string()>& work) {
  averager_->agree(name, [&] { return guard(work); });
}

void Copies::broadcast(int root) {
  Inventory all;
  const auto select = [&] {
    all = inventory();
    std::erase_if(all.weights, [](const Place& place) { return !place.tied_to.empty(); });
    for (const std::vector<Place>* more : {&all.buffers, &all.schedulers})
      all.weights.insert(all.weights.end(), more->begin(), more->end());
    return all.weights;
  };
  broadcast("weights and buffers", select, root);
  for (const HeldOptimizer& optimizer : all.optimizers) {
    std::vector<std::uint8_t> saved;
    agree("saving the optimizer", [&] {
      if (rank_ == root) saved = optimizer.save(/*may_skip=*/true);
      return describe_optimizer(optimizer);
    });
    saved = averager_->broadcast_bytes("optimizer", std::move(saved), root);
    agree("loading the optimizer", [&] {
      if (rank_ != root && !saved.empty()) optimizer.load(saved);
      return "";
    });
  }
}

void Copies::broadcast_buffers() {
  broadcast("broadcast_buffers", [&] { return inventory().buffers; }, 0);
}

void Copies::mend_weights(std::span<const std::size_t> numbers) {
  const std::vector<std::size_t> strays =
      averager_->compare_weights(std::bind_front(&Copies::read_weights, this), numbers);
  const auto select = [&] {
    const std::vector<Place> weights = inventory().weights;
    std::vector<Place> chosen;
    chosen.reserve(strays.size());
    for (const std::size_t number : strays) chosen.push_back(weights[number]);
    return chosen;
  };
  if (!strays.empty()) broadcast("weights that differ", select, 0);
}

/// A tensor whose form differs from the root's is received beside its own values.
void Copies::broadcast(const std::string& name, const std::function<std::vector<Place>()>& select,
                       int root) {
  std::vector<HostValues> tensors;
  std::vector<std::uint8_t> plan;
  agree(name, [&] {
    std::string names;
    for (const Place& place : select()) {
      const HostValues& tensor = tensors.emplace_back(place.open(Purpose::copy));
      add_piece(plan, tensor.form);
      ByteWriter(plan).u64(tensor.values.size());
      names += place.name + "\n";
    }
    return names;
  });
  plan = averager_->broadcast_bytes(name, std::move(plan), root);
  std::vector<ByteSpan> forms;
  std::vector<std::vector<std::uint8_t>> others(tensors.size());
  std::vector<FlatBuffer> parts;
  std::vector<std::optional<std::uint64_t>> hashes(tensors.size());
  ByteReader in(plan);
  for (std::size_t i = 0; i < tensors.size(); ++i) {
    const bool fits = std::ranges::equal(tensors[i].form, forms.emplace_back(next_piece(in)));
    const std::uint64_t size = in.u64("size of a tensor");
    if (!fits) others[i].resize(size);
    parts.emplace_back(fits ? tensors[i].values : std::span(others[i]));
    if (fits && rank_ != root) hashes[i] = xxh3_64(tensors[i].values);
  }
  averager_->broadcast(name, parts, root);
  agree(name, [&] {
    for (std::size_t i = 0; i < tensors.size() && rank_ != root; ++i)
      if (hashes[i] != xxh3_64(tensors[i].values)) tensors[i].assign(forms[i], parts[i].bytes());
    return "";
  });
}

}  // namespace gradwire::mpi::detail
