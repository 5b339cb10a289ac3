#include "api/waiting_tensors.h"

#include "lossless/repeats/encoder.h"

namespace gradwire::api {

void WaitingTensors::add(const TensorView& tensor, bool copied) {
  if (count_ == tensors_.size()) tensors_.emplace_back();
  Waiting& waiting = tensors_[count_];
  waiting.dtype = tensor.dtype;
  waiting.shape.assign(tensor.shape.begin(), tensor.shape.end());
  if (copied) waiting.copy.assign(tensor.data.begin(), tensor.data.end());
  waiting.data = copied ? ByteSpan(waiting.copy) : tensor.data;
  bytes_ += tensor.data.size();
  copied_ += copied ? tensor.data.size() : 0;
  ++count_;  // last: there may be no memory
}

void WaitingTensors::encode_one(const CompressOptions& options, std::size_t k,
                                lossless::EncoderMemory& memory) {
  Waiting& waiting = tensors_[k];
  waiting.body = take_spare();
  CompressOptions alone = options;
  alone.threads = 1;
  lossless::encode_with_repeats({waiting.dtype, waiting.shape, waiting.data}, alone, true, memory,
                                waiting.body);
}

Bytes WaitingTensors::take_spare() {
  const std::lock_guard lock(sharing_);
  if (spare_.empty()) return {};
  Bytes body = std::move(spare_.back());
  spare_.pop_back();
  return body;
}

void WaitingTensors::give_back(Bytes body) {
  body.clear();
  const std::lock_guard lock(sharing_);
  spare_.push_back(std::move(body));
}

}  // namespace gradwire::api
