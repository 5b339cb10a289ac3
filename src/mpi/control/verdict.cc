#include "mpi/control/verdict.h"

#include <algorithm>
#include <optional>
#include <sstream>

#include "base/formatted.h"

namespace gradwire::mpi {
namespace {

constexpr std::size_t kMostText = 1000;  ///< bytes of a sentence that goes to the peers

/// The first line in which two calls differ, as a sentence.
std::string difference(const std::string& first, const std::string& other, std::size_t rank) {
  std::istringstream a(first);
  std::istringstream b(other);
  std::string left;
  std::string right;
  while (left == right && a && b) {
    left = right = "nothing";
    std::getline(a, left);
    std::getline(b, right);
  }
  return formatted("ranks differ: `{}` on rank 0, `{}` on rank {}", left, right, rank);
}

std::optional<Error> first_failure(std::span<const Words> ranks, Ending::Cause cause,
                                   const std::string& call) {
  for (std::size_t r = 0; r < ranks.size(); ++r) {
    const Ending& ending = ranks[r].ending;
    if (ending.cause != cause) continue;
    const std::string culprit = cause == Ending::Cause::node ? "" : formatted("rank {}: ", r);
    return Error(ending.kind, formatted("{}: {}{}", call, culprit, ending.what));
  }
  return std::nullopt;
}

}  // namespace

std::string Ending::text() const {
  std::string text = {static_cast<char>(cause), static_cast<char>(kind)};
  return text + what.substr(0, kMostText);
}

Ending Ending::parse(const std::string& text) {
  if (text.size() < 2)
    return {.cause = Cause::own, .kind = ErrorKind::corrupt, .what = "an end without a status"};
  const auto cause =
      std::min(static_cast<std::uint8_t>(text[0]), static_cast<std::uint8_t>(Cause::node));
  const auto kind = static_cast<std::uint8_t>(text[1]);
  const auto largest = static_cast<std::uint8_t>(ErrorKind::io);
  return {
      .cause = static_cast<Cause>(cause),
      .kind = static_cast<ErrorKind>(std::clamp(kind, std::uint8_t{1}, largest)),
      .what = text.substr(2),
  };
}

Error judge(std::span<const Words> ranks, const std::string& call) {
  if (auto error = first_failure(ranks, Ending::Cause::arguments, call)) return *error;
  for (std::size_t r = 1; r < ranks.size(); ++r) {
    // The hello of a rank that does not follow the method's decisions ends before them.
    if (!ranks[0].hello.starts_with(ranks[r].hello))
      return {ErrorKind::transport, call + ": " + difference(ranks[0].hello, ranks[r].hello, r)};
  }
  if (auto error = first_failure(ranks, Ending::Cause::own, call)) return *error;
  if (auto error = first_failure(ranks, Ending::Cause::node, call)) return *error;
  for (std::size_t r = 0; r < ranks.size(); ++r) {
    if (ranks[r].ending.cause != Ending::Cause::success)
      return {ErrorKind::transport, formatted("{}: rank {} has stopped", call, r)};
  }
  return {ErrorKind::transport, call + ": the ranks have made different calls"};
}

}  // namespace gradwire::mpi
