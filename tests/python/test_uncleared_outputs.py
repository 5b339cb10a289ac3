"""Outputs are not cleared before decoding, so the decoder must write their zeros too."""

import gradwire
import ml_dtypes
import numpy as np
import pytest

LOSSLESS = [
    *(f"lossless(level={level})" for level in range(4)),
    *(f"lossless(zeros={zeros})" for zeros in ("runs", "bitmap", "in-band")),
]


def tensors_with_zeros(dtype):
    random = np.random.default_rng(0)
    for shape in (0,), (7,), (1500, 191), (64, 65, 3, 3):
        values = random.standard_normal(shape).astype(dtype)
        yield np.zeros_like(values)
        for mask_shape in shape, shape[:1] + (1,) * (len(shape) - 1), shape[1:]:
            yield np.where(random.random(mask_shape) < 0.1, values, np.zeros_like(values))
        values[len(values) // 5 :] = 0
        yield values


@pytest.mark.parametrize("dtype", [np.float32, ml_dtypes.bfloat16])
@pytest.mark.parametrize("method", [*LOSSLESS, "topk", "qsgd"])
def test_no_earlier_content_of_the_memory_shows_in_an_output(method, dtype):
    context = gradwire.Decompressor()
    for tensor in tensors_with_zeros(dtype):
        frame = gradwire.compress(tensor, method=method)
        expected = gradwire.decompress(frame, out=np.zeros_like(tensor)).tobytes()
        assert expected == tensor.tobytes() or method not in LOSSLESS
        assert gradwire.decompress(frame, out=np.ones_like(tensor)).tobytes() == expected
        for decompress in gradwire.decompress, context.decompress:
            np.ones_like(tensor)  # The allocator is likely to hand this memory out next.
            restored = decompress(frame)
            assert (restored.shape, restored.dtype) == (tensor.shape, tensor.dtype)
            assert restored.tobytes() == expected
