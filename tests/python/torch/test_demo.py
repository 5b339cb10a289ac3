"""The demo and the examples that continue it."""

import pytest
from cli_testing import SAMPLES
from ranks import run_ranks, successes

from examples import compress_files, demo, lossy_methods, weight_sync


def runs(plain_loss=0.5, loss=0.5, weights="abc", hhuff_weights="abc"):
    return {
        demo.PLAIN: demo.Run([2.5, plain_loss], "abc", 4000, 50.0),
        demo.LOSSLESS: demo.Run([2.5, loss], weights, 1500, 20.0),
        "hhuff": demo.Run([2.5, plain_loss], hhuff_weights, 1600, 25.0),
    }


def test_the_table_compares_each_spec_with_plain_ddp(capsys):
    assert demo.report([runs(), runs()]) == 0
    text = " ".join(capsys.readouterr().out.split())
    assert "plain DDP 4,000 100.0% 50 1.00x 0.500000 lossless 1,500 37.5% 20 2.50x 0.500000" in text
    assert "hhuff 1,600 40.0% 25 2.00x 0.500000" in text
    assert "bit-identical" in text


@pytest.mark.parametrize(("good", "bad"), [(0.5, 0.5000000001), (0.0, -0.0), (float("nan"), 0.5)])
def test_a_different_loss_on_one_rank_fails_the_demo(good, bad, capsys):
    assert demo.report([runs(), runs(good, bad)]) == 1
    output = capsys.readouterr()
    assert "rank 1: losses differ" in output.err
    assert "bit-identical" not in output.out
    assert demo.report([runs(), runs(good, good)]) == 0


@pytest.mark.parametrize(("spec", "field"), [("lossless", "weights"), ("hhuff", "hhuff_weights")])
def test_different_weights_fail_the_demo(spec, field, capsys):
    assert demo.report([runs(**{field: "abd"})]) == 1
    assert f"{spec}, rank 0: weights differ" in capsys.readouterr().err


def train(rank, world):
    return {spec: demo.train(spec, rank, 2) for spec in (demo.PLAIN, *demo.EXACT)}


@pytest.mark.slow
def test_the_demo_trains_bit_identically_with_fewer_bytes():
    ranks = successes(run_ranks(train, 2))
    assert demo.report(ranks) == 0
    for spec in demo.EXACT:
        assert ranks[0][spec].step_bytes < ranks[0][demo.PLAIN].step_bytes


def try_methods(rank, world):
    return [lossy_methods.train(spec, 1)[1] for spec in lossy_methods.SPECS]


@pytest.mark.slow
def test_every_lossy_method_of_the_example_sends_less_than_lossless():
    for lossless, *lossy in successes(run_ranks(try_methods, 2)):
        assert 0 < min(lossy) <= max(lossy) < lossless


def test_the_weight_sync_example_follows_deltas(tmp_path, capsys):
    weight_sync.main(str(tmp_path), versions=2)
    _, first, second, verdict = capsys.readouterr().out.splitlines()
    assert (first.split()[1], second.split()[1]) == ("anchor", "delta")
    assert "bit-identical" in verdict


def test_the_file_example_shrinks_gradients_at_every_level(capsys):
    compress_files.main(SAMPLES[:1])
    assert all(0 < float(size) < 1 for size in capsys.readouterr().out.split()[-4:])
