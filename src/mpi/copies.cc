// Copies of gradwire/detail/copies.h.
#include "gradwire/detail/copies.h"

#include <algorithm>
#include <iterator>
#include <set>

#include "base/bytes.h"
#include "base/formatted.h"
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

/// Returns those of the weights that the optimizer holds, each once.
std::vector<const HeldWeight*> held_among(const HeldOptimizer& optimizer,
                                          std::span<const Place> weights) {
  std::set<std::string_view> names;
  for (const Place& weight : weights) names.insert(weight.name);
  std::vector<const HeldWeight*> held;
  for (const HeldGroup& group : optimizer.groups)
    for (const HeldWeight& weight : group.weights)
      if (names.erase(weight.name) > 0) held.push_back(&weight);
  return held;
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
  is_copyable_.clear();
  for (const HeldOptimizer& optimizer : all.optimizers)
    is_copyable_.push_back(broadcast(optimizer, root));
}

bool Copies::broadcast(const HeldOptimizer& optimizer, int root) {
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
  return !saved.empty();
}

void Copies::broadcast_buffers() {
  broadcast("broadcast_buffers", [&] { return inventory().buffers; }, 0);
}

void Copies::mend_weights(std::span<const std::size_t> numbers) {
  const std::vector<std::size_t> strays =
      averager_->compare_weights(std::bind_front(&Copies::read_weights, this), numbers);
  if (strays.empty()) return;
  Inventory all;
  std::vector<Place> chosen;
  const auto select = [&] {
    all = inventory();
    for (const std::size_t number : strays) chosen.push_back(all.weights[number]);
    return chosen;
  };
  broadcast("weights that differ", select, 0);
  for (std::size_t k = 0; k < all.optimizers.size(); ++k) {
    const HeldOptimizer& optimizer = all.optimizers[k];
    const std::vector<const HeldWeight*> held = held_among(optimizer, chosen);
    if (held.empty()) continue;
    if (!optimizer.is_opaque) {
      mend_states(held);
    } else if (is_copyable_.at(k)) {
      is_copyable_[k] = broadcast(optimizer, 0);
    }
  }
}

/// Equal states do not travel, because an embedding with `max_norm` is mended again and again.
void Copies::mend_states(const std::vector<const HeldWeight*>& weights) {
  const std::string name = "optimizer states that differ";
  const auto key = [](std::size_t i, const std::string& field) {
    return formatted("[{} {}]", i, field);
  };
  std::string own;
  agree(name, [&] {
    for (std::size_t i = 0; i < weights.size(); ++i)
      for (const Place& field : weights[i]->state({}))
        own += key(i, field.name) + std::to_string(xxh3_64(field.open(Purpose::copy).values));
    return "";
  });
  const Bytes received = averager_->broadcast_bytes(name, {own.begin(), own.end()}, 0);
  const std::string of_rank_0(received.begin(), received.end());
  if (averager_->mean(own == of_rank_0 ? 0 : 1) == 0) return;
  const auto select = [&] {
    std::vector<Place> fields;
    for (std::size_t i = 0; i < weights.size(); ++i) {
      const SavedType type = [&](const std::string& field) {
        const bool exists = of_rank_0.find(key(i, field)) != std::string::npos;
        return exists ? std::optional(kTypeOfWeight) : std::nullopt;
      };
      std::ranges::move(weights[i]->state(rank_ == 0 ? SavedType() : type),
                        std::back_inserter(fields));
    }
    return fields;
  };
  broadcast(name, select, 0);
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
