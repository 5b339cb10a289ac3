// save_run, follow_save and check_folder of run.h.
#include <atomic>
#include <deque>
#include <fcntl.h>
#include <random>

#include "base/fail.h"
#include "base/running_hash.h"
#include "gradwire/staging.h"
#include "mpi/checkpoint/forms.h"
#include "mpi/checkpoint/run.h"
#include "mpi/checkpoint/stored_run.h"
#include "mpi/control/comparison.h"
#include "mpi/control/other_calls.h"
#include "store/system_calls.h"

namespace gradwire::mpi {
namespace {

namespace fs = std::filesystem;
using detail::Place;

constexpr const char* kSaveCall = "save_checkpoint";

/// The file gets the readers of `like`, if that exists. A mount may upload it only in `close`.
void write_new_file(const fs::path& path, const fs::path& like, const ByteSource& source) {
  constexpr std::size_t kBufferBytes = std::size_t{1} << 16U;
  OpenFile file(staging::open_without_link(path, O_WRONLY | O_CREAT | O_TRUNC, 0666));
  if (!file) staging::fail_to_write(path, errno);
  staging::copy_access(like, file.get());
  const auto write = [&](ByteSpan bytes) {
    if (!staging::write_all(file.get(), bytes)) staging::fail_to_write(path, errno);
  };
  Bytes buffer;
  source([&](ByteSpan piece) {
    if (buffer.size() + piece.size() < kBufferBytes) {
      ByteWriter(buffer).bytes(piece);
      return;
    }
    write(std::exchange(buffer, {}));
    write(piece);
#ifdef __linux__
    ::sync_file_range(file.get(), 0, 0, SYNC_FILE_RANGE_WRITE);  // The disk works while we code.
#endif
  });
  write(buffer);
  if ((::fsync(file.get()) != 0 && !staging::is_unsupported(errno)) || ::close(file.release()) != 0)
    staging::fail_to_write(path, errno);
}

/// Rank 0 calls it for a file that another rank has written.
void check_shared(const fs::path& file, std::size_t rank, const fs::path& folder) {
  if (staging::status_of(file)) return;
  fail(ErrorKind::io,
       "what rank {} writes to {} does not reach rank 0; under a lossy spec, all ranks must share "
       "that folder",
       rank, folder.string());
}

/// Throws if these objects would destroy the checkpoint of another.
void check_successors(const runs::Index& saved, std::span<const RunMember> members,
                      const fs::path& folder) {
  for (const runs::ObjectIndex& object : saved.objects) {
    const auto succeeds = [&](const RunMember& member) {
      const RunRecord& own = *member.record;
      // An object that has saved since this one was made trains beside it, and is no predecessor.
      const bool is_rival = own.id < saved.stamp && saved.stamp < next_stamp();
      return own.writer == object.writer || own.loaded.contains({saved.stamp, object.name}) ||
             (member.name == object.name && !is_rival);
    };
    if (std::ranges::any_of(members, succeeds)) continue;
    fail(ErrorKind::invalid_argument,
         "{} holds the checkpoint of another object{}, which this call would destroy; save all "
         "objects in one call, under their names, or choose another folder",
         folder.string(), object.name.empty() ? "" : formatted(", '{}'", object.name));
  }
}

/// Adds an object's tensors to the lists of the two archives. `held` keeps bytes alive.
void list_tensors(const RunMember& member, runs::ObjectIndex& index, std::vector<Place>& model,
                  std::vector<Place>& training, std::deque<Bytes>& held) {
  const auto add = [&](std::vector<Place>& list, const std::string& path, std::vector<Place> own) {
    for (Place& place : own) {
      place.name.insert(0, member.prefix() + path);
      if (!place.tied_to.empty()) place.tied_to.insert(0, member.prefix());
      list.push_back(std::move(place));
    }
  };
  const detail::Inventory inventory = member.contents->inventory();
  add(model, "", inventory.weights);
  add(model, "", inventory.buffers);
  add(training, "", inventory.schedulers);
  for (const detail::HeldOptimizer& optimizer : inventory.optimizers) {
    const std::string name = formatted("optimizer{}", index.optimizers.size());
    runs::OptimizerIndex& own = index.optimizers.emplace_back();
    own.kind = optimizer.kind;
    own.is_opaque = optimizer.is_opaque;
    if (own.is_opaque)
      add(training, "", {place_for_saving(name, held.emplace_back(optimizer.save(false)))});
    std::set<std::string> listed{""};
    for (const detail::HeldGroup& group : optimizer.groups) {
      add(training, formatted("{}.group{}.", name, own.groups.size()), group.options);
      own.groups.emplace_back();
      for (const detail::HeldWeight& weight : group.weights) {
        own.groups.back().push_back(weight.name);
        if (!own.is_opaque && listed.insert(weight.name).second)
          add(training, formatted("{}.{}.", name, weight.name), weight.state(nullptr));
      }
    }
  }
}

/// One call, which ranks that have joined make too.
class RunSaver {
 public:
  RunSaver(Membership& ranks, const fs::path& folder, std::span<const RunMember> members)
      : ranks_(&ranks),
        members_(members),
        leader_(ranks.attendance().leader().value_or(0)),
        has_followers_(ranks.attendance().has_joined_ranks()),
        files_{.folder = folder} {}

  void save(std::uint64_t step) {
    index_.step = step;
    prepare_folder();
    try {
      if (has_followers_) share_journals();
      write_states();
      write_archives();
    } catch (const Error&) {
      if (ranks_->rank() == 0)
        runs::remove_generations(files_.folder, [&](auto own) { return own == files_.number; });
      throw;
    }
    together([&] {
      if (ranks_->rank() == 0) publish();
    });
  }

 private:
  void together(const std::function<void()>& work) {
    ranks_->gather(kSaveCall, [&](std::uint64_t& /*number*/) {
      const auto run = [&] { return work(), std::string(); };
      return ranks_->has_joined() ? run() : members_[0].contents->guard(run);
    });
  }

  void prepare_folder() {
    Bytes own;
    together([&] {
      if (std::ranges::count(members_, nullptr, &RunMember::method) > 0)
        fail(ErrorKind::invalid_argument, "it has joined without one of the objects; use join_all");
      if (ranks_->rank() != 0) return;
      fs::create_directories(files_.folder);
      begin_generation();
      ByteWriter(own).u64(files_.number);
      ByteWriter(own).u64(next_stamp());
      for (const RunMember& member : members_) ByteWriter(own).u64(member.record->writer);
    });
    const Bytes first = gather_bytes(*ranks_, own)[0];
    ByteReader in(first);
    files_.number = in.u64("generation");
    index_.stamp = in.u64("stamp");
    for (const RunMember& member : members_) {
      runs::ObjectIndex& object = index_.objects.emplace_back();
      object.name = member.name;
      object.writer = in.u64("writer");
      object.spec = member.method->spec().text;
      object.steps = member.method->steps();
    }
    like_ = previous_file();
  }

  void begin_generation() {
    std::optional<StoredRun> stored;
    try {
      std::string warning;
      stored = open_run(files_.folder, warning);
      const bool is_kept = stored && !stored->outline.is_first_format;
      if (stored) check_successors(stored->outline.index, members_, files_.folder);
      runs::remove_generations(
          files_.folder, [&](auto own) { return !is_kept || own != stored->outline.generation; });
    } catch (const std::exception&) {
      if (stored) throw;  // One that cannot be read is replaced, but only by a whole one.
    }
    const runs::Listing left = runs::list_generations(files_.folder);
    files_.number = left.empty() ? 1 : left.begin()->first + 1;
    write_new_file(files_.unfinished(), previous_file(), [](const ByteSink& sink) {
      sink(bytes_of(std::string_view("This save is running, or was killed.\n")));
    });
  }

  fs::path previous_file() const {
    const fs::path model =
        runs::Generation{.folder = files_.folder, .number = files_.number - 1}.model();
    std::error_code error;
    return fs::exists(model, error) ? model : files_.folder / runs::kFirstIndexName;
  }

  /// Ranks that have joined would otherwise learn only in the next step what became of the last.
  void share_journals() {
    for (const RunMember& member : members_) {
      if (!member.method->is_lossy()) continue;
      Bytes journal;
      together([&] {
        if (!member.left.empty()) member.method->note_left(member.left);
        journal = member.method->journal(/*with_settings=*/true);
      });
      journal =
          broadcast_any_bytes(*ranks_, "journal", std::move(journal), static_cast<int>(leader_));
      together([&] {
        if (ranks_->has_joined()) member.method->follow(journal);
      });
    }
  }

  void write_states() {
    Bytes own;
    together([&] {
      ByteWriter out(own);
      for (std::size_t k = 0; k < members_.size(); ++k) {
        const RunMember& member = members_[k];
        out.varint(member.record->rank_states.size());
        for (const RankState& state : member.record->rank_states) {
          write_sized(bytes_of(state.name), out);
          write_sized(bytes_of(state.save()), out);
        }
        if (member.method->is_lossy()) out.u64(write_state(k));
      }
    });
    for (const Bytes& bytes : gather_bytes(*ranks_, own)) {
      ByteReader in(bytes);
      for (std::size_t k = 0; k < members_.size(); ++k) {
        runs::ObjectIndex& object = index_.objects[k];
        for (std::string& text : object.rank_states.emplace_back(2 * in.varint("states")))
          text = read_sized<std::string>(in);
        if (members_[k].method->is_lossy()) object.state_hashes.push_back(in.u64("hash"));
      }
    }
  }

  std::uint64_t write_state(std::size_t k) const {
    RunningHash hash;
    fs::create_directories(files_.folder);  // Another host may not see the new folder yet.
    write_new_file(files_.state(k, ranks_->rank()), like_, [&](const ByteSink& sink) {
      members_[k].method->save(members_[k].left, [&](ByteSpan piece) {
        hash.update(piece);
        sink(piece);
      });
    });
    staging::flush_folder(files_.folder);
    return hash.digest() >> 1U;
  }

  void write_archives() {
    std::vector<Place> model;
    std::vector<Place> training;
    std::deque<Bytes> held;
    together([&] {
      if (ranks_->rank() == 0) check_shared_folder();
      if (ranks_->rank() != leader_) return;
      for (std::size_t k = 0; k < members_.size(); ++k)
        list_tensors(members_[k], index_.objects[k], model, training, held);
    });
    write_leaders_file(files_.model(),
                       [&](const ByteSink& out) { index_.model_hash = write_archive(model, out); });
    write_leaders_file(files_.training(), [&](const ByteSink& out) {
      training.push_back(place_for_saving(runs::kIndexTensor, held.emplace_back(index_.bytes())));
      write_archive(training, out);
    });
  }

  void check_shared_folder() const {
    staging::flush_folder(files_.folder);
    for (std::size_t k = 0; k < members_.size(); ++k)
      for (std::size_t rank = 0; rank < index_.objects[k].state_hashes.size(); ++rank)
        check_shared(files_.state(k, rank), rank, files_.folder);
  }

  /// If rank 0 has joined, its model is out of date, but no other rank may see its disk.
  void write_leaders_file(const fs::path& path, const ByteSource& source) {
    if (leader_ == 0) {
      together([&] {
        if (ranks_->rank() == 0) write_new_file(path, like_, source);
      });
      return;
    }
    bool has_ended = false;
    const auto relay = [&](ByteSpan piece) {
      Bytes bytes = broadcast_any_bytes(*ranks_, kSaveCall, {piece.begin(), piece.end()},
                                        static_cast<int>(leader_));
      has_ended = bytes.empty();
      return bytes;
    };
    std::exception_ptr failure;
    try {
      if (ranks_->rank() == leader_) {
        source([&](ByteSpan piece) { piece.empty() ? void() : void(relay(piece)); });
      } else if (ranks_->rank() == 0) {
        write_new_file(path, like_, [&](const ByteSink& sink) {
          while (!has_ended) sink(relay({}));
        });
      } else {
        while (!has_ended) relay({});
      }
    } catch (...) {
      failure = std::current_exception();
    }
    while (!has_ended) relay({});
    together([&] {
      if (failure) std::rethrow_exception(failure);
    });
  }

  void publish() const {
    staging::flush_folder(files_.folder);
    std::error_code ignored;
    fs::remove(files_.unfinished(), ignored);
    runs::remove_generations(files_.folder, [&](auto own) { return own != files_.number; });
    runs::remove_first_format(files_.folder);
  }

  Membership* ranks_;
  std::span<const RunMember> members_;
  unsigned leader_;
  bool has_followers_;
  runs::Generation files_;
  fs::path like_;
  runs::Index index_;
};

void save_announced(Membership& ranks, const fs::path& folder, std::uint64_t step,
                    std::span<const RunMember> members, std::span<const std::uint64_t> ids) {
  Bytes details;
  ByteWriter out(details);
  write_sized(bytes_of(folder.native()), out);
  out.varint(step);
  std::string text = formatted("step {}", step);
  for (std::size_t k = 0; k < members.size(); ++k) {
    write_sized(bytes_of(members[k].name), out);
    out.u64(ids[k]);
    text += formatted("\nthe object {:x} as '{}'", ids[k], members[k].name);
  }
  ranks.announce(Membership::Activity::save, details);
  Comparison call(kSaveCall, [&] { return text; });
  ranks.run(call);
  RunSaver(ranks, folder, members).save(step);
}

}  // namespace

std::uint64_t next_stamp() {
  static std::atomic<std::uint64_t> last = [] {
    std::random_device random;
    return std::uniform_int_distribution<std::uint64_t>(1, std::uint64_t{1} << 62U)(random);
  }();
  return ++last;
}

// The probes lie in the nearest folder that exists, and their names stand for the rest of the path.
void check_folder(Membership& ranks, const char* call, const fs::path& folder,
                  std::span<const RunMember> members) {
  fs::path parent = "." / folder;
  const std::uint64_t missing = ranks.gather(call, [&](std::uint64_t& count) {
    for (fs::path path = parent; ranks.rank() == 0 && !fs::exists(path); path = path.parent_path())
      ++count;
    return "";
  })[0];
  std::string name = formatted(".gradwire-probe-{:x}", members[0].record->id);
  for (std::uint64_t i = 0; i < missing; ++i, parent = parent.parent_path())
    name += formatted("-{:x}", static_cast<std::uint16_t>(fs::hash_value(parent.filename())));
  const auto probe = [&](unsigned rank) { return parent / formatted("{}-{}", name, rank); };
  const auto is_lossy = [](const RunMember& own) { return own.method->is_lossy(); };
  const unsigned writers = std::ranges::any_of(members, is_lossy) ? ranks.size() : 1;
  const fs::path own = probe(ranks.rank());
  const std::unique_ptr<const char, int (*)(const char*)> remover(own.c_str(), &::unlink);
  ranks.agree(call, [&] {
    if (ranks.rank() >= writers) return "";
    fs::create_directories(parent);  // Another host may not see a new folder yet.
    runs::naming_file(folder, [&] { write_new_file(own, {}, [](const ByteSink& /*sink*/) {}); });
    return "";
  });
  ranks.agree(call, [&] {
    if (ranks.rank() == 0 && writers > 1) staging::flush_folder(parent);
    for (unsigned rank = 1; ranks.rank() == 0 && rank < writers; ++rank)
      check_shared(probe(rank), rank, folder);
    return "";
  });
}

void save_run(Membership& ranks, const fs::path& folder, std::uint64_t step,
              std::span<const RunMember> members) {
  std::vector<std::uint64_t> ids;
  for (const RunMember& member : members) ids.push_back(member.record->id);
  save_announced(ranks, folder, step, members, ids);
}

void follow_save(Membership& ranks, ByteSpan details, std::span<const RunMember> joined) {
  ByteReader in(details);
  const fs::path folder = read_sized<std::string>(in);
  const std::uint64_t step = in.varint("step");
  std::vector<RunMember> members;
  std::vector<std::uint64_t> ids;
  while (in.left() > 0) {
    auto name = read_sized<std::string>(in);
    const auto found = std::ranges::find(joined, ids.emplace_back(in.u64("id")),
                                         [](const RunMember& member) { return member.record->id; });
    members.push_back(found != joined.end() ? *found : RunMember());
    members.back().name = std::move(name);
  }
  save_announced(ranks, folder, step, members, ids);
}

}  // namespace gradwire::mpi
