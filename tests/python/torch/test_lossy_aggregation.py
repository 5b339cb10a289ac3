"""Aggregation schemes on real ranks, whose phases must match."""

import pytest
from gradwire.torch import attach
from gradwire.torch._session.padded import read_footer
from lossy_training import bits, train, wrapped
from ranks import run_ranks, successes


def check_same_weights(rank, world):
    for spec in ("topk(warmup=4,way={})", "dgc(keep=0.05,way={},defaults=plain)"):
        found = []
        for way in ("gather", "two_shot", "smaller"):
            state = attach(model := wrapped(), spec.format(way))
            train(model, rank, range(6), plain=False)
            found.append(bits(model))
            if way != "smaller":
                assert (state.stats().from_owners.sent_bytes > 0) == (way == "two_shot")
        assert found == found[:1] * 3
    return found[0]


def check_checkpoint_on_one_rank(rank, world):
    """Each of these would make rank 1 run other phases than its peers."""
    released = attach(wrapped(), "qsgd").state_dict()
    length, _, _ = read_footer(released["lossy"])
    # Release 0.1.0 wrote no checksum, and no zero for the empty training state.
    released["lossy"] = released["lossy"][: length - 9]
    released["lossy"][4] = 2  # the version that stands for the defaults of 0.1.0
    later = attach(model := wrapped(), "lgc(learn=1)")
    train(model, rank, range(2), plain=False)
    for spec, saved, words in [
        ("qsgd", released, "rank 1 has defaults of 0.1.0 .from the same checkpoint"),
        ("lgc(learn=1)", later.state_dict(), "same checkpoint.*at step 0 and another at step 2"),
    ]:
        state = attach(model := wrapped(), spec)
        if rank == 1:
            state.load_state_dict(saved)
        with pytest.raises(RuntimeError, match=words):
            train(model, rank, range(1), plain=False)


@pytest.mark.slow
@pytest.mark.parametrize("check", [check_same_weights, check_checkpoint_on_one_rank])
def test_on_three_ranks(check):
    results = successes(run_ranks(check, 3))
    assert results == results[:1] * 3
