// Copies of gradwire/libtorch/copies.h.
#include "gradwire/libtorch/copies.h"

#include <algorithm>
#include <sstream>

#include "base/bytes.h"
#include "base/fail.h"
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

std::string next_text(ByteReader& in) {
  const ByteSpan piece = next_piece(in);
  return {piece.begin(), piece.end()};
}

void check_same_lines(const std::filesystem::path& folder, const std::string& saved,
                      const std::string& own) {
  std::istringstream theirs(saved + "nothing more\n");
  std::istringstream ours(own + "nothing more\n");
  for (std::string their, our; std::getline(theirs, their) && std::getline(ours, our);) {
    if (their == our) continue;
    fail(ErrorKind::invalid_argument, "\"{}\" has {}, where this program has {}", folder.string(),
         their, our);
  }
}

}  // namespace

Copies::Copies(Averager& averager) : averager_(&averager), rank_(averager.rank()) {}
Copies::~Copies() = default;

void Copies::agree(std::string_view name, const std::function<std::string()>& work) {
  averager_->agree(name, [&] { return guard(work); });
}

void Copies::broadcast(int root) {
  broadcast("weights and buffers", {}, root);
  const std::vector<std::string> optimizers = describe_optimizers();
  for (std::size_t k = 0; k < optimizers.size(); ++k) {
    std::vector<std::uint8_t> saved;
    agree("saving the optimizer", [&] {
      if (rank_ == root) saved = save_optimizer_at(k, /*may_skip=*/true);
      return optimizers[k];
    });
    saved = averager_->broadcast_bytes("optimizer", std::move(saved), root);
    agree("loading the optimizer", [&] {
      if (rank_ != root && !saved.empty()) load_optimizer_at(k, saved);
      return "";
    });
  }
}

void Copies::broadcast_buffers() {
  broadcast("broadcast_buffers", {.weights = std::span<const std::size_t>()}, 0);
}

void Copies::mend_weights(std::span<const std::size_t> numbers) {
  const std::vector<std::size_t> strays =
      averager_->compare_weights(std::bind_front(&Copies::read_weights, this), numbers);
  if (!strays.empty())
    broadcast("weights that differ", {.has_buffers = false, .weights = strays}, 0);
}

/// A tensor whose form differs from the root's is received beside its own values.
void Copies::broadcast(const std::string& name, const Selection& selection, int root) {
  std::vector<Tensor> tensors;
  std::vector<std::uint8_t> plan;
  agree(name, [&] {
    tensors = on_host(selection);
    std::string names;
    for (const Tensor& tensor : tensors) {
      add_piece(plan, tensor.form);
      ByteWriter(plan).u64(tensor.values.size());
      names += tensor.name + "\n";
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

std::string Copies::describe_model() {
  std::string text = describe_tensors();
  for (const std::string& optimizer : describe_optimizers()) text += optimizer + "\n";
  return text;
}

/// The model's bytes are these pieces: the step in decimal, the description, each tensor's form and
/// values, and each optimizer's archive.
void Copies::save(const std::filesystem::path& folder, std::uint64_t step,
                  std::span<const SeenGradient> left) {
  std::vector<std::uint8_t> model;
  agree("save_checkpoint", [&] {
    const std::string number = std::to_string(step);
    if (rank_ != 0) return "step " + number;
    const std::string description = describe_model();
    const std::vector<Tensor> tensors = on_host({});
    std::vector<std::vector<std::uint8_t>> optimizers(describe_optimizers().size());
    std::vector<ByteSpan> pieces{bytes_of(number), bytes_of(description)};
    for (const Tensor& tensor : tensors) pieces.insert(pieces.end(), {tensor.form, tensor.values});
    for (std::size_t k = 0; k < optimizers.size(); ++k)
      pieces.emplace_back(optimizers[k] = save_optimizer_at(k, /*may_skip=*/false));
    std::size_t size = 0;
    for (const ByteSpan piece : pieces) size += sizeof(std::uint64_t) + piece.size();
    model.reserve(size);
    for (const ByteSpan piece : pieces) add_piece(model, piece);
    return "step " + number;
  });
  averager_->save_checkpoint(folder, model, left);
}

std::optional<std::uint64_t> Copies::load(const std::filesystem::path& folder) {
  const std::optional<std::vector<std::uint8_t>> model = averager_->load_checkpoint(folder);
  if (!model) return std::nullopt;
  std::uint64_t step = 0;
  agree("load_checkpoint", [&] {
    std::size_t pieces = 0;
    for (ByteReader all(*model); all.left() > 0; ++pieces) next_piece(all);
    if (pieces < 2)
      fail(ErrorKind::invalid_argument, "\"{}\" was not saved by DataParallel", folder.string());
    ByteReader in(*model);
    const std::string number = next_text(in);
    check_same_lines(folder, next_text(in), describe_model());
    step = std::stoull(number);
    for (const Tensor& tensor : on_host({})) {
      const ByteSpan form = next_piece(in);
      tensor.assign(form, next_piece(in));
    }
    for (std::size_t k = 0, count = describe_optimizers().size(); k < count; ++k)
      load_optimizer_at(k, next_piece(in));
    return "";
  });
  return step;
}

}  // namespace gradwire::mpi::detail
