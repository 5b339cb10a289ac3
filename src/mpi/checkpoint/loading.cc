// load_run and read_together of run.h.
#include <algorithm>
#include <deque>
#include <memory>

#include "base/fail.h"
#include "methods/inheritance.h"
#include "mpi/checkpoint/loading_plan.h"
#include "mpi/control/other_calls.h"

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

void ignore_errors(const std::function<void()>& work) try {
  work();
} catch (...) {  // NOLINT(*-empty-catch)
}

class RunLoader {
 public:
  RunLoader(Membership& ranks, std::filesystem::path folder, std::span<const RunMember> members)
      : ranks_(&ranks), folder_(std::move(folder)), members_(members) {}

  /// Reads and checks all without changing anything. Returns false if there is no checkpoint.
  bool prepare() {
    Bytes outline;
    together([&] {
      if (ranks_->rank() == 0) stored_ = open_run(folder_, warning_);
      if (stored_) outline = stored_->outline.bytes(), held_ = std::move(stored_->held);
    });
    outline = broadcast_any_bytes(*ranks_, kLoadCall, std::move(outline), 0);
    if (outline.empty()) {
      check_folder(*ranks_, kLoadCall, folder_, members_);
      members_[0].method->advice().warn(warning_);
      return false;
    }
    ranks_->agree(kLoadCall, [&] {
      outline_ = RunOutline::parse(outline);
      std::string text;
      for (const RunMember& member : members_) {
        saved_.push_back(number_of_object(outline_.index, member.name));
        plans_.emplace_back(outline_, outline_.index.objects[saved_.back()], member);
        text += formatted("{} tensors of '{}'\n", plans_.back().needed().size(), member.name);
      }
      return text;
    });
    all_read_ = find_same(outline);
    for (std::size_t k = 0; k < members_.size(); ++k)
      states_.push_back(read_state(*members_[k].method, saved_[k]));
    together([&] {
      for (const LoadingPlan& plan : plans_) verify(plan.needed());
    });
    return true;
  }

  /// Tells whether another job's save has removed the checkpoint that `prepare` has found.
  bool is_replaced() {
    return 0 != ranks_->gather(kLoadCall, [&](std::uint64_t& is_gone) {
      is_gone =
          stored_ && !outline_.is_first_format && !std::filesystem::exists(files().model()) ? 1 : 0;
      return "";
    })[0];
  }

  std::uint64_t load() {
    load_programs_parts();
    members_[0].method->advice().warn(warning_);
    for (std::size_t k = 0; k < members_.size(); ++k) {
      std::vector<Delivery> deliveries;
      together([&] {
        members_[k].method->resume(std::move(states_[k]));
        deliveries = plans_[k].begin();
      });
      for (std::span<const Delivery> rest = deliveries; !rest.empty();)
        rest = rest.subspan(deliver_some(rest));
      members_[k].record->loaded.emplace(outline_.index.stamp, members_[k].name);
    }
    return outline_.index.step;
  }

 private:
  void together(const std::function<void()>& work) {
    ranks_->gather(kLoadCall, [&](std::uint64_t& /*number*/) {
      return members_[0].contents->guard([&] { return work(), std::string(); });
    });
  }

  runs::Generation files() const { return {.folder = folder_, .number = outline_.generation}; }

  /// Tells whether every rank sees rank 0's checkpoint. Reading it is faster than a broadcast.
  bool find_same(const Bytes& outline) {
    const std::vector<std::uint64_t> sees = ranks_->gather(kLoadCall, [&](std::uint64_t& found) {
      if (!stored_) ignore_errors([&] { stored_ = open_run(runs::Checkpoint(files())); });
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
      stored_->readers[i]({scratch.get(), outline_.tensors[i].bytes});
  }

  training::host::LoadedState read_state(training::host::TrainingMethod& method,
                                         std::size_t number) {
    const runs::ObjectIndex& saved = outline_.index.objects[number];
    const auto path_of = [&](std::size_t rank) {
      return outline_.state_path(folder_, number, rank);
    };
    const bool was_lossy = !saved.state_hashes.empty();
    const training::host::SavedJob job{
        .ranks = static_cast<unsigned>(saved.state_hashes.size()),
        .read =
            [&](unsigned rank) {
              const auto file = held_.map_state(path_of(rank), saved.state_hashes[rank]);
              return training::host::SavedRank{.bytes = file->bytes(), .owner = file};
            },
    };
    return read_together(*ranks_, kLoadCall, [&] {
      try {
        if (was_lossy && method.is_lossy()) {
          // Merging takes long, and another job may save meanwhile.
          for (unsigned rank = 0; job.ranks != ranks_->size() && rank < job.ranks; ++rank)
            held_.hold(path_of(rank));
          const std::vector<std::uint32_t>& nodes = ranks_->channel().communicator().nodes();
          if (auto kept = method.read_what_fits(job, ranks_->rank(), nodes))
            return std::move(*kept);
        }
      } catch (const Error& error) {
        if (error.kind() != ErrorKind::corrupt) throw;
        fail(error.kind(), "{}; to go on without residuals, load and save under a lossless spec",
             error.what());
      }
      training::host::LoadedState afresh = method.afresh(saved.steps);
      if (was_lossy || method.is_lossy())
        afresh.warning = lossy::afresh_warning(saved.spec, method.spec().text);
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
        if (stored_) stored_->readers[number](parts.back().bytes());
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

  /// The program's own code may refuse its bytes. So it runs first, and after an error on any rank
  /// it gets back what it had.
  void load_programs_parts() {
    try {
      for (std::size_t k = 0; k < members_.size(); ++k) {
        for (const auto& entry : plans_[k].opaque()) {
          const detail::HeldOptimizer& own = entry.second;
          const auto take = [&](ByteSpan bytes) {
            load_revocably([&] { return own.save(/*may_skip=*/false); }, own.load, bytes);
          };
          deliver_some(std::array{Delivery(entry.first, place_for_loading({}, take))});
        }
        together([&] { load_rank_states(*members_[k].record, outline_.index.objects[saved_[k]]); });
      }
    } catch (...) {
      for (; !undo_.empty(); undo_.pop_back()) ignore_errors(undo_.back());
      throw;
    }
    undo_.clear();
  }

  /// What cannot be saved before the first step must still load.
  void load_revocably(const auto& save, const auto& load, const auto& bytes) {
    ignore_errors([&] { undo_.emplace_back([load, before = save()] { load(before); }); });
    load(bytes);
  }

  void load_rank_states(const RunRecord& record, const runs::ObjectIndex& saved) {
    if (ranks_->rank() > 0 && ranks_->rank() >= saved.rank_states.size()) return;
    const auto texts = saved.rank_states.empty() ? std::span<const std::string>()
                                                 : saved.rank_states[ranks_->rank()];
    for (const RankState& state : record.rank_states) {
      std::size_t i = 0;
      while (i + 1 < texts.size() && texts[i] != state.name) i += 2;
      if (i + 1 < texts.size()) {
        load_revocably(state.save, state.load, texts[i + 1]);
      } else if (!state.name.starts_with("generator") ||
                 state.name.find(':') == std::string::npos) {
        // Random generators come and go with the devices.
        warning_ +=
            formatted("{}the checkpoint has no RankState '{}', so it keeps its present state",
                      warning_.empty() ? "" : "\n", state.name);
      }
    }
  }

  Membership* ranks_;
  std::filesystem::path folder_;
  std::span<const RunMember> members_;
  std::optional<StoredRun> stored_;  ///< Rank 0 has it, and the others if all read.
  bool all_read_ = false;
  RunOutline outline_;
  runs::HeldFiles held_;
  std::string warning_;  ///< It has a line for each.
  std::vector<std::function<void()>> undo_;
  // These have an entry for each member.
  std::vector<std::size_t> saved_;  ///< This is its number among the checkpoint's objects.
  std::deque<LoadingPlan> plans_;
  std::vector<training::host::LoadedState> states_;
};

}  // namespace

std::optional<std::uint64_t> load_run(Membership& ranks, const std::filesystem::path& folder,
                                      std::span<const RunMember> members) {
  for (int attempt = 1;; ++attempt) {
    RunLoader loader(ranks, folder, members);
    try {
      if (!loader.prepare()) return std::nullopt;
    } catch (const Error& error) {
      const bool is_of_file = error.kind() == ErrorKind::corrupt || error.kind() == ErrorKind::io;
      if (is_of_file && attempt < runs::kAttempts && loader.is_replaced()) continue;
      throw;
    }
    return loader.load();
  }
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
