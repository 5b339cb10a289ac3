#include "files/update/model_update.h"

#include <algorithm>
#include <cctype>

#include "files/formats/segments.h"
#include "files/io/errors.h"
#include "files/io/output_file.h"
#include "files/io/output_lock.h"
#include "files/io/text.h"
#include "files/update/loader_files.h"
#include "files/update/stored_version.h"
#include "files/update/update_plan.h"
#include "store/system_calls.h"

namespace gradwire::files {
namespace {

namespace fs = std::filesystem;

/// An update starts over at most so often because a writer has changed the store.
constexpr int kUpdateAttempts = 16;

/// One attempt at an update, with the output's lock.
class Update {
 public:
  Update(const StoreAccess& store, const UpdateRequest& request, bool is_new)
      : store_(&store),
        request_(&request),
        is_new_(is_new),
        lock_(request.output, request.is_folder, true, request.listener) {}

  UpdateResult run() {
    const UpdateRequest& request = *request_;
    if (request.is_folder || has_extension(request.output.native(), ".safetensors"))
      is_locked_ = lock_.acquire();
    // The newest version and the local tensors are looked up only after other writers have
    // finished.
    store_->index->refresh();
    result_.version = store_->index->find(request.version);
    LocalTensors local(request.parse_local);
    if (const std::optional<VersionContent> held = held_version(local)) {
      write(*held);
    } else {
      restore(local);
    }
    lock_.release();  // The lock file must be gone before the folder becomes read-only.
    if (root_) root_->finish();
    return result_;
  }

  bool is_version_open() const { return is_version_open_; }

 private:
  void warn(const std::vector<std::pair<fs::path, std::string>>& warnings) {
    for (const auto& warning : warnings) {
      if (warned_.insert(warning).second) request_->listener.warn(warning.first, warning.second);
    }
  }

  /// The .safetensors files of the output, or else those of `start`.
  std::vector<fs::path> local_shards() const {
    std::vector<fs::path> shards;
    for (const fs::path& place : {request_->output, request_->start}) {
      if (const auto model = intact_model_in(place)) {
        for (const auto& [name, tensors] : model->shards) shards.push_back(place / name);
        break;
      }
      if (fs::exists(place) && !fs::is_directory(place)) return {place};
    }
    return shards;
  }

  /// Whether the version has nothing besides its tensors that the output takes.
  bool has_only_tensors(const VersionFile& file) try {
    const SourceKind kind = peek_source_kind(store_->fetch_start(file.name()).bytes);
    return kind == SourceKind::none || (request_->is_folder && kind != SourceKind::files);
  } catch (const SystemError& error) {
    if (error.number != ENOENT) return false;
    // A store may be copied without the anchor that its subscribers started from.
    warn({{request_->output,
           "it has the version's weights, but any other files of the version stay unchecked, "
           "because the store lacks " +
               file.name()}});
    return true;
  } catch (const Error&) {
    return false;  // Opening the file goes around the damage, or reports it.
  }

  /// Returns the version without any file of the store, if it is exactly the local tensors.
  std::optional<VersionContent> held_version(LocalTensors& local) {
    const VersionFile& wanted = result_.version;
    const std::optional<VersionFile> delta = store_->index->delta_of(wanted.version);
    const bool is_checkpoint =
        request_->is_folder || has_extension(request_->output.native(), ".safetensors");
    if (!is_checkpoint || (delta && !store_->is_remote)) return std::nullopt;
    VersionContent held;
    std::vector<LocalTensor*> tensors;
    std::uint64_t bytes = 0;
    for (const fs::path& path : local_shards()) {
      LocalTensors::File* const file = local.add_file(path);
      if (file == nullptr || !file->header) return std::nullopt;
      for (std::size_t i = 0; i < file->header->entries.size(); ++i) {
        held.tensors.push_back({.entry = file->header->entries[i], .original = tensors.size()});
        held.local_data.push_back(tensors.emplace_back(&file->tensors[i])->data);
        bytes += tensors.back()->bytes;
      }
    }
    if (tensors.empty() || bytes != wanted.dense_bytes) return std::nullopt;
    std::vector<versioning::HashedTensor> hashed;
    for (const auto& [entry, index] : held.tensors) {
      std::string dtype = entry.dtype;
      for (char& letter : dtype) letter = static_cast<char>(std::tolower(letter));
      hashed.push_back({.name = entry.name,
                        .dtype = dtype,
                        .shape = entry.shape,
                        .hash = tensors[index]->hash()});
      request_->listener.advance(0);
    }
    if (versioning::state_hash(hashed) != wanted.state || !has_only_tensors(delta.value_or(wanted)))
      return std::nullopt;
    return held;
  }

  /// Returns the entries that the update reads, and adds the local files that may have them.
  std::set<std::size_t> needed_entries(const FrameFile& frame, LocalTensors& local) const {
    VersionContent version(frame);
    version.is_readable = false;
    const UpdatePlan plan = plan_update(version, *request_);
    for (const fs::path& place : {request_->output, request_->start}) {
      if (place.empty()) continue;
      local.add_model(place);
      for (const LayoutFile* const file : plan.published) {
        if (!file->path.empty()) local.add_earlier(place / file->path, frame, *file);
      }
    }
    std::set<std::size_t> entries = plan.entries();
    for (std::size_t i = 0; plan.is_other_file && i < frame.tensor_count(); ++i) entries.insert(i);
    return entries;
  }

  void restore(LocalTensors& local) {
    StoredVersion stored(*store_->index, store_->fetch, result_.version.version, request_->threads);
    const auto needed = [&](const FrameFile& frame) { return needed_entries(frame, local); };
    const bool may_continue = !request_->start.empty() || fs::exists(request_->output);
    for (bool is_written = false; !is_written;) {
      const StoredFile& file = may_continue ? stored.open(local, needed) : stored.open();
      try {
        write(VersionContent(file.frame()));
        is_written = true;
      } catch (const Error& error) {
        if (!stored.avoid_cause_of(error)) throw;
        is_version_open_ = false;
      }
    }
    result_.used = stored.files();
    result_.unreadable = stored.unreadable();
  }

  /// Makes the output folder writable. Returns true if only that has let it be locked.
  bool open_folder(const UpdatePlan& plan) {
    OutputFolder& root = root_.emplace(request_->output, plan.folders, request_->may_replace);
    if (!plan.files.access_like.empty()) {
      root.inherit_access();
    } else if (is_new_) {
      root.adopt_root();
    }
    root.prepare(".");
    return !is_locked_ && lock_.acquire();
  }

  void write(const VersionContent& version) {
    is_version_open_ = true;
    UpdatePlan plan = plan_update(version, *request_);
    if (request_->is_folder && !root_ && open_folder(plan)) plan = plan_update(version, *request_);
    OutputBatch batch(request_->output);
    // Preparing the path refuses a linked subfolder, whose files are not the output's to remove.
    for (const fs::path& path : plan.files.obsolete) {
      if (root_)
        batch.files().add_obsolete(root_->prepare(path.lexically_relative(request_->output)));
    }
    warn(plan.files.warnings);
    if (plan.is_other_file) return request_->write_other_file(*version.frame);
    if (version.frame != nullptr) version.frame->check_budget();
    write_files(version, plan, batch);
    if (root_) commit_folder(*root_, batch);
    const std::set<std::size_t> written = plan.entries();
    for (std::size_t i = 0; i < version.tensors.size(); ++i) {
      const std::string& name = version.tensors[i].entry.name;
      if (!written.contains(i) && name != kStructureTensor) result_.skipped.push_back(name);
    }
    result_.not_copied = plan.files.not_copied;
  }

  void write_files(const VersionContent& version, const UpdatePlan& plan, OutputBatch& batch) {
    using Sink = std::function<void(ByteSpan)>;
    const Listener& listener = request_->listener;
    const auto write_file = [&](const fs::path& name, std::optional<Attributes> attributes,
                                const auto& produce) {
      Destination destination{.path = request_->output,
                              .overwrite = request_->may_replace,
                              .follows_link = !root_,
                              .keeps_same = true};
      if (root_) {
        destination.path = root_->prepare(name);
        destination.attributes = attributes;
        destination.batch = &batch;
        destination.access_like = plan.files.access_like;
      }
      OutputFile output(destination, listener);
      produce(Sink([&](ByteSpan bytes) {
        output.write(bytes);
        listener.advance(bytes.size());
      }));
      output.commit();
      listener.finish_file(output.path(), output.size());
    };
    listener.start(version.frame != nullptr ? version.frame->data_bytes()
                                            : result_.version.dense_bytes);
    for (const fs::path& name : plan.files.copied) {
      write_file(name, std::nullopt,
                 [&](const Sink& sink) { sink(Mapping(request_->start / name).bytes()); });
    }
    for (const auto& shard : plan.files.shards) {
      write_file(shard.first.filename(), std::nullopt,
                 [&](const Sink& sink) { read_shard(version, plan, shard.second, sink); });
    }
    for (const LayoutFile* const file : plan.published) {
      write_file(file->path, file->attributes,
                 [&](const Sink& sink) { read_segments(*version.frame, *file, sink); });
    }
  }

  static void read_shard(const VersionContent& version, const UpdatePlan& plan,
                         const safetensors::Header& header,
                         const std::function<void(ByteSpan)>& sink) {
    sink(header.bytes);
    Bytes data;
    for (const safetensors::Entry& entry : header.entries) {
      if (plan.files.kept.contains(entry.name)) {
        const auto& [file, offset] = plan.files.kept.at(entry.name);
        const Mapping old(file);
        if (old.bytes().size() < offset + entry.bytes)
          fail(ErrorKind::io, file.string() + " changed during the update");
        sink(old.bytes().subspan(offset, entry.bytes));
      } else if (version.frame == nullptr) {
        const ByteSpan held = version.local_data[plan.indices.at(entry.name)];
        sink(held);
        release_pages(held);
      } else {
        version.frame->read(plan.indices.at(entry.name), data);
        sink(data);
      }
    }
  }

  void commit_folder(OutputFolder& root, OutputBatch& batch) {
    const fs::path& output = request_->output;
    root.create_empty();
    const auto spared = batch.files().spare_mounted();
    for (const auto& [path, text] : spared) {
      if (!is_among(path.lexically_relative(output),
                    companions_of({"config.json", "tokenizer.json"})))
        continue;
      fail(ErrorKind::io, "cannot replace " + path.string() +
                              ", which is mounted into its folder and differs from the version's");
    }
    warn(spared);
    batch.commit();
  }

  const StoreAccess* store_;
  const UpdateRequest* request_;
  bool is_new_;
  bool is_locked_ = false;
  bool is_version_open_ = false;
  std::optional<OutputFolder> root_;  ///< It keeps the folder writable until the lock is gone.
  OutputLock lock_;
  std::set<std::pair<fs::path, std::string>> warned_;
  UpdateResult result_;
};

}  // namespace

UpdateResult update_checkpoint(const StoreAccess& store, const UpdateRequest& request) {
  if (!request.start.empty() && !staging::status_of(request.start))
    fail_errno("cannot open " + request.start.string(), ENOENT, request.start);
  const bool is_new = !staging::status_of(request.output);
  for (int attempt = 1;; ++attempt) {
    Update update(store, request, is_new);
    try {
      return update.run();
    } catch (const Error&) {
      // A writer may have removed the files that the manifest listed. Open ones stay readable.
      if (update.is_version_open() || attempt == kUpdateAttempts || !store.index->refresh()) throw;
    }
  }
}

}  // namespace gradwire::files
