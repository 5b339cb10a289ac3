#include "methods/choco/method.h"

#include "base/fail.h"
#include "base/spelling.h"
#include "methods/powersgd/method.h"
#include "methods/registry.h"

namespace gradwire::choco {
namespace {

// About as small as scaled signs, which converge slowly once a few large differences remain.
constexpr const char* kDefaultCompressor = "topk(keep=0.1,values=int8)";

class Choco final : public lossy::LossyMethod {
 public:
  explicit Choco(lossy::Spec& spec)
      : LossyMethod(lossy::Pipeline()),
        topology_(spec.choice<Topology>("topology", "ring", {"ring", "torus", "complete"},
                                        "which ranks are neighbors")) {
    const auto gamma = spec.text("gamma", "auto", "auto, or 1e-09 to 1", "consensus step size");
    if (gamma != "auto") gamma_ = parse_number("gamma", gamma, 1e-9, 1);
  }

  bool supports(lossy::Use use) const override { return use == lossy::Use::gossip; }
  Topology topology() const { return topology_; }
  std::optional<double> gamma() const { return gamma_; }

 private:
  Topology topology_;
  std::optional<double> gamma_;
};

lossy::ParsedMethod parse_compressor(const std::string& text) {
  if (parse_stage(text).name != "lossless") return lossy::parse_method(text, lossy::Use::training);
  if (text != "lossless")
    fail(ErrorKind::invalid_argument, "choco: lossless takes no parameters here");
  lossy::Pipeline exact;
  exact.dense_below = UINT64_MAX;
  return {.canonical = text, .method = std::make_unique<lossy::LossyMethod>(exact)};
}

}  // namespace

Settings parse_settings(std::string_view spec) {
  const std::size_t name_end = spec.find_first_of("(+");
  const bool has_parameters = name_end != std::string_view::npos && spec[name_end] == '(';
  const std::size_t plus = spec.find('+', has_parameters ? spec.find(')') : 0);
  if (normalise_spec(spec.substr(0, name_end)) != "choco")
    fail(ErrorKind::invalid_argument,
         "'{}' is not a gossip spec; write 'choco' or, for example, 'choco+topk(keep=0.01)'", spec);
  const auto head = lossy::parse_method(normalise_spec(spec.substr(0, plus)), lossy::Use::gossip);
  auto tail = parse_compressor(
      plus == std::string_view::npos ? kDefaultCompressor : normalise_spec(spec.substr(plus + 1)));
  const SpecStage stage = parse_stage(tail.canonical);
  const bool is_low_rank = stage.name == "powersgd";
  if (!is_low_rank && stage.name != "lossless" && !tail.method->supports(lossy::Use::files))
    fail(ErrorKind::invalid_argument,
         "choco: {} works in an all-reduce only; use a compressor such as sign, topk, qsgd or "
         "powersgd",
         tail.canonical);
  const std::size_t matrix_rank = is_low_rank ? low_rank_options(*tail.method)->matrix_rank : 0;
  const auto& choco = dynamic_cast<const Choco&>(*head.method);
  return {
      .canonical = formatted("{}+{}", head.canonical, tail.canonical),
      .topology = choco.topology(),
      .gamma = choco.gamma(),
      .compressor = std::move(tail.method),
      .matrix_rank = matrix_rank,
  };
}

}  // namespace gradwire::choco

namespace gradwire::lossy {

MethodPtr make_choco(Spec& spec) {
  spec.describe("Gossip of compressed weight differences, as in choco+topk",
                "decentralized; top-k by default", "Koloskova et al. 2019, 2020 (CHOCO-SGD)");
  return std::make_unique<choco::Choco>(spec);
}

}  // namespace gradwire::lossy
