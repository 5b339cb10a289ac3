#include "training/spikes.h"

#include <cmath>

namespace gradwire::training {

void Spikes::begin_pass(const Flags& accumulates) {
  bool any_accumulates = false;
  for (std::size_t t = 0; t < records_.size(); ++t) {
    Record& record = records_[t];
    record.usual = record.size = 0;
    any_accumulates |= accumulates[t];
    if (accumulates[t] || !record.step.has_begun) continue;
    record.step = {};
    cut(t, 1);
  }
  has_seen_ &= any_accumulates;
}

void Spikes::watch(std::size_t t, bool may_copy) {
  lossy::TensorCoder* const coder = tensors_->coder(t);
  if (coder == nullptr || !coder->has_feedback()) return;
  Record& record = records_[t];
  record.usual = record.history.lower_median();
  record.step.has_begun = true;
  coder->spike_guard().watch(may_copy ? kSpike * record.usual : HUGE_VAL);
}

void Spikes::measure(std::size_t t) {
  if (!records_[t].step.has_begun) return;
  if (const double size = tensors_->coder(t)->spike_guard().take_size();
      size > 0 && size < HUGE_VAL)
    records_[t].size = size;
}

bool Spikes::sees_spike() const {
  double squares = 0;
  double usual_squares = 0;
  for (const Record& record : records_) {
    if (record.size == 0 || record.usual == 0) continue;
    squares += record.size * record.size;
    usual_squares += record.usual * record.usual;
  }
  return has_seen_ || std::sqrt(squares) > kSpike * std::sqrt(usual_squares);
}

void Spikes::end_pass() {
  has_seen_ = sees_spike();
  for (Record& record : records_) {
    if (record.size == 0) continue;
    record.step.size += record.size;
    record.step.usual += record.usual > 0 ? record.usual : record.size;
    ++record.step.recorded;
    record.history.push(record.size);
  }
}

Spikes::Norms Spikes::norms() const {
  Norms squares;
  for (const Record& record : records_) {
    squares.incoming += record.step.size * record.step.size;
    squares.usual += record.step.usual * record.step.usual;
  }
  return {.incoming = std::sqrt(squares.incoming), .usual = std::sqrt(squares.usual)};
}

void Spikes::cut(std::size_t t, double factor) {
  lossy::TensorCoder* const coder = tensors_->coder(t);
  if (coder == nullptr) return;
  if (factor < 1) coder->spike_guard().scale(coder->feedback(), static_cast<float>(factor));
  coder->spike_guard().forget();
}

void Spikes::take_back(std::size_t t) {
  records_[t].history.pop(std::exchange(records_[t].step, {}).recorded);
  cut(t, 1);
}

void Spikes::save(History& history, const Flags& is_discarded) const {
  for (std::size_t t = 0; t < records_.size(); ++t) {
    Recent sizes = records_[t].history;
    if (is_discarded[t]) sizes.pop(records_[t].step.recorded);
    if (!sizes.empty()) history.sizes[(*tensors_)[t].name] = sizes.to_vector();
  }
}

void Spikes::load(const History& history) {
  for (const auto& [name, sizes] : history.sizes)
    if (const auto t = tensors_->find(name)) records_[*t].history = Recent(sizes);
}

}  // namespace gradwire::training
