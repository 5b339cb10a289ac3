"""Dtypes, shapes and specs are understood as people usually write them."""

import gradwire
import numpy as np
import pytest
from cli_testing import run

X = np.random.default_rng(0).normal(size=(40, 50)).astype("f4")


@pytest.mark.parametrize(
    ("flags", "canonical", "spellings"),
    [
        ("--dtype", "f16", ["fp16", "FP16", "half", "torch.float16", "np.float16"]),
        ("--dtype", "f32", ["fp32", "torch.float32", "torch.float", "Float32"]),
        ("--dtype", "i64", ["torch.long", "numpy.int64"]),
        ("--dtype f32 --shape", "40,50", ["40x50", "40 X 50", "(40, 50)", "torch.Size([40, 50])"]),
        ("--dtype f32 --shape", "2000", ["(2000,)", "[2000]"]),
        ("--dtype f32 --method", "lossless(coder=ans)", ["lossless(coder=ANS)"]),
        ("--dtype f32 --method", "lossless(checksum=false)", ["Lossless(Checksum=False)"]),
    ],
)
def test_spellings_of_a_flag_give_the_same_file(flags, canonical, spellings):
    def compress(value):
        return run("compress", "-", *flags.split(), value, stdin=X.tobytes()).stdout

    assert set(map(compress, spellings)) == {compress(canonical)}


@pytest.mark.parametrize(
    ("usual", "canonical"),
    [
        ("TopK(keep=0.7%)", "topk(keep=0.007)"),
        ("topk(Keep=10 %, dense_vectors=False)", "topk(keep=0.1,dense_vectors=false)"),
        ("cast(values='bfloat16')", "cast(values=bf16)"),
        ("cast(values=torch.float16)", "cast(values=f16)"),
        ("None", "none"),
    ],
)
def test_spellings_of_a_spec_give_the_same_frame(usual, canonical):
    assert gradwire.compress(X, method=usual) == gradwire.compress(X, method=canonical)


def test_float_is_ambiguous():
    assert b"'float' is unknown" in run("compress", "-", "--dtype", "float", code=1).stderr
