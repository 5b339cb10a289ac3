// The calls of gradwire/averager.h and gradwire/detail/averager.h that save and load.
#include <deque>

#include "base/fail.h"
#include "gradwire/detail/averager.h"
#include "mpi/averager/state.h"
#include "mpi/checkpoint/forms.h"
#include "mpi/checkpoint/stored_run.h"

namespace gradwire::mpi {
namespace {

/// The caller's bytes, and its weights if it has given them.
class OwnModel final : public detail::Contents {
 public:
  OwnModel(detail::Place bytes, std::optional<FlatBuffer> weights)
      : bytes_(std::move(bytes)), weights_(weights) {}

  void use_layout(const training::host::Layout& layout) { layout_ = &layout; }

  detail::Inventory inventory() override {
    if (!weights_) return {.weights = {bytes_}};
    layout_->check_buffer("weights", weights_->bytes());
    detail::Inventory all{.schedulers = {bytes_}};  // The model's archive gets only the weights.
    for (std::size_t i = 0; i < layout_->parameters().size(); ++i) {
      const ParameterInfo& own = layout_->parameters()[i];
      if (!own.is_trained) continue;
      all.weights.push_back(
          place_of_tensor(own.name, own.dtype, own.shape, layout_->part_of(weights_->bytes(), i)));
    }
    return all;
  }

 private:
  detail::Place bytes_;
  std::optional<FlatBuffer> weights_;
  const training::host::Layout* layout_ = nullptr;
};

std::vector<detail::RunObject> objects_of(const std::vector<NamedAverager>& averagers,
                                          std::deque<OwnModel>& models, bool is_loading) {
  std::vector<detail::RunObject> objects;
  for (const NamedAverager& own : averagers) {
    if (own.model == nullptr)
      fail(ErrorKind::invalid_argument, "'{}': its model is null", own.name);
    const auto take = [&own](ByteSpan bytes) { own.model->assign(bytes.begin(), bytes.end()); };
    models.emplace_back(is_loading ? place_for_loading(kModelBytesName, take)
                                   : place_for_saving(kModelBytesName, *own.model),
                        own.weights);
    objects.push_back({.name = own.name, .averager = own.averager, .contents = &models.back()});
  }
  return objects;
}

Bytes saved_bytes(const training::host::TrainingMethod& method,
                  std::span<const SeenGradient> left) {
  Bytes bytes;
  method.save(left, [&bytes](ByteSpan piece) { ByteWriter(bytes).bytes(piece); });
  return bytes;
}

}  // namespace

std::vector<std::uint8_t> GradientAverager::save() const {
  state_->check_between_steps("save");
  return saved_bytes(state_->method(), {});
}

std::vector<std::uint8_t> detail::Averager::save_seen(std::span<const SeenGradient> left) const {
  state_->check_between_steps("save");
  return saved_bytes(state_->method(), left);
}

void GradientAverager::load(std::span<const std::uint8_t> saved,
                            const std::optional<LocalGroup>& group) {
  state_->load("load", [&] { return state_->method().read(saved, group); });
}

void GradientAverager::load_all(std::span<const std::vector<std::uint8_t>> saved) {
  const training::host::SavedJob job{
      .ranks = static_cast<unsigned>(saved.size()),
      .read =
          [saved](unsigned rank) {
            return training::host::SavedRank{.bytes = saved[rank], .owner = nullptr};
          },
  };
  state_->load("load_all", job);
}

void GradientAverager::add_rank_state(RankState state) {
  std::vector<RankState>& states = state_->record().rank_states;
  if (!state.save || !state.load || std::ranges::count(states, state.name, &RankState::name) > 0) {
    fail(ErrorKind::invalid_argument,
         "the RankState '{}' needs both functions, and a name of its own", state.name);
  }
  states.push_back(std::move(state));
}

void detail::Averager::identify_model(std::uint64_t number) {
  static const std::uint64_t of_process = next_stamp();
  state_->record().writer = (number ^ of_process) & INT64_MAX;
}

void GradientAverager::save_checkpoint(const std::filesystem::path& folder,
                                       std::span<const std::uint8_t> model,
                                       std::optional<FlatBuffer> weights) {
  OwnModel contents(place_for_saving(kModelBytesName, model), weights);
  detail::Averager::save_objects(folder, {{.averager = this, .contents = &contents}}, std::nullopt);
}

std::optional<std::vector<std::uint8_t>> GradientAverager::load_checkpoint(
    const std::filesystem::path& folder, std::optional<FlatBuffer> weights) {
  Bytes model;
  if (!mpi::load_checkpoint(folder,
                            {{.name = {}, .averager = this, .model = &model, .weights = weights}}))
    return std::nullopt;
  return model;
}

void save_checkpoint(const std::filesystem::path& folder, const std::vector<NamedAverager>& all) {
  std::deque<OwnModel> models;
  detail::Averager::save_objects(folder, objects_of(all, models, /*is_loading=*/false),
                                 std::nullopt);
}

bool load_checkpoint(const std::filesystem::path& folder, const std::vector<NamedAverager>& all) {
  std::deque<OwnModel> models;
  return detail::Averager::load_objects(folder, objects_of(all, models, /*is_loading=*/true))
      .has_value();
}

std::vector<RunMember> GradientAverager::State::members_of(
    const std::vector<detail::RunObject>& objects, const char* call) {
  if (objects.empty()) fail(ErrorKind::invalid_argument, "{}: no object is given", call);
  std::vector<RunMember> members;
  for (const detail::RunObject& object : objects) {
    const auto repeats = [&](const detail::RunObject& other) {
      return other.name == object.name || other.averager == object.averager;
    };
    if (object.averager == nullptr || std::ranges::count_if(objects, repeats) > 1 ||
        object.name.find('.') != std::string::npos || (object.name.empty() && objects.size() > 1)) {
      fail(ErrorKind::invalid_argument,
           "{}: '{}': list each object once, under a name of its own that has no dot", call,
           object.name);
    }
    State& state = *object.averager->state_;
    const Membership& first = objects[0].averager->state_->ranks(call);
    if (state.ranks(call).size() != first.size() || state.rank() != first.rank())
      fail(ErrorKind::invalid_argument, "{}: all objects must have the same ranks", call);
    RunMember& member = members.emplace_back(state.member());
    member.name = object.name;
    member.contents = object.contents;
    member.left = object.left;
    if (auto* own = dynamic_cast<OwnModel*>(object.contents)) own->use_layout(state.layout());
  }
  return members;
}

void detail::Averager::save_objects(const std::filesystem::path& folder,
                                    const std::vector<RunObject>& objects,
                                    std::optional<std::uint64_t> step) {
  const char* const call = "save_checkpoint";
  const std::vector<RunMember> members = State::members_of(objects, call);
  save_run(objects[0].averager->state_->ranks(call), folder,
           step.value_or(members[0].method->steps()), members);
}

std::optional<std::uint64_t> detail::Averager::load_objects(const std::filesystem::path& folder,
                                                            const std::vector<RunObject>& objects) {
  const char* const call = "load_checkpoint";
  const std::vector<RunMember> members = State::members_of(objects, call);
  const auto step = load_run(objects[0].averager->state_->ranks(call), folder, members);
  for (const RunObject& object : objects)
    if (step) object.averager->state_->forget_resync();
  return step;
}

}  // namespace gradwire::mpi
