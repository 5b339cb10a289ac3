#include "api/delta_tensor.h"

#include <cmath>

#include "base/fail.h"
#include "delta/forecast.h"
#include "lossless/repeats/encoder.h"

namespace gradwire::api {
namespace {

/// Gives memory.body, which has no end, one, and appends it.
void finish_delta(bool in_archive, bool checksum, const Bytes& body, Bytes& out) {
  if (!in_archive) return frame::append_frame(body, frame::kDelta, checksum, out);
  const std::size_t from = out.size();
  out.insert(out.end(), body.begin(), body.end());
  frame::write_check(frame::body_end(true, checksum), from, out);
}

/// The result of `versions` is what the receiver gets.
DeltaReport encode(delta::Versions versions, const CompressOptions& options, bool in_archive,
                   DeltaMemory& memory, Bytes& out) {
  const std::size_t before = out.size();
  DeltaReport report{.elements = versions.result.size() / element_size(versions.dtype)};
  const auto encode_exactly = [&] {
    lossless::encode_with_repeats({versions.dtype, versions.dims, versions.result}, options,
                                  in_archive, memory.exact, out);
    report.bytes = out.size() - before;
  };
  // A delta that will be compared with the exact frame comes second, since it may not be needed.
  std::optional<delta::Forecast> forecast;
  for (const delta::Sampling& sampling : {delta::kRoughSampling, delta::kFineSampling}) {
    forecast = delta::forecast_dense(versions, sampling);
    if (!forecast) break;
    const auto bytes = static_cast<std::size_t>(forecast->bytes);
    if (report.bytes == 0 && delta::may_be_less_exactly(versions, bytes)) encode_exactly();
    if (report.bytes > 0 && forecast->is_no_gain_over(report.bytes)) {
      report.changed = delta::count_changes(versions, options.threads);
      return report;
    }
  }
  if (forecast) versions.shared_rules = &forecast->rules;
  memory.body.clear();
  report.changed = delta::write_body(versions, options.threads, frame::BodyEnd::none, 0,
                                     memory.delta, memory.body);
  if (report.bytes == 0 && delta::may_be_less_exactly(versions, memory.body.size()))
    encode_exactly();
  if (report.bytes > 0 && report.bytes <= memory.body.size()) return report;
  // The exact frame, if there is one, stays until the delta is known to be no larger.
  Bytes& framed = report.bytes > 0 ? memory.framed : out;
  memory.framed.clear();
  finish_delta(in_archive, options.checksum, memory.body, framed);
  if (report.bytes > 0) {
    if (report.bytes < framed.size()) return report;
    out.resize(before);
    out.insert(out.end(), framed.begin(), framed.end());
  }
  report.bytes = out.size() - before;
  report.is_delta = true;
  return report;
}

}  // namespace

void check_reference_size(const TensorView& tensor, ByteSpan reference) {
  if (reference.size() == tensor.data.size()) return;
  fail(ErrorKind::invalid_argument, "reference: got {} bytes, but the tensor has {}",
       reference.size(), tensor.data.size());
}

void check_error(double error, DType dtype, bool takes_all) {
  if (!(error >= 0 && std::isfinite(error)))
    fail(ErrorKind::invalid_argument, "error: got {}, expected a finite, non-negative bound",
         error);
  if (error > 0 && !takes_all && !is_float(dtype))
    fail(ErrorKind::invalid_argument,
         "error: got {} for {}, but an error bound requires f32, bf16, f16 or f64", error,
         dtype_name(dtype));
}

DeltaReport encode_delta(const TensorView& tensor, ByteSpan reference, double error,
                         const CompressOptions& options, bool in_archive, DeltaMemory& memory,
                         Bytes& out) {
  if (tensor.data.empty()) {
    const std::size_t before = out.size();
    lossless::encode_with_repeats(tensor, options, in_archive, memory.exact, out);
    return {.bytes = out.size() - before};
  }
  delta::Versions versions{tensor.dtype, tensor.shape, reference, tensor.data};
  if (error > 0 && is_float(tensor.dtype)) {
    memory.settled.resize(tensor.data.size());
    delta::settle(tensor.dtype, reference, tensor.data, error, options.threads, memory.settled);
    versions.result = memory.settled;
    versions.grid = delta::grid_within(tensor.dtype, error);
  }
  return encode(versions, options, in_archive, memory, out);
}

}  // namespace gradwire::api
