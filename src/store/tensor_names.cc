#include "store/tensor_names.h"

#include <algorithm>
#include <set>

#include "gradwire/checkpoint.h"

namespace gradwire::versioning {
namespace {

bool has_last_components(const std::string& name, std::initializer_list<std::string_view> endings) {
  return std::ranges::any_of(endings, [&](auto ending) { return ("." + name).ends_with(ending); });
}

/// Removes the components that wrappers such as DDP add, and replaces former parameter names.
std::string normalized_name(const std::string& name) {
  std::string text = "." + name + "\n";
  const auto replace = [&](std::string_view old, std::string_view current) {
    for (auto at = text.find(old); at != std::string::npos; at = text.find(old))
      text.replace(at, old.size(), current);
  };
  for (const char* const wrapper :
       {".module.", "._orig_mod.", "._checkpoint_wrapped_module.", "._fsdp_wrapped_module."})
    replace(wrapper, ".");
  replace(".LayerNorm.gamma\n", ".LayerNorm.weight\n");
  replace(".LayerNorm.beta\n", ".LayerNorm.bias\n");
  replace(".weight_g\n", ".parametrizations.weight.original0\n");
  replace(".weight_v\n", ".parametrizations.weight.original1\n");
  return text.substr(1, text.size() - 2);
}

using NameGroups = std::map<std::string, std::vector<std::string>>;

NameGroups by_normalized_name(const std::vector<std::string>& names) {
  NameGroups groups;
  for (const std::string& name : names) groups[normalized_name(name)].push_back(name);
  return groups;
}

/// A model with a head has the tensors of its base model under a prefix such as "transformer.".
/// Returns it if there is exactly one under which `outer` has names of `inner`.
std::string base_model_prefix(const NameGroups& outer, const NameGroups& inner) {
  std::set<std::string> prefixes;
  for (const auto& [name, originals] : outer) {
    if (inner.contains(name)) return "";
    const std::size_t size = name.find('.') + 1;
    if (inner.contains(name.substr(size))) prefixes.insert(name.substr(0, size));
  }
  return prefixes.size() == 1 ? *prefixes.begin() : "";
}

}  // namespace

bool is_legacy_buffer(const safetensors::Entry& entry) {
  // A causal mask has four dimensions, whereas a trained bias has one.
  if (has_last_components(entry.name, {".attn.bias", ".attention.bias", ".crossattention.bias"}))
    return entry.shape.size() == 4 || entry.dtype.empty();
  return has_last_components(entry.name,
                             {".position_ids", ".masked_bias", ".rotary_emb.inv_freq"}) ||
         has_last_components(entry.name, {".encoder.version", ".decoder.version"}) ||
         has_last_components(entry.name, {".EncDecAttention.relative_attention_bias.weight"});
}

bool is_pretraining_head(const std::string& name) {
  return has_last_components(name.substr(0, name.rfind('.')),
                             {".pooler.dense", ".cls.seq_relationship"});
}

std::map<std::string, std::string> match_names(const std::vector<std::string>& offered,
                                               const std::vector<std::string>& held) {
  const NameGroups published = by_normalized_name(offered);
  const NameGroups local = by_normalized_name(held);
  const std::string removed = base_model_prefix(published, local);
  const std::string added = removed.empty() ? base_model_prefix(local, published) : "";
  std::map<std::string, std::string> matched;
  for (const std::string& name : offered) matched[name] = name;
  for (auto [name, sources] : published) {
    if (!name.starts_with(removed)) continue;
    const auto found = local.find(added + name.substr(removed.size()));
    if (found == local.end()) continue;
    std::vector<std::string> targets = found->second;
    std::erase_if(sources, [&](const std::string& same) { return std::erase(targets, same) > 0; });
    if (sources.size() == 1 && targets.size() == 1) matched[sources[0]] = targets[0];
  }
  return matched;
}

}  // namespace gradwire::versioning
