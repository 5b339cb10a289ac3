#include <algorithm>
#include <array>

#include "base/fail.h"
#include "base/spelling.h"
#include "gradwire/optimus.h"
#include "methods/powersgd/low_rank.h"
#include "methods/registry.h"

namespace gradwire {
namespace lossy {
namespace {

class OptimusMethod final : public LossyMethod {
 public:
  explicit OptimusMethod(Optimus settings)
      : LossyMethod(Pipeline()), settings_(std::move(settings)) {}

  bool supports(Use use) const override { return use == Use::pipelines; }
  void declare(SpecInfo& info) const override {
    if (!settings_.feedback && settings_.stages == 0) return;
    info.state = "tensor";
    info.state_bytes = sizeof(float);
  }
  const Optimus& settings() const noexcept { return settings_; }

 private:
  Optimus settings_;
};

}  // namespace

MethodPtr make_optimus(Spec& spec) {
  spec.describe("Low-rank gradients between pipeline stages and their replicas",
                "biased, with error feedback", "Song et al. 2023 (Optimus-CC)");
  Optimus settings;
  settings.matrix_rank =
      spec.integer("matrix_rank", "16", 1, kMaxMatrixRank, "rank of activation gradients");
  settings.feedback =
      spec.flag("feedback", true, "add the residual to the next compressed micro-batch");
  settings.epilogue = spec.flag("epilogue", true, "compress only after the last forward pass");
  settings.stages =
      spec.number("stages", "0.75", 0, 1, "fraction of stages whose replicas use powersgd");
  settings.replica_rank =
      spec.integer("replica_rank", "128", 1, kMaxMatrixRank, "rank of parameter gradients");
  settings.start = read_count(spec, "start", "0", "initial lossless steps between replicas");
  settings.min_compression = spec.number<float>("min_compression", "2", 0, 1e9,
                                                "matrices with a lower ratio are sent losslessly");
  return std::make_unique<OptimusMethod>(settings);
}

}  // namespace lossy

Optimus Optimus::parse(std::string_view text) {
  const std::string normalised = normalise_spec(text);
  if (parse_stage(normalised).name != "optimus")
    fail(ErrorKind::invalid_argument,
         "'{}' is not a pipeline spec; write 'optimus' or, for example, 'optimus(matrix_rank=8)'",
         text);
  const auto parsed = lossy::parse_method(normalised, lossy::Use::pipelines);
  Optimus settings = dynamic_cast<const lossy::OptimusMethod&>(*parsed.method).settings();
  settings.spec = parsed.canonical;
  return settings;
}

std::string Optimus::replica_spec(unsigned stage, unsigned stage_count) const {
  // Early stages finish their backward passes last, so nothing hides their all-reduce.
  if ((stage + 1.0) / stage_count > stages) return "lossless";
  return formatted("powersgd(matrix_rank={},min_compression={},start={},delay=warn)", replica_rank,
                   min_compression, start);
}

std::size_t Optimus::factor_values(std::size_t rows, std::size_t columns) const {
  const std::array<std::uint64_t, 2> shape{rows, columns};
  if (lossy::is_dense(shape, {.matrix_rank = matrix_rank, .min_compression = min_compression}))
    return 0;
  return std::min<std::size_t>({matrix_rank, rows, columns}) * (rows + columns);
}

void Optimus::decode(std::span<const float> factors, std::size_t columns,
                     std::span<float> gradient) const {
  const std::size_t rows = columns == 0 ? 0 : gradient.size() / columns;
  if (rows == 0 || rows * columns != gradient.size() || factors.empty() ||
      factors.size() != factor_values(rows, columns))
    fail(ErrorKind::invalid_argument,
         "optimus: {} values are not the factors of {} elements in {} columns", factors.size(),
         gradient.size(), columns);
  const std::size_t rank = factors.size() / (rows + columns);
  lossy::expand(factors.data(), factors.subspan(rank * rows).data(),
                {.rows = rows, .columns = columns}, rank, gradient.data());
}

}  // namespace gradwire
