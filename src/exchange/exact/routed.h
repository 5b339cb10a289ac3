// Runs a RouteTable. Values are coded between nodes and bare inside one.
#pragma once

#include "exchange/exact/piece_coder.h"
#include "exchange/exact/route_table.h"

namespace gradwire::exchange {

/// What the routed exchanges of a bucket share. A part may be coded as each kind of term in one
/// step, and each has a plan of its own.
struct RoutedBucket {
  RoutedBucket(const AdditionRule& addition, const ExchangeOptions& options, Topology nodes);

  PieceCoder& coder(TermKind kind) noexcept;

  AdditionRule rule;
  Topology topology;
  PieceCoder values, partials, totals;
};

enum class RoutedPhases : std::uint8_t { sums, results, both };

/// `shape`: of the exchange, without phase and turns. `sums`: the part of `data` that holds sums in
/// the end, and is scaled then. What is given by reference must outlive the exchange.
std::unique_ptr<Exchange> start_routed(RoutedBucket& bucket, const RouteTable& table,
                                       RoutedPhases phases, const FlowShape& shape,
                                       std::span<std::uint8_t> data, std::span<std::uint8_t> sums);

}  // namespace gradwire::exchange
