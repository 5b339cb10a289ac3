#include "gradwire/gossip.h"

#include <cstring>

#include <fmt/format.h>

#include "base/hash.h"
#include "exchange/exact/settings.h"
#include "methods/choco/state.h"

namespace gradwire {
namespace choco {
namespace {

constexpr std::uint32_t kStateMagic = 0x31475747;  // "GWG1"
constexpr std::size_t kPieceElements = 65536;

void link(Gossip::State& state, const Graph& graph) {
  const Adjacency adjacency = connect(graph, state.world);
  // A flow links a worker to the servers only, so this rank sees its neighbors as servers.
  std::vector<Role> roles(state.world, Role::worker);
  for (const unsigned other : adjacency[state.rank]) {
    roles[other] = Role::server;
    state.neighbors.push_back(
        {.rank = other, .weight = mixing_weight(adjacency, state.rank, other)});
  }
  state.links = exchange::Roles(roles, state.world);
  std::uint64_t hash = 0;
  for (const std::vector<unsigned>& ranks : adjacency) hash = hash64(bytes_of(ranks), hash);
  state.agreement += formatted("graph {:016x} on {} ranks\n", hash, state.world);
}

double gamma_for(Gossip::State& state, const LossyTensor& tensor) {
  if (state.settings.gamma) return *state.settings.gamma;
  // Measured as rank 0, so that all ranks get the same.
  return DifferenceCoder(state.settings, tensor, 0, state.world).suggest_gamma(state.memory);
}

/// Returns the number of values.
std::size_t lay_out(Gossip::State& state, const std::vector<LossyTensor>& tensors) {
  std::size_t total = 0;
  std::size_t piece_begin = 0;
  state.cuts = {0};
  for (const LossyTensor& tensor : tensors) {
    const std::uint64_t n = exchange::count_elements({{.shape = tensor.shape}});
    if (n == 0) continue;
    if (total > piece_begin && total + n - piece_begin > kPieceElements) {
      state.cuts.push_back(state.slots.size());
      piece_begin = total;
    }
    state.slots.push_back({.tensor = tensor, .first = total, .gamma = gamma_for(state, tensor)});
    state.agreement +=
        formatted("{} of shape ({}){}, gamma {}\n", tensor.name, joined(tensor.shape, ", "),
                  tensor.exact ? ", exact" : "", state.slots.back().gamma);
    total += n;
  }
  state.cuts.push_back(state.slots.size());
  return total;
}

Progress initial_progress(const Gossip::State& state, std::size_t values) {
  Progress progress;
  for (const Slot& slot : state.slots)
    progress.coders.emplace_back(state.settings, slot.tensor, state.rank, state.world);
  progress.estimate.create(values);
  progress.pull.create(values);
  progress.hashes.resize(state.world);
  return progress;
}

void check_size(const Progress& progress, std::size_t given) {
  if (given != progress.estimate.size())
    fail(ErrorKind::invalid_argument, "gossip: {} values given, the tensors have {}", given,
         progress.estimate.size());
}

void check_idle(const Progress& progress) {
  if (progress.is_in_round)
    fail(ErrorKind::invalid_argument,
         "gossip: the last round did not finish; restart or load a checkpoint on all ranks");
}

std::string identity_of(const Gossip::State& state) {
  return formatted("{}rank {}\n", state.agreement, state.rank);
}

void check_identity(const std::string& saved, const std::string& own) {
  if (saved == own) return;
  const std::string_view common(own.begin(), std::ranges::mismatch(own, saved).in1);
  const std::size_t begin = common.rfind('\n') + 1;
  const auto line = [&](const std::string& text) {
    return text.substr(begin, text.find('\n', begin) - begin);
  };
  fail(ErrorKind::invalid_argument, "the gossip state was saved for '{}', not for '{}'",
       line(saved), line(own));
}

template <typename T>
void read_array(ByteReader& in, const char* field, std::span<T> values) {
  const ByteSpan bytes = in.bytes(field, values.size() * sizeof(T));
  if (!bytes.empty()) std::memcpy(values.data(), bytes.data(), bytes.size());
}

}  // namespace
}  // namespace choco

Gossip::Gossip(std::string_view spec, const std::vector<LossyTensor>& tensors, unsigned rank,
               unsigned world, const std::optional<Graph>& graph)
    : state_(std::make_unique<State>()) {
  exchange::check_rank(rank, world);
  State& state = *state_;
  state.settings = choco::parse_settings(spec);
  if (graph && state.settings.topology != choco::Topology::ring)
    fail(ErrorKind::invalid_argument, "choco: give either a topology or a graph");
  state.rank = rank;
  state.world = world;
  state.agreement = formatted("method {}\n", state.settings.canonical);
  choco::link(state, graph ? *graph : choco::edges_of(state.settings.topology, world));
  state.progress = choco::initial_progress(state, choco::lay_out(state, tensors));
}
Gossip::~Gossip() = default;
Gossip::Gossip(Gossip&&) noexcept = default;
Gossip& Gossip::operator=(Gossip&&) noexcept = default;

std::vector<unsigned> Gossip::neighbors() const {
  std::vector<unsigned> ranks(state_->neighbors.size());
  std::ranges::transform(state_->neighbors, ranks.begin(), &choco::Neighbor::rank);
  return ranks;
}

std::vector<double> Gossip::gammas() const {
  std::vector<double> gammas(state_->slots.size());
  std::ranges::transform(state_->slots, gammas.begin(), &choco::Slot::gamma);
  return gammas;
}

std::uint64_t Gossip::rounds() const noexcept { return state_->progress.rounds; }
const std::string& Gossip::agreement() const noexcept { return state_->agreement; }

void Gossip::restart(std::span<const float> origin, std::uint64_t rounds) {
  choco::Progress& progress = state_->progress;
  choco::check_size(progress, origin.size());
  // The arrays are replaced because a forked process may have released them.
  progress.is_in_round = true;  // The state is invalid if an allocation fails.
  progress.pull = {};
  progress.estimate = feedback::StateArray(origin);
  progress.pull.create(origin.size());
  std::ranges::fill(progress.hashes, hash64(bytes_of(origin), rounds));
  progress.rounds = rounds;
  progress.is_in_round = false;
}

std::unique_ptr<Exchange> Gossip::round(std::span<float> values, double link_bytes_per_s) {
  choco::check_size(state_->progress, values.size());
  choco::check_idle(state_->progress);
  return choco::start_round(*state_, values, link_bytes_per_s);
}

std::vector<std::uint8_t> Gossip::save() const {
  const choco::Progress& progress = state_->progress;
  choco::check_idle(progress);
  Bytes bytes;
  ByteWriter out(bytes);
  out.u32(choco::kStateMagic);
  out.u64(0);  // the checksum
  const std::size_t checked = bytes.size();
  exchange::append_body(bytes_of(choco::identity_of(*state_)), bytes);
  out.u64(progress.rounds);
  for (const choco::DifferenceCoder& coder : progress.coders) coder.save(bytes);
  out.bytes(bytes_of(progress.hashes));
  out.bytes(bytes_of(progress.estimate.values()));
  out.bytes(bytes_of(progress.pull.values()));
  store(&bytes[sizeof choco::kStateMagic], hash64(ByteSpan(bytes).subspan(checked)));
  return bytes;
}

void Gossip::load(std::span<const std::uint8_t> bytes) {
  ByteReader in(bytes);
  const std::uint32_t magic = in.u32("magic");
  const std::uint64_t checksum = in.u64("checksum");
  if (magic != choco::kStateMagic || checksum != hash64(in.rest()))
    fail(ErrorKind::corrupt, "the gossip state is damaged: wrong magic number or checksum");
  const ByteSpan identity = exchange::next_body(in);
  choco::check_identity({identity.begin(), identity.end()}, choco::identity_of(*state_));
  choco::Progress progress = choco::initial_progress(*state_, state_->progress.estimate.size());
  progress.rounds = in.u64("rounds");
  for (choco::DifferenceCoder& coder : progress.coders) coder.load(in);
  choco::read_array(in, "hashes", std::span(progress.hashes));
  choco::read_array(in, "estimate", progress.estimate.values());
  choco::read_array(in, "pull", progress.pull.values());
  in.expect_end("gossip state");
  state_->progress = std::move(progress);
}

}  // namespace gradwire
