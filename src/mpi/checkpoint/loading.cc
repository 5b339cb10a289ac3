// load_run and read_together of run.h.
#include <algorithm>
#include <deque>
#include <memory>

#include "base/fail.h"
#include "methods/inheritance.h"
#include "mpi/checkpoint/loading_plan.h"
#include "mpi/control/other_calls.h"
#include "mpi/transport/reserve.h"

namespace gradwire::mpi {
namespace {

constexpr const char* kLoadCall = "load_checkpoint";
/// Small tensors are broadcast together, up to about this size.
constexpr std::size_t kDeliveryBytes = std::size_t{4} << 20U;

std::size_t number_of_object(const runs::Index& index, const std::string& name) {
  std::vector<std::string> names;
  for (const runs::ObjectIndex& object : index.objects) {
    if (object.name == name) return names.size();
    names.push_back(object.name);
  }
  fail(ErrorKind::invalid_argument, "the checkpoint has no object '{}', but '{}'; pass {}", name,
       joined(names, "', '"),
       names == std::vector{std::string()} ? "no name" : "one of these names");
}

class RunLoader {
 public:
  RunLoader(Membership& ranks, std::filesystem::path folder, std::span<const RunMember> members)
      : ranks_(&ranks), folder_(std::move(folder)), members_(members) {}

  std::optional<std::uint64_t> load() {
    Bytes outline;
    together([&] {
      if (ranks_->rank() == 0) stored_ = open_run(folder_);
      if (stored_) outline = stored_->outline.bytes();
    });
    outline = broadcast_any_bytes(*ranks_, kLoadCall, std::move(outline), 0);
    if (outline.empty()) return std::nullopt;
    all_read_ = find_same(outline);
    std::vector<std::size_t> numbers;
    std::deque<LoadingPlan> plans;
    ranks_->agree(kLoadCall, [&] {
      outline_ = RunOutline::parse(outline);
      std::string text;
      for (const RunMember& member : members_) {
        numbers.push_back(number_of_object(outline_.index, member.name));
        plans.emplace_back(outline_, outline_.index.objects[numbers.back()], member);
        text += formatted("{} tensors of '{}'\n", plans.back().needed().size(), member.name);
      }
      return text;
    });
    together([&] {
      for (const LoadingPlan& plan : plans) verify(plan.needed());
    });
    std::vector<training::host::LoadedState> states;
    states.reserve(members_.size());
    for (std::size_t k = 0; k < members_.size(); ++k)
      states.push_back(read_state(*members_[k].method, numbers[k]));

    for (std::size_t k = 0; k < members_.size(); ++k) {
      std::vector<Delivery> deliveries;
      together([&] {
        members_[k].method->resume(std::move(states[k]));
        deliveries = plans[k].begin();
      });
      for (std::span<const Delivery> rest = deliveries; !rest.empty();)
        rest = rest.subspan(deliver_some(rest));
      members_[k].record->loaded.emplace(outline_.index.stamp, members_[k].name);
      together([&] { restore_own(*members_[k].record, outline_.index.objects[numbers[k]]); });
    }
    return outline_.index.step;
  }

 private:
  void together(const std::function<void()>& work) {
    ranks_->gather(kLoadCall, [&](std::uint64_t& /*number*/) {
      return members_[0].contents->guard([&] { return work(), std::string(); });
    });
  }

  /// Tells whether every rank sees rank 0's checkpoint. Reading it is faster than a broadcast.
  bool find_same(const Bytes& outline) {
    const std::vector<std::uint64_t> sees = ranks_->gather(kLoadCall, [&](std::uint64_t& found) {
      try {
        if (!stored_) stored_ = open_run(folder_);
      } catch (const std::exception&) {  // NOLINT(*-empty-catch): it need not see any
      }
      // Only the second format has a stamp that tells two checkpoints apart.
      found = stored_ && !stored_->outline.is_first_format && stored_->outline.bytes() == outline
                  ? 1
                  : 0;
      return "";
    });
    const bool all_see = std::ranges::count(sees, 0) == 0;
    if (!all_see && ranks_->rank() != 0) stored_.reset();
    return all_see;
  }

  /// Each tensor is decoded twice, so that a damaged one is found before anything has changed.
  void verify(std::span<const std::size_t> numbers) const {
    if (!stored_) return;
    std::uint64_t largest = 0;
    for (const std::size_t i : numbers) largest = std::max(largest, outline_.tensors[i].bytes);
    // NOLINTNEXTLINE(*-avoid-c-arrays): it need not be cleared
    const auto scratch = std::make_unique_for_overwrite<std::uint8_t[]>(largest);
    for (const std::size_t i : numbers)
      stored_->read(i, {scratch.get(), outline_.tensors[i].bytes});
  }

  training::host::LoadedState read_state(training::host::TrainingMethod& method,
                                         std::size_t number) {
    const runs::ObjectIndex& saved = outline_.index.objects[number];
    const auto path_of = [&](std::size_t rank) {
      return outline_.state_path(folder_, number, rank);
    };
    const bool was_lossy = !saved.state_hashes.empty();
    const bool has_files = 0 != ranks_->gather(kLoadCall, [&](std::uint64_t& found) {
      for (std::size_t rank = 0;
           ranks_->rank() == 0 && rank < saved.state_hashes.size() && found == 0; ++rank)
        found = std::filesystem::exists(path_of(rank)) ? 1 : 0;
      return "";
    })[0];
    const training::host::SavedJob job{
        .ranks = static_cast<unsigned>(saved.state_hashes.size()),
        .read =
            [&](unsigned rank) {
              const auto file = runs::open_state(path_of(rank), saved.state_hashes[rank]);
              return training::host::SavedRank{.bytes = file->bytes(), .owner = file};
            },
    };
    return read_together(*ranks_, kLoadCall, [&] {
      try {
        if (has_files && method.is_lossy()) {
          const std::vector<std::uint32_t>& nodes = ranks_->channel().communicator().nodes();
          if (auto kept = method.read_what_fits(job, ranks_->rank(), nodes))
            return std::move(*kept);
        }
      } catch (const std::exception&) {
        const Error error = current_error();
        fail(error.kind(), "{}; to go on without residuals, remove the folder's .gwav files",
             error.what());
      }
      training::host::LoadedState afresh = method.afresh(saved.steps);
      if (was_lossy && method.is_lossy() && !has_files) {
        afresh.warning = "the checkpoint's .gwav files are gone, so the method starts afresh";
      } else if (was_lossy || method.is_lossy()) {
        afresh.warning = lossy::afresh_warning(saved.spec, method.spec().text);
      }
      return afresh;
    });
  }

  /// Returns how many it has delivered. A tensor of another form is received beside its own values.
  std::size_t deliver_some(std::span<const Delivery> deliveries) {
    std::vector<detail::HostValues> hosts;
    std::deque<Bytes> others;
    std::vector<FlatBuffer> parts;
    together([&] {
      for (std::size_t bytes = 0; bytes < kDeliveryBytes && parts.size() < deliveries.size();) {
        const auto& [number, place] = deliveries[parts.size()];
        const StoredTensor& tensor = outline_.tensors[number];
        const detail::HostValues& host = hosts.emplace_back(place.open(detail::Purpose::load));
        const bool fits =
            std::ranges::equal(host.form, tensor.form) && host.values.size() == tensor.bytes;
        parts.emplace_back(fits ? host.values : std::span(others.emplace_back(tensor.bytes)));
        if (stored_) stored_->read(number, parts.back().bytes());
        bytes += tensor.bytes;
      }
    });
    if (!all_read_) broadcast_parts(*ranks_, kLoadCall, parts, 0);
    together([&] {
      for (std::size_t i = 0; i < parts.size(); ++i)
        hosts[i].assign(outline_.tensors[deliveries[i].first].form, parts[i].bytes());
    });
    return parts.size();
  }

  void restore_own(const RunRecord& record, const runs::ObjectIndex& saved) const {
    if (ranks_->rank() >= saved.rank_states.size()) return;
    const std::vector<std::string>& texts = saved.rank_states[ranks_->rank()];
    for (const RankState& state : record.rank_states)
      for (std::size_t i = 0; i + 1 < texts.size(); i += 2)
        if (texts[i] == state.name) state.load(texts[i + 1]);
  }

  Membership* ranks_;
  std::filesystem::path folder_;
  std::span<const RunMember> members_;
  std::optional<StoredRun> stored_;  ///< Rank 0 has it, and the others if all read.
  bool all_read_ = false;
  RunOutline outline_;
};

}  // namespace

std::optional<std::uint64_t> load_run(Membership& ranks, const std::filesystem::path& folder,
                                      std::span<const RunMember> members) {
  return RunLoader(ranks, folder, members).load();
}

training::host::LoadedState read_together(
    Membership& ranks, const char* call, const std::function<training::host::LoadedState()>& read) {
  training::host::LoadedState loaded;
  ranks.gather(call, [&](std::uint64_t& /*number*/) {
    loaded = read();
    return loaded.describe();
  });
  // States that are still pending have been matched with their checkpoint's hashes instead.
  if (loaded.lossy && !loaded.source) {
    loaded.lossy->check_same_run([&](std::uint64_t own) {
      return ranks.gather(call, [own](std::uint64_t& number) {
        number = std::min(own, Attendance::kLargestNumber);
        return "";
      });
    });
  }
  return loaded;
}

}  // namespace gradwire::mpi
