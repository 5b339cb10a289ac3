// Runs the history on a modeled or a recorded job, and prints JSON for bench/nccl/traces.py.
//
//     gradwire_bench_traces KIND NAME=NUMBER...   simulates a job; the names are in simulate_job()
//     gradwire_bench_traces recording STEM        codes the messages in STEM.events and STEM.data
#include <fstream>
#include <iostream>
#include <sstream>

#include "base/formatted.h"
#include "support/history_testing.h"
#include "traces/simulation.h"

namespace {

using namespace gradwire;

void print(const traces::Result& result) {
  std::vector<std::string> steps;
  steps.reserve(result.steps.size());
  for (const traces::StepResult& step : result.steps) {
    steps.push_back(
        formatted(R"({{"sent": {:.4f}, "references": {:.4f}, "deltas": {:.4f}, "stored": {}}})",
                  step.sent / step.bytes, step.as_references / step.bytes,
                  step.as_deltas / step.bytes, step.peak.receiver));
  }
  std::cout << formatted(R"({{"over_oracle": {:.3f}, "memory": {:.3f}, "peak_memory": {:.3f}, )"
                         R"("demand": {:.3f}, "index_bytes": {}, "recurring_bytes": {}, )"
                         R"("longest_ms": {:.2f}, "steps": [)",
                         result.over_oracle, result.memory, result.peak_memory, result.demand,
                         result.index_bytes, result.recurring_bytes,
                         1000 * result.longest_message_s)
            << '\n'
            << joined(steps, ",\n") << "]}\n";
}

traces::Result simulate_job(std::span<const std::string> arguments) {
  traces::Job job{.kind = arguments[0], .steps = 6};
  unsigned megabytes = 100;
  unsigned sender_percent = 10000;
  unsigned receiver_percent = 10000;
  const std::map<std::string, unsigned*> options{
      {"megabytes", &megabytes},
      {"sender_percent", &sender_percent},
      {"receiver_percent", &receiver_percent},
      {"layers", &job.layers},
      {"steps", &job.steps},
      {"micro_batches", &job.micro_batches},
      {"evaluation", &job.evaluation_interval},
      {"checkpoint", &job.checkpoint_interval},
      {"pause", &job.pause_interval},
      {"swap", &job.swap_interval},
  };
  for (const std::string& argument : arguments.subspan(1)) {
    const std::string name = argument.substr(0, argument.find('='));
    if (!options.contains(name)) throw std::invalid_argument("unknown option " + name);
    *options.at(name) = static_cast<unsigned>(std::stoul(argument.substr(name.size() + 1)));
  }
  job.weight_bytes = megabytes * std::uint64_t{1'000'000};
  const std::uint64_t percent = traces::recurring_bytes(job) / 100;
  return traces::simulate(
      job, {.sender = sender_percent * percent, .receiver = receiver_percent * percent}, true);
}

traces::Result code_recording(const std::string& stem) {
  std::ifstream events(stem + ".events");
  std::ifstream data(stem + ".data", std::ios::binary);
  const auto sending = testing::history_monitor();
  const auto receiving = testing::history_monitor();
  std::map<std::string, testing::HistoryPair> connections;
  traces::Result result;
  traces::StepResult step;
  for (std::string line; std::getline(events, line);) {
    std::string event;
    std::string name;
    std::streamoff offset = 0;
    std::streamsize size = 0;
    std::istringstream(line) >> event >> name >> offset >> size;
    if (event == "step") result.steps.push_back(std::exchange(step, {}));
    if (event != "send") continue;
    Bytes message(size);
    Bytes restored(size);
    data.seekg(offset).read(reinterpret_cast<char*>(message.data()), size);
    testing::HistoryPair& pair = connections.try_emplace(name, sending, receiving).first->second;
    const transport::Tally tally = pair.transfer(message, restored);
    if (restored != message) throw std::runtime_error("the received bytes differ");
    step.bytes += static_cast<double>(size);
    step.sent += static_cast<double>(pair.take_payload_bytes());
    step.as_references += static_cast<double>(tally[transport::SentAs::reference]);
    step.as_deltas += static_cast<double>(tally[transport::SentAs::delta]);
    step.peak.receiver = receiving->budget().held_bytes();
  }
  if (!data || result.steps.empty()) throw std::runtime_error(stem + " is missing or incomplete");
  return result;
}

}  // namespace

int main(int count, char** words) try {
  const std::vector<std::string> arguments(words + 1, words + count);
  if (count < 3) throw std::invalid_argument("expected KIND NAME=NUMBER... or recording STEM");
  print(arguments[0] == "recording" ? code_recording(arguments[1]) : simulate_job(arguments));
} catch (const std::exception& error) {
  std::cerr << error.what() << '\n';
  return 1;
}
