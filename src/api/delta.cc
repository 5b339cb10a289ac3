// The calls of gradwire/delta.h.

#include "gradwire/delta.h"

#include "api/delta_tensor.h"
#include "api/frame_access.h"
#include "methods/registry.h"

namespace gradwire {

struct DeltaCompressor::State {
  CompressOptions options;
  api::DeltaMemory memory;
  api::DecodeScratch scratch;
};

DeltaCompressor::DeltaCompressor(const CompressOptions& options)
    : state_(std::make_unique<State>()) {
  api::check_options(options);
  state_->options = options;
}
DeltaCompressor::~DeltaCompressor() = default;
DeltaCompressor::DeltaCompressor(DeltaCompressor&&) noexcept = default;
DeltaCompressor& DeltaCompressor::operator=(DeltaCompressor&&) noexcept = default;

DeltaReport DeltaCompressor::compress(const TensorView& tensor,
                                      std::span<const std::uint8_t> reference,
                                      std::vector<std::uint8_t>& frame, double error) {
  api::check_tensor(tensor);
  api::check_reference_size(tensor, reference);
  api::check_error(error, tensor.dtype, false);
  frame.clear();
  return api::encode_delta(tensor, reference, error, state_->options, false, state_->memory, frame);
}

void DeltaCompressor::apply(std::span<const std::uint8_t> frame, std::span<std::uint8_t> elements,
                            const DecompressOptions& options) {
  api::check_options(options);
  const std::uint64_t budget =
      std::max<std::uint64_t>(elements.size(), api::output_budget(options, frame.size()));
  api::open_frame(frame, budget, options.verify).apply(elements, options.threads, state_->scratch);
}

std::vector<std::uint8_t> compress_delta(const TensorView& tensor,
                                         std::span<const std::uint8_t> reference,
                                         const CompressOptions& options, DeltaReport* report,
                                         double error) {
  std::vector<std::uint8_t> frame;
  const DeltaReport found = DeltaCompressor(options).compress(tensor, reference, frame, error);
  if (report != nullptr) *report = found;
  api::trim_frame(frame);
  return frame;
}

void apply_delta(std::span<const std::uint8_t> frame, std::span<std::uint8_t> elements,
                 const DecompressOptions& options) {
  DeltaCompressor().apply(frame, elements, options);
}

Tensor decompress_delta(std::span<const std::uint8_t> frame,
                        std::span<const std::uint8_t> reference, const DecompressOptions& options) {
  api::check_options(options);
  api::DecodeScratch scratch;
  Tensor tensor;
  api::open_frame(frame, api::output_budget(options, frame.size(), reference.size()),
                  options.verify)
      .restore_from(reference, tensor, options.threads, scratch);
  return tensor;
}

double delta_error(std::string_view spec) {
  return lossy::parse_method(spec, lossy::Use::deltas).method->error_bound();
}

bool is_delta(std::span<const std::uint8_t> frame) { return frame::read_prelude(frame).delta(); }

}  // namespace gradwire
