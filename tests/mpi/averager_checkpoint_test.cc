// Checkpoints for any number of ranks, and their folder.
#include <filesystem>
#include <fstream>
#include <unistd.h>

#include "averager_testing.h"
#include "base/hash.h"

namespace gradwire::testing {
namespace {

namespace fs = std::filesystem;
using mpi::GradientAverager;
using ::testing::HasSubstr;

class AveragerCheckpoint : public ::testing::Test {
 protected:
  void SetUp() override {
    int process = ::getpid();
    MPI_Bcast(&process, 1, MPI_INT, 0, MPI_COMM_WORLD);
    folder_ = fs::temp_directory_path() / ("gradwire-checkpoint-" + std::to_string(process));
  }
  void TearDown() override {
    on_rank_0([&] { fs::remove_all(folder_); });
  }
  static void on_rank_0(const std::function<void()>& work) {
    MPI_Barrier(MPI_COMM_WORLD);
    if (world_rank() == 0) work();
    MPI_Barrier(MPI_COMM_WORLD);
  }
  /// Runs a job on the first ranks, which have these labels of their nodes.
  static void on_ranks(unsigned ranks, unsigned label, const std::function<void(MPI_Comm)>& job) {
    {
      const LabeledComm labeled(std::to_string(label));
      MPI_Comm comm = MPI_COMM_NULL;
      MPI_Comm_split(labeled.get(), world_rank() < ranks ? 0 : MPI_UNDEFINED, 0, &comm);
      if (comm != MPI_COMM_NULL) {
        job(comm);
        MPI_Comm_free(&comm);
      }
    }
    MPI_Barrier(MPI_COMM_WORLD);
  }
  const fs::path& folder() const { return folder_; }

 private:
  fs::path folder_;
};

TEST_F(AveragerCheckpoint, ALosslessLoadRefusesStatesOfDifferentSteps) {
  if (world_size() == 1) GTEST_SKIP();
  GradientAverager first(MPI_COMM_WORLD, "hhuff", small_model());
  const Bytes early = first.save();
  flat_step(first, 0);
  GradientAverager second(MPI_COMM_WORLD, "hhuff", small_model());
  EXPECT_THAT(common_error(ErrorKind::transport,
                           [&] { second.load(world_rank() == 1 ? early : first.save()); }),
              HasSubstr("`the state of step 0` on rank 1"));
  second.load(first.save());
  EXPECT_EQ(second.save(), first.save());
  Bytes version_1{'G', 'W', 'A', 'V', 1, 0, 0, 1, 0};
  ByteWriter(version_1).u64(hash64(version_1));
  second.load(version_1);
  EXPECT_EQ(second.save(), early);
}

TEST_F(AveragerCheckpoint, AStateWithoutTheBareTensorsKeepsItsResiduals) {
  ParameterInfos model{{.name = "weight", .shape = {64, 64}}};
  GradientAverager first(MPI_COMM_WORLD, "topk", model);
  flat_step(first, 0);
  model.push_back({.name = "tensor0", .shape = {64, 64}});
  GradientAverager second(MPI_COMM_WORLD, "topk", model);
  second.load(first.save());
  std::vector<float> expected(first.bytes() / sizeof(float));
  std::vector<float> found(2 * expected.size());
  first.average(expected);
  second.average(found);
  EXPECT_GT(std::ranges::max(expected), 0);
  expected.resize(found.size());
  EXPECT_EQ(found, expected);

  model.back().name = "tensors";
  GradientAverager other(MPI_COMM_WORLD, "topk", model);
  EXPECT_THAT(common_error(ErrorKind::invalid_argument, [&] { other.load(first.save()); }),
              HasSubstr("where this model trains tensors"));
}

TEST_F(AveragerCheckpoint, OtherRanksAndNodesDeliverTheSameResiduals) {
  // Nodes slice the first tensor, and give the others to different ranks.
  ParameterInfos model = small_model();
  model.insert(model.begin(), {.name = "embedding", .shape = {1025, 1024}});
  const char* const spec = "topk(keep=0.5,values=f32)";
  struct Placement {
    unsigned ranks, label;
  };
  const unsigned all = std::min(world_size(), 4U);
  const Placement pairs{.ranks = all, .label = world_rank() / 2};
  const Placement fewer{.ranks = std::max(all, 2U) - 1, .label = world_rank()};
  for (const auto& [from, to] : {std::pair(pairs, fewer), std::pair(fewer, pairs)}) {
    const auto flush = [](GradientAverager& averager) {
      Values total(averager.bytes() / sizeof(float));
      for (int step = 0; step < 3; ++step) {
        Values values(total.size());
        averager.average(values);
        std::ranges::transform(total, values, total.begin(), std::plus());
      }
      return total;
    };
    Values expected;
    on_ranks(from.ranks, from.label, [&](MPI_Comm comm) {
      GradientAverager averager(comm, spec, model);
      flat_step(averager, 0);
      averager.save_checkpoint(folder(), Bytes(3, static_cast<std::uint8_t>(7 + world_rank())));
      expected = flush(averager);
    });
    on_ranks(to.ranks, to.label, [&](MPI_Comm comm) {
      GradientAverager averager(comm, spec, model);
      EXPECT_EQ(averager.load_checkpoint(folder()), Bytes(3, 7));
      const Values found = flush(averager);
      if (world_rank() != 0) return;
      EXPECT_GT(std::ranges::max(expected), 0.1);
      // Values below 1 are rounded a few times on each of four ranks.
      EXPECT_TRUE(std::ranges::equal(
          found, expected, [](float a, float b) { return std::abs(a - b) <= 16 * 0x1p-24F; }));
    });
  }
}

TEST_F(AveragerCheckpoint, MethodsWithSharedStateResumeOnOtherRanks) {
  for (const char* spec : {"hhuff", "dgc", "powersgd(start=0)", "qsgd", "lgreco"}) {
    unsigned step = 0;
    for (const unsigned ranks : {world_size(), std::max(world_size(), 2U) - 1, world_size()}) {
      on_ranks(ranks, world_rank() / 2, [&](MPI_Comm comm) {
        mpi::detail::Averager averager(comm, spec, small_model());
        averager.set_optimizer(mpi::SgdSettings{.momentum = 0.9});
        EXPECT_EQ(averager.load_checkpoint(folder() / spec).has_value(), step > 0);
        const Values means = flat_step(averager, step);
        averager.agree(spec, [&] { return std::to_string(hash64(bytes_of(means))); });
        averager.save_checkpoint(folder() / spec, {});
      });
      ++step;
    }
  }
}

TEST_F(AveragerCheckpoint, LoadAllTakesTheStatesOfOneStepInOrder) {
  mpi::detail::Averager first(MPI_COMM_WORLD, "topk", small_model());
  flat_step(first, 0);
  std::vector<Bytes> states(world_size());
  for (unsigned rank = 0; rank < world_size(); ++rank)
    states[rank] = first.broadcast_bytes("state", first.save(), static_cast<int>(rank));
  GradientAverager second(MPI_COMM_WORLD, "topk", small_model());
  second.load_all(states);
  EXPECT_EQ(flat_step(second, 1), flat_step(first, 1));
  if (world_size() == 1) return;
  GradientAverager alone(MPI_COMM_SELF, "topk", small_model());
  alone.load_all(states);
  EXPECT_THROW(alone.load_all(std::span(states).first(1)), Error);
  std::swap(states[0], states[1]);
  EXPECT_THROW(alone.load_all(states), Error);
}

TEST_F(AveragerCheckpoint, DamageIsNamedAndChangesNothing) {
  GradientAverager first(MPI_COMM_WORLD, "topk", small_model());
  GradientAverager second(MPI_COMM_WORLD, "topk", small_model());
  const Bytes untouched = second.save();
  const Values model = flat_step(first, 0);
  for (const std::string kind : {"model.gw", "training.gw", "state-0-0.gwav"}) {
    first.save_checkpoint(folder() / kind, bytes_of(model));
    const fs::path path = folder() / kind / ("checkpoint-1." + kind);
    on_rank_0([&] {
      std::fstream file(path);
      file.seekp(static_cast<std::streamoff>(fs::file_size(path) / 2)) << "damage";
    });
    EXPECT_THAT(common_error(ErrorKind::corrupt, [&] { second.load_checkpoint(folder() / kind); }),
                HasSubstr(path.string()));
    EXPECT_EQ(second.save(), untouched);
  }
}

TEST_F(AveragerCheckpoint, OnlyAMissingOrEmptyFolderIsNoCheckpoint) {
  GradientAverager averager(MPI_COMM_WORLD, "hhuff", small_model());
  EXPECT_EQ(averager.load_checkpoint(folder() / "missing"), std::nullopt);
  on_rank_0([&] { fs::create_directories(folder()); });
  EXPECT_EQ(averager.load_checkpoint(folder()), std::nullopt);
  on_rank_0([&] {
    fs::create_symlink("nowhere", folder() / "link");
    std::ofstream(folder() / "checkpoint-7.gw") << "It is the user's.";
  });
  averager.save_checkpoint(folder(), {});
  averager.save_checkpoint(folder(), {});
  const auto refusal = [&](ErrorKind kind, const char* name) {
    return common_error(kind, [&] { averager.load_checkpoint(folder() / name); });
  };
  EXPECT_THAT(refusal(ErrorKind::io, "checkpoint-2.model.gw"), HasSubstr("is a file"));
  EXPECT_THAT(refusal(ErrorKind::io, "checkpoint-7.gw/"), HasSubstr("is a file"));
  for (const char* const replaced : {"checkpoint-1.model.gw", "checkpoint.gwck"})
    EXPECT_THAT(refusal(ErrorKind::io, replaced), HasSubstr("pass that folder"));
  EXPECT_EQ(averager.load_checkpoint(folder() / "critic"), std::nullopt);
  EXPECT_EQ(averager.load_checkpoint(folder() / "critic" / "run.gw"), std::nullopt);
  EXPECT_THAT(refusal(ErrorKind::io, "link/run"), HasSubstr("leads nowhere"));
  on_rank_0([&] { fs::remove(folder() / "checkpoint-2.training.gw"); });
  EXPECT_THAT(refusal(ErrorKind::corrupt, ""), HasSubstr("checkpoint-2.training.gw is missing"));
}

TEST_F(AveragerCheckpoint, AnotherSpecStartsAfreshWithAWarning) {
  const std::array specs{"hhuff", "dgc", "dgc(keep=0.01)", "qsgd", "none"};
  for (std::size_t k = 0; k < specs.size(); ++k) {
    GradientAverager averager(MPI_COMM_WORLD, specs.at(k), small_model());
    GradientAverager fresh(MPI_COMM_WORLD, specs.at(k), small_model());
    averager.set_optimizer(mpi::SgdSettings{.momentum = 0.9, .has_stepped = true});
    fresh.set_optimizer(mpi::SgdSettings{.momentum = 0.9});
    EXPECT_EQ(averager.load_checkpoint(folder()).value_or(Bytes()), Bytes(k, 7));
    EXPECT_EQ(flat_step(averager, 0), flat_step(fresh, 0));
    const std::string warnings = warnings_of(averager);
    EXPECT_THAT(warnings, HasSubstr(k > 0 ? "starts afresh, without residuals" : ""));
    EXPECT_THAT(warnings, ::testing::Not(HasSubstr("Call save()")));
    averager.save_checkpoint(folder(), Bytes(k + 1, 7));
  }
}

TEST_F(AveragerCheckpoint, ResidualsOutlastFreezingAndUnfreezingOtherLayers) {
  ParameterInfos model = small_model();
  model.insert(model.begin(), {.name = "embedding", .shape = {1025, 1024}});
  on_ranks(std::min(world_size(), 4U), world_rank() / 2, [&](MPI_Comm comm) {
    const auto flush = [&](GradientAverager& averager) {
      Values values(averager.bytes() / sizeof(float));
      averager.average(values);
      return values;
    };
    model[1].is_trained = false;
    GradientAverager before(comm, "topk", model);
    flat_step(before, 0);
    before.save_checkpoint(folder(), {});
    std::swap(model[1].is_trained, model[3].is_trained);
    GradientAverager after(comm, "topk", model);
    after.load_checkpoint(folder());
    Values expected = flush(before);
    Values found = flush(after);
    EXPECT_GT(std::ranges::max(part_of(found, after, model, 0)), 0);
    EXPECT_TRUE(
        std::ranges::equal(part_of(found, after, model, 0), part_of(expected, before, model, 0)));
    EXPECT_EQ(std::ranges::max(part_of(found, after, model, 1)), 0);
  });
}

TEST_F(AveragerCheckpoint, NoObjectOverwritesAnother) {
  GradientAverager first(MPI_COMM_WORLD, "topk", small_model());
  GradientAverager second(MPI_COMM_WORLD, "hhuff", small_model());
  const auto refusal = [](const std::function<void()>& call) {
    return common_error(ErrorKind::invalid_argument, call);
  };
  first.save_checkpoint(folder(), Bytes{1});
  EXPECT_THAT(refusal([&] { second.save_checkpoint(folder(), {}); }), HasSubstr("another object"));
  // A later object is a successor, as after a restart.
  GradientAverager later(MPI_COMM_WORLD, "topk", small_model());
  later.save_checkpoint(folder(), Bytes{2});
  EXPECT_EQ(first.load_checkpoint(folder()), Bytes{2});

  Bytes one{3};
  Bytes other{4};
  mpi::save_checkpoint(folder(), {
                                     {.name = "a", .averager = &first, .model = &one},
                                     {.name = "b", .averager = &second, .model = &other},
                                 });
  EXPECT_THAT(refusal([&] {
                mpi::save_checkpoint(folder(), {{.name = "a", .averager = &first, .model = &one}});
              }),
              HasSubstr("another object, 'b'"));
  EXPECT_THAT(refusal([&] { later.load_checkpoint(folder()); }), HasSubstr("but 'a', 'b'"));
  EXPECT_TRUE(mpi::load_checkpoint(folder(), {{.name = "b", .averager = &later, .model = &one}}));
  EXPECT_EQ(one, other);
}

TEST_F(AveragerCheckpoint, RanksThatHaveJoinedSaveTheirOwnStatesToo) {
  GradientAverager first(MPI_COMM_WORLD, "hhuff", small_model());
  GradientAverager second(MPI_COMM_WORLD, "topk", small_model());
  std::string own(1 + world_rank(), '\xff');
  std::string loaded;
  second.add_rank_state({
      .name = "own",
      .save = [&] { return own; },
      .load = [&](const std::string& text) { loaded = text; },
  });
  Bytes model;
  const std::vector<mpi::NamedAverager> both{
      {.name = "a", .averager = &first, .model = &model},
      {.name = "b", .averager = &second, .model = &model},
  };
  for (unsigned step = 0; step <= world_rank(); ++step) {
    flat_step(first, step);
    flat_step(second, step);
    model.assign(2'000'000, static_cast<std::uint8_t>(step));
    mpi::save_checkpoint(folder(), both);
  }
  Values buffer = draw_gradient(first, 0);
  (void)mpi::join_all({
      {.averager = &first, .gradients = buffer},
      {.averager = &second, .gradients = buffer},
  });
  const Values expected = flat_step(second, 99);
  EXPECT_TRUE(mpi::load_checkpoint(folder(), both));
  EXPECT_EQ(model, Bytes(2'000'000, static_cast<std::uint8_t>(world_size() - 1)));
  EXPECT_EQ(loaded, own);
  EXPECT_EQ(flat_step(second, 99), expected);
}

/// Returns a field of this process's status, in MiB.
double resident_mib(std::string_view field) {
  std::ifstream status("/proc/self/status");
  for (std::string word; status >> word && word != field;) {
  }
  double kib = 0;
  status >> kib;
  return kib / 1024;
}

TEST_F(AveragerCheckpoint, ResidualsAreLoadedInPlaceOfThePresentOnes) {
#ifdef __SANITIZE_THREAD__
  GTEST_SKIP() << "the sanitizer's own memory would count";
#endif
  if (world_size() != 2) GTEST_SKIP();
  ParameterInfos model;
  for (int k = 0; k < 32; ++k) model.push_back({.name = std::to_string(k), .shape = {512, 1024}});
  GradientAverager averager(MPI_COMM_WORLD, "topk", model);
  flat_step(averager, 0);
  averager.save_checkpoint(folder(), {});
  const std::uint64_t expected = hash64(bytes_of(flat_step(averager, 1)));
  if (!(std::ofstream("/proc/self/clear_refs") << "5" << std::flush)) GTEST_SKIP();
  const double before = resident_mib("VmRSS:");
  averager.load_checkpoint(folder());
  EXPECT_LT(resident_mib("VmHWM:") - before, 32) << "the residuals have 64 MiB";
  EXPECT_EQ(hash64(bytes_of(flat_step(averager, 1))), expected);
}

TEST_F(AveragerCheckpoint, OnlyResidualsNeedASharedFolder) {
  if (world_size() == 1) GTEST_SKIP();
  const fs::path own = folder() / std::to_string(world_rank());
  GradientAverager exact(MPI_COMM_WORLD, "lossless", small_model());
  exact.save_checkpoint(own, Bytes{1});
  GradientAverager lossy(MPI_COMM_WORLD, "topk", small_model());
  EXPECT_THAT(common_error(ErrorKind::io, [&] { lossy.save_checkpoint(own, {}); }),
              HasSubstr("all ranks must share"));
  EXPECT_EQ(exact.load_checkpoint(own), Bytes{1});
}

TEST_F(AveragerCheckpoint, AnUnfitFolderIsRefusedByTheFirstLoad) {
  on_rank_0([&] { fs::create_directories(folder()); });
  GradientAverager exact(MPI_COMM_WORLD, "lossless", small_model());
  GradientAverager lossy(MPI_COMM_WORLD, "topk", small_model());
  const fs::path own = folder() / std::to_string(world_rank()) / "run";
  EXPECT_EQ(exact.load_checkpoint(own), std::nullopt);
  EXPECT_EQ(lossy.load_checkpoint(folder() / "shared" / "run" / ""), std::nullopt);
  if (world_size() > 1) {
    EXPECT_THAT(common_error(ErrorKind::io, [&] { lossy.load_checkpoint(own); }),
                HasSubstr("all ranks must share"));
  }
  // Not even root can write there.
  EXPECT_THAT(common_error(ErrorKind::io, [&] { exact.load_checkpoint("/proc/run"); }),
              HasSubstr("/proc"));
  on_rank_0([&] { EXPECT_TRUE(fs::is_empty(folder())); });
}

/// Its weights, its model's bytes and its RankState all tell how many steps it has taken.
struct CountingJob {
  explicit CountingJob(MPI_Comm comm, const char* spec = "topk")
      : averager(comm, spec, {{.name = "w", .shape = {128, 128}}}) {
    averager.set_optimizer(mpi::SgdSettings{});
    averager.add_rank_state({
        .name = "position",
        .save = [this] { return std::to_string(position); },
        .load = [this](const std::string& text) { position = std::stoi(text); },
    });
  }
  void step_and_save(const fs::path& folder) {
    flat_step(averager, static_cast<unsigned>(++position));
    std::ranges::fill(weights, static_cast<float>(position));
    averager.save_checkpoint(folder, bytes_of(std::to_string(position)), weights);
  }
  /// Returns the steps, and expects all parts to agree on them.
  int load(const fs::path& folder) {
    const Bytes model = averager.load_checkpoint(folder, weights).value_or(Bytes{'0'});
    const int steps = std::stoi(std::string(model.begin(), model.end()));
    EXPECT_EQ(weights, Values(weights.size(), static_cast<float>(steps)));
    return steps;
  }

  GradientAverager averager;
  Values weights = Values(std::size_t{128} * 128);
  int position = 0;
};

std::vector<fs::path> files_in(const fs::path& folder) {
  std::vector<fs::path> files(fs::directory_iterator(folder), {});
  std::ranges::sort(files);
  return files;
}

TEST_F(AveragerCheckpoint, ACopyThatStopsAfterAnyFileGivesOneWholeSaveOrAnError) {
  if (world_size() > 2) GTEST_SKIP();
  CountingJob job(MPI_COMM_WORLD);
  std::vector<Bytes> residuals(1);
  for (const char* const name : {"run", "same-names", "run"}) {
    job.step_and_save(folder() / name);
    residuals.push_back(job.averager.save());
    if (job.position == 1) on_rank_0([&] { fs::copy(folder() / "run", folder() / "earlier"); });
  }
  on_rank_0([&] { fs::create_directory(folder() / "empty"); });
  struct Copy {
    const char *from, *over;
    int steps, steps_until_whole;  ///< The second is 0 for an error.
  };
  for (const Copy copy : {
           Copy{.from = "run", .over = "empty", .steps = 3, .steps_until_whole = 0},
           Copy{.from = "earlier", .over = "empty", .steps = 1, .steps_until_whole = 0},
           Copy{.from = "same-names", .over = "earlier", .steps = 2, .steps_until_whole = 0},
           Copy{.from = "run", .over = "earlier", .steps = 3, .steps_until_whole = 1},
       }) {
    std::vector<fs::path> files = files_in(folder() / copy.from);
    ASSERT_EQ(files.size(), 2 + world_size());
    CountingJob resumed(MPI_COMM_WORLD);
    const fs::path target = folder() / "target";
    for (bool has_order = true; has_order; has_order = std::ranges::next_permutation(files).found) {
      on_rank_0([&] { fs::remove_all(target), fs::copy(folder() / copy.over, target); });
      for (const fs::path& file : files) {
        SCOPED_TRACE(file.string() + " over " + copy.over);
        on_rank_0([&] { fs::copy(file, target, fs::copy_options::overwrite_existing); });
        const int expected = file == files.back() ? copy.steps : copy.steps_until_whole;
        if (expected == 0) {
          common_error(ErrorKind::corrupt, [&] { resumed.load(target); });
          continue;
        }
        EXPECT_EQ(resumed.load(target), expected);
        EXPECT_EQ(resumed.position, expected);
        EXPECT_EQ(resumed.averager.save(), residuals.at(static_cast<std::size_t>(expected)));
      }
    }
    const std::string warnings = warnings_of(resumed.averager);
    EXPECT_EQ(warnings.find("is passed over") != std::string::npos, copy.steps_until_whole > 0);
  }
}

TEST_F(AveragerCheckpoint, LoadsAThousandTimesBesideAJobThatSaves) {
  if (world_size() != 3) GTEST_SKIP();  // That run of the tests is in the tier `slow`.
  const bool saves = world_rank() == 0;
  MPI_Comm comm = MPI_COMM_NULL;
  MPI_Comm_split(MPI_COMM_WORLD, saves ? 0 : 1, 0, &comm);
  {
    CountingJob job(comm);
    on_rank_0([&] { job.step_and_save(folder()); });
    int steps = 1;
    for (int load = 0; load < 1000 && !saves; ++load) {
      const int before = steps;
      EXPECT_NO_THROW(steps = job.load(folder()));
      EXPECT_GE(steps, before);
      EXPECT_EQ(job.position, world_rank() == 1 ? steps : 0);  // The save has one rank.
    }
    MPI_Request request = MPI_REQUEST_NULL;
    MPI_Ibarrier(MPI_COMM_WORLD, &request);
    for (int is_done = 0; is_done == 0; MPI_Test(&request, &is_done, MPI_STATUS_IGNORE))
      if (saves) job.step_and_save(folder());
    if (!saves) {
      EXPECT_THAT(job.averager.take_warnings(), ::testing::IsEmpty());
    }
  }
  MPI_Comm_free(&comm);
}

TEST_F(AveragerCheckpoint, AWholeSaveOutlastsADamagedNewerOneAndAFailedSave) {
  CountingJob job(MPI_COMM_WORLD);
  job.step_and_save(folder() / "run");
  on_rank_0([&] { fs::copy(folder() / "run", folder() / "backup"); });
  job.step_and_save(folder() / "run");
  on_rank_0([&] {
    fs::copy(folder() / "run", folder() / "backup");
    const fs::path state = folder() / "backup" / "checkpoint-2.state-0-0.gwav";
    std::fstream(state).seekp(static_cast<std::streamoff>(fs::file_size(state) / 2)) << "damage";
  });
  CountingJob failing(MPI_COMM_WORLD);
  failing.averager.add_rank_state({
      .name = "full",
      .save = []() -> std::string { throw Error(ErrorKind::io, "the disk is full"); },
      .load = [](const std::string& /*text*/) {},
  });
  common_error(ErrorKind::io, [&] { failing.step_and_save(folder() / "backup"); });
  EXPECT_EQ(failing.load(folder() / "backup"), 1);
  EXPECT_THAT(warnings_of(failing.averager), HasSubstr("has no RankState 'full'"));
}

TEST_F(AveragerCheckpoint, OnlyALosslessSpecLoadsWithoutTheListedResiduals) {
  CountingJob job(MPI_COMM_WORLD);
  job.step_and_save(folder());
  on_rank_0([&] {
    for (const fs::path& file : files_in(folder()))
      if (file.extension() == ".gwav") fs::remove(file);
  });
  EXPECT_THAT(common_error(ErrorKind::corrupt, [&] { job.load(folder()); }),
              HasSubstr(".gwav is missing; to go on without residuals"));
  CountingJob exact(MPI_COMM_WORLD, "auto");
  EXPECT_EQ(exact.load(folder()), 1);
  exact.step_and_save(folder());
  EXPECT_EQ(job.load(folder()), 2);
}

TEST_F(AveragerCheckpoint, ASaveKeepsTheProgramsOwnFiles) {
  const std::array names{
      "state-best-0.gwav",
      "state-5-0.gwav",
      "checkpoint-1.state-best.gwav",
      "checkpoint-007.model.gw",
  };
  CountingJob job(MPI_COMM_WORLD);
  job.step_and_save(folder());
  on_rank_0([&] {
    for (const char* const name : names) std::ofstream(folder() / name) << "It is the user's.";
  });
  job.step_and_save(folder());
  for (const char* const name : names) EXPECT_TRUE(fs::exists(folder() / name)) << name;
}

TEST_F(AveragerCheckpoint, ARankStateThatThrowsOnOneRankChangesNothing) {
  CountingJob job(MPI_COMM_WORLD);
  job.averager.add_rank_state({
      .name = "epoch",
      .save = [] { return world_rank() + 1 == world_size() ? "epoch 3" : "3"; },
      .load = [](const std::string& text) { (void)std::stoi(text); },
  });
  job.step_and_save(folder() / "first");
  job.step_and_save(folder() / "second");
  const Bytes residuals = job.averager.save();
  common_error(ErrorKind::invalid_argument, [&] { job.load(folder() / "first"); });
  EXPECT_EQ(job.position, 2);
  EXPECT_EQ(job.weights.back(), 2);
  EXPECT_EQ(job.averager.save(), residuals);
}

TEST_F(AveragerCheckpoint, WeightsLoadByNameAndOnlyInTheirShapeAndDtype) {
  const mpi::ParameterInfo bias{.name = "bias", .shape = {2}};
  GradientAverager first(MPI_COMM_WORLD, {{.name = "weight", .shape = {1, 3}}, bias});
  Values weights{1, 2, 3, 4, 5};
  first.save_checkpoint(folder(), {}, weights);
  const auto load = [&](const mpi::ParameterInfo& weight) {
    GradientAverager(MPI_COMM_WORLD, {bias, weight}).load_checkpoint(folder(), weights);
  };
  const auto refusal = [&](const mpi::ParameterInfo& weight) {
    return common_error(ErrorKind::invalid_argument, [&] { load(weight); });
  };
  EXPECT_THAT(refusal({.name = "weight", .shape = {3, 1}}), HasSubstr("has the shape (3, 1)"));
  EXPECT_THAT(refusal({.name = "weight", .shape = {1, 4}}), HasSubstr("weights"));
  GradientAverager halves(MPI_COMM_WORLD, {{.name = "bias", .shape = {2}, .dtype = DType::f16}});
  EXPECT_THAT(common_error(ErrorKind::invalid_argument,
                           [&] { halves.load_checkpoint(folder(), std::span(weights).first(1)); }),
              HasSubstr("has the dtype f16"));
  EXPECT_EQ(weights, (Values{1, 2, 3, 4, 5}));
  load({.name = "weight", .shape = {1, 3}});
  EXPECT_EQ(weights, (Values{4, 5, 1, 2, 3}));
}

}  // namespace
}  // namespace gradwire::testing
