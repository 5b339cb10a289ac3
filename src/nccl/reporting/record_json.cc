// A rank's record as JSON. Other programs read it, so fields may be added but not changed.
#include <nlohmann/json.hpp>

#include "nccl/reporting/record.h"

namespace gradwire::nccl {
namespace {

using Json = nlohmann::ordered_json;

// These follow the order of their enumerations.
constexpr std::array kFormNames{
    "references",     "deltas",    "compressed", "uncompressed",
    "incompressible", "too_small", "turned_off",
};
constexpr std::array kSavingNames{"constant_data", "references", "deltas", "compression"};
constexpr std::array kCodingReasonNames{
    "unmeasured", "setting", "slow_link", "fast_link", "incompressible", "probe",
};
constexpr std::array kSocketReasonNames{
    "minimum", "maximum", "speeding_up",     "little_data", "full_link",
    "trial",   "no_gain", "few_descriptors", "refused",     "flow_limit",
};
constexpr std::array kThreadLimitNames{
    "unmeasured", "setting", "maximum", "affinity", "quota", "load", "refused",
};
constexpr std::array kLimitNames{"node", "cgroup", "slurm", "numa", "address_space"};

const char* name_in(const auto& names, auto value) {
  return names.at(static_cast<std::size_t>(value));
}

Json null_if_unmeasured(double value) { return value > 0 ? Json(value) : Json(); }

Json history_json(const HistoryRecord& history, const Traffic& traffic) {
  const history::BudgetState& budget = history.budget;
  Json json;
  json["held_bytes"] = history.held_bytes;
  json["peak_bytes"] = history.peak_bytes;
  json["given_back_bytes"] = history.given_back_bytes;
  json["resent_bytes"] = traffic.resent_bytes;
  json["budget"]["bytes"] = budget.budget_bytes;
  json["budget"]["used_bytes"] = budget.held.bytes;
  json["budget"]["ranks"] = budget.held.processes;
  json["budget"]["is_stated"] = budget.is_stated;
  json["budget"]["suggested_bytes"] =
      history.suggested_bytes > 0 ? Json(history.suggested_bytes) : Json();
  json["limit"]["kind"] = name_in(kLimitNames, budget.limit.kind);
  json["limit"]["bytes"] = budget.limit.total;
  json["limit"]["available_bytes"] = budget.limit.available;
  return json;
}

Json losses_json(const std::vector<Loss>& losses) {
  Json json = Json::object();
  for (const Loss& loss : losses) {
    json[loss.reason]["bytes"] = loss.bytes;
    json[loss.reason]["explanation"] = loss.explanation;
  }
  return json;
}

Json totals_json(const Totals& totals, const Record& record) {
  Json json;
  json["sent_bytes"] = totals.sent_bytes;
  json["wire_bytes"] = wire_bytes(totals);
  json["received_bytes"] = totals.received_bytes;
  json["received_wire_bytes"] = totals.received_wire_bytes;
  for (std::size_t i = 0; i < kSavingCount; ++i)
    json["savings"][kSavingNames.at(i)] = totals.savings[static_cast<transport::Saving>(i)];
  json["overhead_bytes"] = overhead_bytes(totals);
  json["causes"] = Json::object();
  for (const Loss& cause : causes_of(totals, record)) json["causes"][cause.reason] = cause.bytes;
  return json;
}

Json node_json(const Record& record) {
  constexpr double kMinListedPercent = 1;
  Json json;
  json["job"] = record.node.job;
  json["launcher"] = record.node.launcher;
  json["members"] = record.node.members;
  json["ranks"] = record.node.ranks;
  json["total"] = totals_json(record.node.total, record);
  json["recent"] = totals_json(record.node.recent, record);
  json["summary"] = describe_node(record);
  json["main_savings"] = describe_savings(record.node.total);
  json["main_causes"] = describe_causes(record, kMinListedPercent);
  return json;
}

}  // namespace

std::string as_json(const Record& record) {
  const RankIdentity& own = record.identity;
  const Traffic& traffic = record.traffic;
  Json json;
  json["gradwire"] = own.version;
  json["host"] = own.host;
  json["pid"] = own.process;
  json["rank"] = own.rank ? Json(*own.rank) : Json();
  json["time"] = record.time_s;
  json["interfaces"] = own.interfaces;
  json["threads"] = own.threads;
  json["sent_bytes"] = traffic.sent_bytes;
  json["wire_bytes"] = traffic.wire_bytes;
  json["received_bytes"] = traffic.received_bytes;
  for (std::size_t i = 0; i < kFormNames.size(); ++i)
    json["forms"][kFormNames.at(i)] = traffic.tally[static_cast<transport::SentAs>(i)];
  json["coding"]["is_on"] = traffic.coding.codes;
  json["coding"]["reason"] = name_in(kCodingReasonNames, traffic.coding.reason);
  json["sockets"]["count"] = traffic.sockets.count;
  json["sockets"]["reason"] = name_in(kSocketReasonNames, traffic.sockets.reason);
  json["usable_threads"]["count"] = traffic.threads.count;
  json["usable_threads"]["limit"] = name_in(kThreadLimitNames, traffic.threads.limit);
  json["link"]["bytes_per_s"] = null_if_unmeasured(traffic.link.bytes_per_s);
  json["link"]["round_trip_s"] = null_if_unmeasured(traffic.link.round_trip_s);
  json["history"] = record.history ? history_json(*record.history, traffic) : Json();
  json["losses"] = losses_json(losses_of(record));
  json["node"] = node_json(record);
  json["summary"] = describe_totals(record);
  return json.dump(-1, ' ', true, Json::error_handler_t::replace);
}

}  // namespace gradwire::nccl
