#pragma once

/// Calls `EACH(name, class)` for every kernel. The host launches them by these names.
#define GRADWIRE_EACH_KERNEL(EACH)              \
  EACH(encode_bf16, EncodeKernel<Bf16Type>)     \
  EACH(encode_f16, EncodeKernel<F16Type>)       \
  EACH(encode_f32, EncodeKernel<F32Type>)       \
  EACH(decode_bf16, DecodeKernel<Bf16Type>)     \
  EACH(decode_f16, DecodeKernel<F16Type>)       \
  EACH(decode_f32, DecodeKernel<F32Type>)       \
  EACH(add_bf16, AddKernel<Bf16Type>)           \
  EACH(add_f16, AddKernel<F16Type>)             \
  EACH(add_f32, AddKernel<F32Type>)             \
  EACH(blend, sparse::BlendKernel)              \
  EACH(measure, sparse::MeasureKernel)          \
  EACH(update, sparse::UpdateKernel)            \
  EACH(refine_middle, sparse::RefineKernel<10>) \
  EACH(refine_last, sparse::RefineKernel<0>)    \
  EACH(count, sparse::CountKernel)              \
  EACH(find_scales, sparse::TakeKernel<false>)  \
  EACH(pack, sparse::TakeKernel<true>)          \
  EACH(expand, sparse::ExpandKernel)            \
  EACH(mean, sparse::MeanKernel)
