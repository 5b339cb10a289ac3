// To queue an operator, its results must be allocated before it has run. Their shapes are taken
// from an earlier call with the same signature, so only the first such call waits for its stream.
#pragma once

#include <map>
#include <mutex>

#include "call.h"

namespace cuda_on_cpu {

/// What an operator returns. Each tensor in `values` is a placeholder for the next of `tensors`.
struct Results {
  struct Description {
    std::optional<std::size_t> argument;  // The result may be one of the call's tensors.
    std::vector<std::int64_t> sizes, strides;
    at::ScalarType type;
  };

  Stack values;
  std::vector<Description> tensors;
};

class ResultCache {
 public:
  using Signature = std::vector<std::size_t>;

  static Signature signature_of(const c10::OperatorHandle& op, const Call& call) {
    // A learning rate differs in every step, but changes no shape.
    const std::string& name = op.schema().name();
    const bool ignores_floats =
        name.ends_with('_') || name.starts_with("aten::_foreach") || op.hasTag(at::Tag::pointwise);
    Signature signature{std::hash<c10::OperatorHandle>()(op)};
    for (const c10::IValue& value : call.arguments) append(signature, value, ignores_floats);
    return signature;
  }

  const Results* find(const Signature& signature) {
    const std::scoped_lock lock(mutex_);
    const auto found = results_.find(signature);
    return found == results_.end() ? nullptr : &found->second;
  }

  void add(const Signature& signature, const Results& results) {
    const std::scoped_lock lock(mutex_);
    results_.emplace(signature, results);
  }

 private:
  static void append(Signature& signature, const c10::IValue& value, bool ignores_floats) {
    signature.push_back(std::hash<std::string>()(value.tagKind()));
    if (value.isList()) {
      signature.push_back(value.toListRef().size());
      for (const c10::IValue& item : value.toListRef()) append(signature, item, ignores_floats);
    } else if (value.isTensor()) {
      const Tensor& tensor = value.toTensor();
      if (!tensor.defined()) return;
      signature.push_back(static_cast<std::size_t>(tensor.scalar_type()));
      signature.push_back(tensor.unsafeGetTensorImpl()->is_wrapped_number() ? 1 : 0);
      signature.insert(signature.end(), tensor.sizes().begin(), tensor.sizes().end());
      signature.insert(signature.end(), tensor.strides().begin(), tensor.strides().end());
    } else if (value.isInt() || value.isBool() || value.isString() ||
               (value.isDouble() && !ignores_floats)) {
      signature.push_back(c10::IValue::hash(value));
    }
  }

  std::mutex mutex_;
  std::map<Signature, Results> results_;
};

}  // namespace cuda_on_cpu
