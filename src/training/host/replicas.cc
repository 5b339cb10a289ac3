#include "training/host/replicas.h"

#include <algorithm>
#include <cmath>
#include <utility>

#include "base/fail.h"

namespace gradwire::training::host {
namespace {

/// A schedule that calls cos or pow in f32 may be some roundings off on another CPU.
bool is_same_option(double a, double b) {
  if (a == b || (std::isnan(a) && std::isnan(b))) return true;
  if (!std::isfinite(a - b) || (a == std::floor(a) && b == std::floor(b))) return false;
  return std::abs(a - b) <= 1e-6 * std::max(std::abs(a), std::abs(b));
}

}  // namespace

ByteSpan Replicas::buffer(std::size_t index) const {
  if (index >= leaders_buffers_.size()) {
    fail(ErrorKind::invalid_argument, "buffer: {} given, but the steps have brought {}", index,
         leaders_buffers_.size());
  }
  return leaders_buffers_[index];
}

std::vector<std::size_t> Replicas::take_strays(std::span<const std::size_t> among,
                                               const std::function<void(std::span<double>)>& mean) {
  std::vector<double> votes(strays_.begin(), strays_.end());
  mean(votes);
  std::vector<std::size_t> found;
  for (const std::size_t parameter : among) {
    if (std::exchange(votes.at(parameter), 0) > 0) found.push_back(parameter);
    strays_[parameter] = false;
  }
  has_strays_ = std::ranges::any_of(votes, [](double vote) { return vote > 0; });
  return found;
}

Bytes Replicas::pack(unsigned rank) const {
  std::vector<Bytes> options;
  for (const auto& [name, value] : options_) {
    ByteWriter entry(options.emplace_back());
    entry.u64(std::bit_cast<std::uint64_t>(value));
    entry.bytes(bytes_of(name));
  }
  Bytes message;
  ByteWriter out(message);
  out.varint(rank);
  leaders_options_.write_changes(std::vector<ByteSpan>(options.begin(), options.end()), out);
  out.u8(buffers_ ? 1 : 0);
  if (buffers_) leaders_buffers_.write_changes(*buffers_, out);
  out.bytes(weights_.bytes());
  return message;
}

std::optional<std::string> Replicas::unpack(ByteSpan message) {
  ByteReader in(message);
  const auto leader = static_cast<unsigned>(in.count("leader", UINT32_MAX));
  leaders_options_.read_changes(in);
  const bool has_buffers = in.u8("buffers") != 0;
  if (has_buffers) leaders_buffers_.read_changes(in);
  if (std::optional<std::string> difference = option_difference(leader)) return difference;
  const std::size_t theirs = has_buffers ? leaders_buffers_.size() : 0;
  if (buffers_ && buffers_->size() != theirs)
    return formatted("it has {} buffers, but rank {} has {}", buffers_->size(), leader, theirs);
  for (const auto& [parameter, difference] : weights_.differences(in.rest(), leader)) {
    if (!tolerates_strays_) return difference;
    strays_[parameter] = true;
  }
  return std::nullopt;
}

std::optional<std::string> Replicas::option_difference(unsigned leader) const {
  for (std::size_t i = 0; i < std::max(options_.size(), leaders_options_.size()); ++i) {
    if (i == leaders_options_.size())
      return formatted("it has the option '{}', which rank {} lacks", options_[i].name, leader);
    ByteReader in(leaders_options_[i]);
    const auto value = std::bit_cast<double>(in.u64("option"));
    const std::string name(in.rest().begin(), in.rest().end());
    if (i == options_.size())
      return formatted("it lacks the option '{}', which rank {} has", name, leader);
    if (name != options_[i].name) {
      return formatted("it has the option '{}' where rank {} has '{}'", options_[i].name, leader,
                       name);
    }
    if (!is_same_option(options_[i].value, value)) {
      return formatted("the option '{}' differs: it is {} here, but {} on rank {}", name,
                       options_[i].value, value, leader);
    }
  }
  return std::nullopt;
}

void Replicas::end_step(bool has_succeeded) noexcept {
  for (Mirror* const mirror : {&leaders_options_, &leaders_buffers_})
    has_succeeded ? mirror->commit() : mirror->roll_back();
  weights_.drop();
  buffers_.reset();
}

}  // namespace gradwire::training::host
