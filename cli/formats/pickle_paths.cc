#include "formats/pickle_paths.h"

#include <bit>
#include <deque>
#include <vector>

#include "formats/source.h"

namespace gradwire::cli {
namespace {

/// Which values are wanted, or lead to one that is.
std::vector<bool> find_relevant(const Pickle& pickle,
                                const std::function<bool(const PickleValue&)>& is_wanted) {
  std::vector<std::vector<std::uint32_t>> parents(pickle.values.size());
  std::vector<std::uint32_t> pending;
  for (std::uint32_t i = 0; i < pickle.values.size(); ++i) {
    const PickleValue& value = pickle.values[i];
    if (is_wanted(value)) pending.push_back(i);
    for (const auto* const children : {&value.inputs, &value.items, &value.pairs}) {
      for (const std::uint32_t child : *children) {
        if (pickle.values[child].kind >= PickleValue::Kind::container) parents[child].push_back(i);
      }
    }
  }
  std::vector<bool> relevant(pickle.values.size());
  while (!pending.empty()) {
    const std::uint32_t index = pending.back();
    pending.pop_back();
    if (relevant[index]) continue;
    relevant[index] = true;
    pending.insert(pending.end(), parents[index].begin(), parents[index].end());
  }
  return relevant;
}

/// What Python's str() gives for a key, or its repr() within a tuple. Empty for other objects.
std::string key_text(const Pickle& pickle, const PickleValue& key, bool is_in_tuple) {
  using Kind = PickleValue::Kind;
  const ByteSpan bytes = as_bytes(key.text);
  if (key.kind == Kind::integer) return std::to_string(key.number);
  if (key.kind == Kind::negative) {
    const std::uint64_t sign = ~std::uint64_t{0} << (8 * bytes.size() - 1);
    const std::uint64_t bits = Cursor(bytes, "pickle").integer(bytes.size()) | sign;
    return std::to_string(static_cast<std::int64_t>(bits));
  }
  if (key.kind == Kind::real) {
    std::uint64_t bits = 0;
    for (const std::uint8_t byte : bytes) bits = (bits << 8U) | byte;
    std::string text = fmt::format("{}", std::bit_cast<double>(bits));
    return text.find_first_of(".en") == std::string::npos ? text + ".0" : text;
  }
  std::string text(key.text.substr(0, kMaxKeyBytes));
  if (is_in_tuple) return key.kind == Kind::string ? "'" + text + "'" : text;
  if (key.kind != Kind::container || pickle.parser != Parser::current) return text;
  std::string items;
  for (std::size_t i = 0; i < key.items.size() && items.size() < kMaxKeyBytes; ++i)
    items += (i == 0 ? "" : ", ") + key_text(pickle, pickle.values[key.items[i]], true);
  return fmt::format("({}{})", items, key.items.size() == 1 ? "," : "");
}

class PathWalk {
 public:
  PathWalk(const Pickle& pickle, std::vector<bool> relevant)
      : pickle_(&pickle), relevant_(std::move(relevant)), seen_(relevant_.size()) {
    steps_.push_back({.index = pickle.root, .parent = 0, .path = "", .is_argument_list = false});
    seen_[pickle.root] = true;
  }

  bool run(const std::function<bool(const PickleValue&)>& is_wanted,
           const std::function<void(const PickleValue&, const std::string&)>& visit) {
    for (; current_ < steps_.size(); ++current_) {
      Step& step = steps_[current_];
      const PickleValue& value = pickle_->values[step.index];
      if (is_wanted(value)) {
        visit(value, step.path);
      } else if (!step.is_repeated ||
                 spend(value.items.size() + value.pairs.size() + value.inputs.size())) {
        follow_children(value, step.is_argument_list);
      }
      std::string().swap(step.path);
    }
    return is_complete_;
  }

 private:
  struct Step {
    std::uint32_t index = 0;
    std::size_t parent = 0;
    std::string path;
    bool is_argument_list = false;
    bool is_repeated = false;
  };

  void follow_children(const PickleValue& value, bool is_argument_list) {
    for (const std::uint32_t input : value.inputs) follow(input, "", true);
    for (std::size_t i = 0; i < value.items.size(); ++i) {
      if (relevant_[value.items[i]])
        follow(value.items[i], is_argument_list ? "" : std::to_string(i), false);
    }
    for (std::size_t i = 0; i + 1 < value.pairs.size(); i += 2) {
      if (!relevant_[value.pairs[i + 1]]) continue;
      follow(value.pairs[i + 1], key_text(*pickle_, pickle_->values[value.pairs[i]], false), false);
    }
  }

  void follow(std::uint32_t index, std::string_view key, bool is_argument_list) {
    if (!relevant_[index] || (seen_[index] && !may_repeat(index))) return;
    const std::string& path = steps_[current_].path;
    std::string joined = path + (path.empty() || key.empty() ? "" : ".");
    joined += key.substr(0, kMaxKeyBytes);
    steps_.push_back({
        .index = index,
        .parent = current_,
        .path = joined.substr(0, kMaxKeyBytes),
        .is_argument_list = is_argument_list,
        .is_repeated = seen_[index],
    });
    seen_[index] = true;
  }

  bool may_repeat(std::uint32_t index) {
    for (std::size_t at = current_; steps_[at].index != index && spend(1); at = steps_[at].parent) {
      if (at == 0) return spend(16);
    }
    return false;
  }

  /// Shared containers can have exponentially many paths.
  bool spend(std::size_t work) {
    is_complete_ = is_complete_ && work <= work_left_;
    if (is_complete_) work_left_ -= work;
    return is_complete_;
  }

  const Pickle* pickle_;
  std::vector<bool> relevant_;
  std::vector<bool> seen_;
  std::deque<Step> steps_;
  std::size_t current_ = 0;
  std::size_t work_left_ = std::size_t{1} << 22U;
  bool is_complete_ = true;
};

}  // namespace

bool visit_paths(const Pickle& pickle, const std::function<bool(const PickleValue&)>& is_wanted,
                 const std::function<void(const PickleValue&, const std::string& path)>& visit) {
  return PathWalk(pickle, find_relevant(pickle, is_wanted)).run(is_wanted, visit);
}

}  // namespace gradwire::cli
