// The calls of api/tables.h.

#include "api/tables.h"

#include "api/frame_access.h"
#include "base/fail.h"
#include "lossless/table_trainer.h"

namespace gradwire {

struct TableTrainer::State {
  lossless::HistogramCollector collector;
};

TableTrainer::TableTrainer(const CompressOptions& options) {
  api::check_options(options);
  state_ = std::make_unique<State>(State{lossless::HistogramCollector(options)});
}
TableTrainer::~TableTrainer() = default;

void TableTrainer::add(const TensorView& tensor) {
  api::check_tensor(tensor);
  state_->collector.add(tensor);
}

std::string TableTrainer::family(unsigned tables, const std::string& provenance) const {
  if (tables == 0)
    fail(ErrorKind::invalid_argument, "tables=0: expected at least 1 table per alphabet");
  return lossless::family_text(state_->collector.family(tables), provenance);
}

}  // namespace gradwire
