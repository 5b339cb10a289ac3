"""Each checkpoint that only the exhaustive tier resumes equals one that the slow tier resumes."""

import pytest
import torch
from compatibility.releases import RELEASES, REPEATED, unpack
from gradwire.torch._session.slots import entry_in

#: These match what the tests under `checkpoints_since` read, including the expected results.
PATTERNS = ["*-[0-9].pt", "*-dcp", "*-accelerate/*", "hook-lightning", "hook-lightning/*.pt"]
MEASURED_TIMES = ["encode_ms", "wait_ms", "decode_ms"]


def comparable(value, key=None):
    """Return a form of the value that keeps its types, order and bits, but no measured times."""
    if isinstance(value, dict):
        return type(value), [(name, comparable(inner, name)) for name, inner in value.items()]
    if isinstance(value, list | tuple):
        return type(value), [comparable(inner) for inner in value]
    if isinstance(value, torch.Tensor):
        data = value.detach().flatten().view(torch.uint8).numpy().tobytes()
        is_slot = data.endswith(b"GWSLOT01")  # A slot also holds its rank's statistics.
        return value.dtype, value.shape, comparable(entry_in(value)) if is_slot else data
    return type(value), None if key in MEASURED_TIMES else repr(value)


def read(path):
    from torch.distributed.checkpoint.format_utils import dcp_to_torch_save

    if path.is_dir():
        joined = path.with_suffix(".joined")
        dcp_to_torch_save(path, joined)
        path = joined
    return comparable(torch.load(path, weights_only=True))


def checkpoints_of(release, folder):
    folder.mkdir()
    unpack(release, folder)
    paths = [path for pattern in PATTERNS for path in folder.glob(pattern)]
    # Lightning's runs under DDP differ between releases, so the slow tier resumes them all.
    return {p.relative_to(folder): read(p) for p in paths if not p.match("lightning-ddp-*")}


@pytest.mark.slow
def test_the_next_release_repeats_the_checkpoints_that_the_slow_tier_leaves_out(tmp_path):
    successors = {release: RELEASES[RELEASES.index(release) + 1] for release in REPEATED}
    found = {
        name: checkpoints_of(name, tmp_path / name) for name in {*REPEATED, *successors.values()}
    }
    for release, successor in successors.items():
        earlier, later = found[release], found[successor]
        assert earlier
        assert [path for path in earlier if earlier[path] != later.get(path)] == [], release
