// One tensor given its reference: as a delta, or exactly where that takes fewer bytes.
// In: a tensor and its reference.
// Out: a frame, or a body of an archive.
// Assumes: data and shape agree.
#pragma once

#include "delta/body.h"
#include "gradwire/delta.h"
#include "lossless/tensor_encoder.h"

namespace gradwire::api {

/// Memory that keeps its capacity.
struct DeltaMemory {
  delta::EncodeMemory delta;
  lossless::EncoderMemory exact;
  Bytes body, framed;
  Bytes settled;  ///< what is sent of the tensor, where it may be off
};

/// Throws invalid_argument for a reference of another size than the tensor.
void check_reference_size(const TensorView& tensor, ByteSpan reference);
/// And for an error that is none. `takes_all`: of other types than floats, too, which are then sent
/// exactly.
void check_error(double error, DType dtype, bool takes_all);

/// Appends a whole frame, or with in_archive a body without prelude. error: most that an element of
/// a float tensor may be off; 0: nothing is.
DeltaReport encode_delta(const TensorView& tensor, ByteSpan reference, double error,
                         const CompressOptions& options, bool in_archive, DeltaMemory& memory,
                         Bytes& out);

}  // namespace gradwire::api
