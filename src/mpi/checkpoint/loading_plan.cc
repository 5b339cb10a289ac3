#include "mpi/checkpoint/loading_plan.h"

#include <algorithm>

#include "base/fail.h"
#include "mpi/checkpoint/forms.h"

namespace gradwire::mpi {
namespace {

constexpr const char* kWithoutOptimizer =
    "to load only the weights, use an object that is not given this optimizer";

/// Returns the group of each named weight.
std::map<std::string, std::size_t> groups_by_name(const runs::OptimizerIndex& optimizer) {
  std::map<std::string, std::size_t> groups;
  for (std::size_t g = 0; g < optimizer.groups.size(); ++g)
    for (const std::string& name : optimizer.groups[g])
      if (!name.empty()) groups.emplace(name, g);
  return groups;
}

bool share_weights(const detail::HeldOptimizer& own, const runs::OptimizerIndex& saved) {
  const std::map<std::string, std::size_t> groups = groups_by_name(saved);
  return std::ranges::any_of(own.groups, [&](const detail::HeldGroup& group) {
    return std::ranges::any_of(group.weights,
                               [&](const auto& w) { return groups.contains(w.name); });
  });
}

/// The folders of 0.18 have only the groups' sizes.
bool have_same_groups(const detail::HeldOptimizer& own, const runs::OptimizerIndex& saved) {
  return std::ranges::equal(own.groups, saved.groups, [](const auto& group, const auto& names) {
    return std::ranges::equal(group.weights, names, [](const auto& weight, const auto& name) {
      return name.empty() || name == weight.name;
    });
  });
}

}  // namespace

LoadingPlan::LoadingPlan(const RunOutline& outline, const runs::ObjectIndex& saved,
                         const RunMember& member)
    : outline_(&outline),
      saved_(&saved),
      member_(&member),
      inventory_(member.contents->inventory()) {
  const std::string prefix = member.prefix();
  for (std::size_t i = 0; i < outline.tensors.size(); ++i) {
    const StoredTensor& tensor = outline.tensors[i];
    if (tensor.name.starts_with(prefix))
      stored_[{tensor.is_of_model, tensor.name.substr(prefix.size())}] = i;
  }
  match_model();
  match_schedulers();
  for (std::size_t k = 0; k < inventory_.optimizers.size(); ++k) match_optimizer(k);
}

std::optional<std::size_t> LoadingPlan::find(bool is_of_model, const std::string& name) const {
  const auto found = stored_.find({is_of_model, name});
  return found != stored_.end() ? std::optional(found->second) : std::nullopt;
}

void LoadingPlan::add(std::size_t number, detail::Place place) {
  needed_.push_back(number);
  deliveries_.emplace_back(number, std::move(place));
}

void LoadingPlan::match_model() {
  std::set<std::string> known{kModelBytesName};
  for (const std::vector<detail::Place>* places : {&inventory_.weights, &inventory_.buffers}) {
    for (const detail::Place& place : *places) {
      known.insert(place.name);
      if (!place.tied_to.empty()) continue;
      const std::optional<std::size_t> number = find(true, place.name);
      if (!number) {
        fail(ErrorKind::invalid_argument,
             "the checkpoint has no '{}'; `gradwire info` lists its tensors. Load it into the "
             "modules that have saved it, and add others afterwards",
             member_->prefix() + place.name);
      }
      const Form form = Form::parse(outline_->tensors[*number].form);
      if (place.shape && !std::ranges::equal(*place.shape, form.shape,
                                             [](auto a, auto b) { return std::cmp_equal(a, b); })) {
        fail(ErrorKind::invalid_argument,
             "'{}' has the shape ({}), but was saved with ({}); load it into a layer of that "
             "shape, and replace the layer afterwards",
             member_->prefix() + place.name, joined(*place.shape, ", "), joined(form.shape, ", "));
      }
      if (place.dtype && place.dtype != form.dtype) {
        fail(ErrorKind::invalid_argument, "'{}' has the dtype {}, but was saved with another",
             member_->prefix() + place.name, dtype_name(*place.dtype));
      }
      add(*number, place);
    }
  }
  const auto unknown = std::ranges::find_if(stored_, [&](const auto& entry) {
    return entry.first.first && !known.contains(entry.first.second);
  });
  if (unknown == stored_.end() || known.size() == 1) return;
  warnings_.push_back(formatted(
      "the checkpoint has tensors that this object lacks, such as '{}'; they are not loaded",
      outline_->tensors[unknown->second].name));
}

void LoadingPlan::match_schedulers() {
  for (const detail::Place& place : inventory_.schedulers) {
    if (const std::optional<std::size_t> number = find(false, place.name)) {
      add(*number, place);
    } else {
      warnings_.push_back(formatted("the checkpoint has no such {}, so it keeps its present state",
                                    place.name.substr(0, place.name.find('.'))));
    }
  }
}

void LoadingPlan::match_optimizer(std::size_t k) {
  const detail::HeldOptimizer& own = inventory_.optimizers[k];
  const std::vector<runs::OptimizerIndex>& all = saved_->optimizers;
  std::size_t j = k;
  if (k >= all.size() || !(outline_->is_first_format || share_weights(own, all[k]))) {
    const auto shares = [&](const runs::OptimizerIndex& one) { return share_weights(own, one); };
    j = static_cast<std::size_t>(std::ranges::find_if(all, shares) - all.begin());
  }
  if (j == all.size()) {
    warnings_.push_back(formatted(
        "the checkpoint has no optimizer for the weights of this {}, so it keeps its present state",
        own.kind));
    return;
  }
  if (all[j].kind != own.kind) {
    fail(ErrorKind::invalid_argument, "the checkpoint has {}, where this program has {}; {}",
         all[j].kind, own.kind, kWithoutOptimizer);
  }
  const std::string name = formatted("optimizer{}", j);
  if (all[j].is_opaque) {
    const std::optional<std::size_t> number = find(false, name);
    if (!number || !have_same_groups(own, all[j])) {
      fail(ErrorKind::invalid_argument,
           "this checkpoint's {} loads only with the weights and groups that it had; {}", own.kind,
           kWithoutOptimizer);
    }
    needed_.push_back(*number);
    opaque_.emplace_back(*number, own);
    return;
  }
  match_options(own, j);
  std::set<std::string> listed{""};
  for (const detail::HeldGroup& group : own.groups) {
    for (const detail::HeldWeight& weight : group.weights) {
      if (!listed.insert(weight.name).second) continue;
      const std::string prefix = formatted("{}.{}.", name, weight.name);
      states_.emplace_back(prefix, weight);
      for (auto field = stored_.lower_bound({false, prefix});
           field != stored_.end() && !field->first.first && field->first.second.starts_with(prefix);
           ++field)
        needed_.push_back(field->second);
    }
  }
}

/// A group takes the options of the saved one that had its weights. One of new weights keeps its
/// own.
void LoadingPlan::match_options(const detail::HeldOptimizer& own, std::size_t k) {
  const runs::OptimizerIndex& saved = saved_->optimizers[k];
  const std::map<std::string, std::size_t> saved_groups = groups_by_name(saved);
  const bool is_unchanged = have_same_groups(own, saved);
  std::vector<std::set<std::size_t>> origins(own.groups.size());
  for (std::size_t g = 0; g < origins.size(); ++g) {
    for (const detail::HeldWeight& weight : own.groups[g].weights)
      if (saved_groups.contains(weight.name)) origins[g].insert(saved_groups.at(weight.name));
    if (is_unchanged) origins[g] = {g};
  }
  for (std::size_t g = 0; g < origins.size(); ++g) {
    if (origins[g].empty()) continue;
    if (origins[g].size() > 1 || std::ranges::count(origins, origins[g]) > 1) {
      warnings_.push_back(formatted(
          "{} groups its weights differently from the checkpoint, so those groups keep their own "
          "learning rates and other options",
          own.kind));
      continue;
    }
    for (const detail::Place& option : own.groups[g].options) {
      const auto name = formatted("optimizer{}.group{}.{}", k, *origins[g].begin(), option.name);
      if (const std::optional<std::size_t> number = find(false, name)) add(*number, option);
    }
  }
}

std::vector<Delivery> LoadingPlan::begin() {
  for (const std::string& warning : warnings_) member_->method->advice().warn(warning);
  const auto type_of = [&](bool is_of_model,
                           const std::string& name) -> std::optional<std::int64_t> {
    const std::optional<std::size_t> number = find(is_of_model, name);
    return number ? std::optional(Form::parse(outline_->tensors[*number].form).type) : std::nullopt;
  };
  for (const auto& state : states_) {
    const detail::SavedType saved_type = [&](const std::string& field) {
      const std::optional<std::int64_t> type = type_of(false, state.first + field);
      return type && type == type_of(true, state.second.name) ? detail::kTypeOfWeight : type;
    };
    for (detail::Place& field : state.second.state(saved_type))
      if (const std::optional<std::size_t> number = find(false, state.first + field.name))
        deliveries_.emplace_back(*number, std::move(field));
  }
  return std::move(deliveries_);
}

}  // namespace gradwire::mpi
