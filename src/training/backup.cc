#include "training/backup.h"

#include "methods/shared_state.h"

namespace gradwire::training {
namespace {

/// Most tensors that are sent losslessly have no state.
bool keeps_anything(const lossy::TensorCoder& coder) {
  return !coder.is_exact() || coder.pipeline().feedback.kind == feedback::FeedbackKind::dgc;
}

}  // namespace

Backup::Backup(const Tensors& tensors, std::uint64_t trained_elements, const CheapCopies& cheap)
    : tensors_(&tensors), records_(tensors.size()) {
  for (std::size_t t = 0; t < tensors.size(); ++t) {
    const bool is_short =
        tensors[t].shape.size() <= 1 && tensors.elements(t) <= cheap.vector_elements;
    records_[t].is_cheap = is_short || trained_elements <= cheap.model_elements;
  }
}

void Backup::begin_pass(const Flags& accumulates) {
  for (std::size_t t = 0; t < records_.size(); ++t) records_[t].is_current &= accumulates[t];
}

void Backup::begin(std::size_t t, bool accumulates, bool needs_copy, bool is_followed) {
  lossy::TensorCoder* const coder = tensors_->coder(t);
  if (accumulates || coder == nullptr) return;
  Record& record = records_[t];
  record.began_at = tensors_->parameters().step;
  record.is_current = needs_copy || keeps_copies_ || (is_followed && record.is_cheap);
  if (!record.is_current || !keeps_anything(*coder)) {
    record.copy.reset();
    return;
  }
  if (!record.copy) record.copy = std::make_unique<lossy::TensorCoder>(coder->empty_copy());
  record.copy->copy_state(*coder);
}

void Backup::undo(std::size_t t) const {
  undo_failed(t);
  if (records_[t].is_current) return;
  tensors_->scale(t, 0, kArraysOfMeans);
  lossy::reset_shared_state(tensors_->state(), (*tensors_)[t].name);
}

void Backup::undo_failed(std::size_t t) const {
  lossy::TensorCoder* const coder = tensors_->coder(t);
  if (coder == nullptr) return;
  if (const Record& record = records_[t]; record.is_current) {
    if (record.copy) coder->copy_state(*record.copy);
  } else if (coder->spike_guard().has_copy_of_step()) {
    coder->spike_guard().scale(coder->feedback(), 0);
  } else {
    tensors_->scale(t, 0, kOwnArrays);
  }
}

void Backup::take_back(std::size_t t, bool sets_aside) {
  Record& record = records_[t];
  Arrays changes = sets_aside ? copy_arrays(t) : Arrays();
  undo(t);
  if (is_first(t)) {  // A dry run says nothing about the rest of the job.
    record.empty_at = tensors_->parameters().step;
  } else {
    keeps_copies_ = true;
  }
  for (auto& [kind, change] : changes) {
    change.add(-1, tensors_->array(t, kind));
    change.add(1, record.aside[kind]);
    record.aside[kind] = std::move(change);
  }
}

void Backup::put_back(std::size_t t) const { add(t, records_[t].aside); }

void Backup::close(std::size_t t, bool puts_back) {
  Record& record = records_[t];
  if (record.aside.empty()) return;
  if (puts_back) {
    put_back(t);
    record.empty_at.reset();
  }
  record.aside.clear();
}

void Backup::withhold(std::size_t t, double share) {
  records_[t].withheld = copy_arrays(t);
  for (auto& [kind, rest] : records_[t].withheld) rest.scale(static_cast<float>(1 - share));
  tensors_->scale(t, share, kAllArrays);
}

void Backup::end_withholding(std::size_t t, bool drops_rest) {
  if (records_[t].withheld.empty()) return;
  if (!drops_rest) add(t, records_[t].withheld);
  records_[t].withheld.clear();
}

void Backup::release() {
  for (Record& record : records_) {
    record.copy.reset();
    record.is_current = false;
    record.aside.clear();
    record.began_at.reset();
    record.empty_at = 0;
  }
}

Backup::Arrays Backup::copy_arrays(std::size_t t) const {
  Arrays copies;
  for (const LossyArray kind : kAllArrays)
    if (const auto& values = tensors_->array(t, kind); !values.empty())
      copies.emplace(kind, values);
  return copies;
}

void Backup::add(std::size_t t, const Arrays& changes) const {
  for (const auto& [kind, change] : changes)
    tensors_->coder(t)->writable_state_array(kind).add(1, change);
}

}  // namespace gradwire::training
