"""Every .safetensors file that gradwire writes opens in the safetensors library."""

from pathlib import Path

import gradwire
import numpy as np
import pytest
import torch
from cli_testing import model, run
from safetensors import safe_open

ONE = np.ones(2, "f4")
#: Each \x01 takes six bytes in JSON, so that the header exceeds the format's 100 MB.
MANY_NAMES = [chr(1) * 9000 + str(i) for i in range(1900)]


@pytest.fixture(autouse=True)
def in_scratch_folder(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)


@pytest.mark.parametrize(
    "kind", ["reserved name", pytest.param("large header", marks=pytest.mark.slow)]
)
def test_what_the_format_cannot_hold_is_refused_and_kept(kind: str) -> None:
    names, code = (["__metadata__", "b"], 4) if kind == "reserved name" else (MANY_NAMES, 5)
    state = dict.fromkeys(names, ONE)
    gradwire.save(state, "a.gw")
    gradwire.WeightPublisher("store").publish(0, state)
    Path("old.safetensors").write_bytes(model({"b": ONE}))
    before = set(Path().iterdir())
    for command in (
        "decompress --rm a.gw",
        "apply old.safetensors a.gw -o new.safetensors",
        "apply -f --in-place old.safetensors a.gw",
        "checkout store -o new.safetensors",
    ):
        run(*command.split(), code=code, warns=".safetensors file cannot hold")
    with pytest.raises(gradwire.GradwireError, match="cannot hold"):
        gradwire.WeightSubscriber("store").update_checkpoint("new.safetensors")
    assert set(Path().iterdir()) == before
    run("verify", "a.gw")
    assert list(gradwire.load("a.gw")) == names


@pytest.mark.slow
def test_a_sparse_patch_with_too_large_a_header_is_refused() -> None:
    frame = gradwire.compress_batch(dict.fromkeys(MANY_NAMES[:600], ONE))
    with pytest.raises(gradwire.LimitError, match="cannot hold"):
        gradwire.to_sparse_patch(frame, {}, path="patch.safetensors")
    assert not list(Path().iterdir())


def test_an_extracted_tensor_does_not_get_the_reserved_name() -> None:
    gradwire.save({"__metadata__": ONE}, "a.gw")
    extract = ("decompress", "a.gw", "--tensor", "__metadata__", "-o")
    run(*extract, "x.safetensors", code=4, warns="reserves")
    run(*extract, "x.npy")
    assert np.array_equal(np.load("x.npy"), ONE)


def test_concatenated_models_do_not_become_one_file() -> None:
    Path("both.safetensors.gw").write_bytes(gradwire.compress_batch({"a": ONE}) * 2)
    run("decompress", "--rm", "both.safetensors.gw", code=1, warns="holds several files")
    assert [path.name for path in Path().iterdir()] == ["both.safetensors.gw"]


@pytest.mark.parametrize("shape", [(), (0,), (3, 0), (2, 3)])
def test_every_dtype_opens(shape: tuple[int, ...]) -> None:
    state = {}
    for dtype in {x for x in vars(torch).values() if isinstance(x, torch.dtype)}:
        try:
            tensor = torch.zeros(64, dtype=torch.uint8).view(dtype)[: int(np.prod(shape))]
            gradwire.compress(tensor)
        except (gradwire.ArgumentError, RuntimeError):
            continue
        state[str(dtype)] = tensor.clone().reshape(shape)
    assert {"torch.bfloat16", "torch.complex64", "torch.float8_e4m3fnuz"} <= set(state)
    gradwire.save(state, "a.gw")
    run("decompress", "a.gw")
    with safe_open("a.safetensors", "pt") as file:
        assert set(file.keys()) == set(state)
