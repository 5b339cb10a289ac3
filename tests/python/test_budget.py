"""A method per tensor under a size or error limit, against exhaustive search."""

import re
import resource
import subprocess
from functools import reduce

import gradwire
import numpy as np
import pytest
from cli_testing import TOOL, run
from gradwire import _core

RANDOM = np.random.default_rng(0)
WEIGHTS = {
    name: (scale * RANDOM.standard_t(5, shape)).astype(dtype)
    for name, scale, shape, dtype in [
        ("a", 1, (40, 50), "f4"),
        ("b", 0.1, (60, 70), "f4"),
        ("c", 3, (9, 8, 7), "f2"),
    ]
}


def squares(x):
    return float(np.sum(np.square(x, dtype=np.float64)))


def error_of(restored):
    """The contribution of these tensors to the squared relative error."""
    lost = sum(squares(x.astype("f8") - WEIGHTS[name]) for name, x in restored.items())
    return lost / sum(map(squares, WEIGHTS.values()))


def measure(tensors, **options):
    frame = gradwire.compress_batch(tensors, exact={"*": False}, **options)
    bodies = sum(info.compressed_bytes for info in gradwire.info_batch(frame).values())
    return bodies, error_of(gradwire.decompress_batch(frame)), len(frame)


def test_plans_equal_exhaustive_search():
    methods = ["lossless", *_core.BudgetPlanner.candidates()]
    table = np.array(
        [[measure({name: x}, method=m) for m in methods] for name, x in WEIGHTS.items()]
    )
    sizes, errors = (reduce(np.add.outer, table[:, :, k]) for k in (0, 1))
    shares = [squares(x) / sum(map(squares, WEIGHTS.values())) for x in WEIGHTS.values()]
    worst = reduce(np.maximum.outer, table[:, :, 1] / np.c_[shares])  # squared, of one tensor
    for budget in (600, 3000, 9000):
        bodies, error, size = measure(WEIGHTS, budget=budget, threads=2)
        assert size <= budget
        # The lengths of three bodies and of the frame may each take one more byte in another plan.
        fits, may_fit = (sizes <= bodies + budget - size + slack for slack in (-5, 5))
        is_even = worst <= 4 * errors[may_fit].min()
        assert error <= errors[fits & is_even].min(initial=1) * (1 + 1e-9)
    for limit in (1e-5, 0.01, 0.5):
        bodies, error, _ = measure(WEIGHTS, max_error=limit)
        assert error <= limit**2
        assert bodies == sizes[(errors <= limit**2) & (worst <= 4 * limit**2)].min()


@pytest.mark.parametrize("limit", [{"max_error": 0.01}, {"budget": 30_000}])
def test_a_tensor_of_small_values_is_not_sacrificed(limit):
    random = np.random.default_rng(1)
    state = {"w": random.normal(0, 1, (200, 100)), "lora_B": random.normal(0, 1e-4, (100, 100))}
    state = {name: x.astype("f4") for name, x in state.items()}
    found = gradwire.decompress_batch(gradwire.compress_batch(state, **limit))
    whole, small = (squares(found[n] - x) / squares(x) for n, x in state.items())
    # The bound doubles while the budget cannot be met.
    assert 0 < small**0.5 <= (0.02 if "max_error" in limit else 4 * whole**0.5)


SPARED = [
    "mlp.weight_scale_inv",
    "q.scales",
    "w.absmax",
    "state.0.sum",
    "optimizer_states.0.m",
    "w/exp_avg_sq",
]


def quantized_checkpoint():
    random = np.random.default_rng(2)
    names = [*SPARED, "logit_scale.weight", "upscale", "state.weight"]
    state = {name: random.standard_normal((100, 100), "f4") for name in names}
    return state | {"small": random.standard_normal((8, 8), "f4")}


def unchanged(found, state):
    return [name for name, x in state.items() if np.array_equal(found[name], x)]


@pytest.mark.parametrize("limit", [{"max_error": 0.1}, {"budget": 220_000}])
def test_scales_optimizer_state_and_small_tensors_stay_exact(limit):
    state = quantized_checkpoint()
    found = gradwire.decompress_batch(gradwire.compress_batch(state, **limit))
    assert unchanged(found, state) == [*SPARED, "small"]


@pytest.mark.slow
@pytest.mark.parametrize("flags", ["--max-error 0.1", "--budget 60%", "--method topk"])
def test_the_command_spares_them_unless_it_is_told_otherwise(tmp_path, flags):
    state, packed = quantized_checkpoint(), tmp_path / "m.gw"
    for name in ("m.npz", "optimizer.npz"):
        np.savez(tmp_path / name, **state)
    command = ["compress", tmp_path / "m.npz", "-fo", packed, *flags.split()]
    assert b"kept 7 tensors exact" in run(*command).stdout
    assert unchanged(gradwire.load(packed), state) == [*SPARED, "small"]
    run(*command, "--all-tensors")
    assert set(unchanged(gradwire.load(packed), state)) <= {"small"}
    if "budget" not in flags:
        run("compress", tmp_path / "optimizer.npz", "-fo", packed, *flags.split())
        assert unchanged(gradwire.load(packed), state) == list(state)


@pytest.mark.slow
def test_the_memory_of_the_command_does_not_grow_with_the_number_of_tensors(tmp_path):
    arrays = np.random.default_rng(0).standard_normal((2000, 16, 16), "f4")
    np.savez(tmp_path / "m.npz", *arrays)

    def limit():  # the solver once kept 64 KiB and more per tensor
        resource.setrlimit(resource.RLIMIT_DATA, (100 << 20, 100 << 20))

    command = [TOOL, "compress", tmp_path / "m.npz", "--max-error", "0.02", "--all-tensors"]
    subprocess.run(command, check=True, preexec_fn=limit)
    found = np.stack(list(gradwire.load(tmp_path / "m.npz.gw").values()))
    assert 0.019 < (squares(found - arrays) / squares(arrays)) ** 0.5 <= 0.02


def test_lossless_is_chosen_where_it_fits_or_is_required():
    exact = gradwire.compress_batch(WEIGHTS)
    assert gradwire.compress_batch(WEIGHTS, budget=len(exact)) == exact
    assert gradwire.compress_batch(WEIGHTS, max_error=0) == exact
    assert gradwire.compress_batch({}, budget=1e3) == gradwire.compress_batch({})


def test_sensitive_tensors_stay_exact_and_ties_count_once(tmp_path):
    a = WEIGHTS["a"]
    kept = {"bias": 1e6 * a[0], "ids": np.eye(4, dtype=int), "nan": np.where(a > 2, np.nan, a)}
    kept |= {"empty": a[:0], "mask": np.full((64, 64), -1e9, "f4")}
    state = {"kept": kept, **WEIGHTS, "tied": a, "step": 3}
    gradwire.save(state, tmp_path / "m.gw", max_error=0.1, exact={"c": False})
    found = gradwire.load(tmp_path / "m.gw")
    np.testing.assert_equal([found.pop(k) for k in ("kept", "tied", "step")], [kept, found["a"], 3])
    assert error_of(found) == measure(WEIGHTS, max_error=0.1)[1]


def test_an_impossible_budget_names_a_dtype_that_stays_exact():
    with pytest.raises(gradwire.ArgumentError, match="f64 values stay exact"):
        gradwire.compress_batch({"w": np.random.default_rng(0).random((64, 64))}, budget=8000)


def test_an_impossible_budget_names_the_smallest_possible_one(tmp_path):
    with pytest.raises(gradwire.ArgumentError, match="too small") as refusal:
        gradwire.save(WEIGHTS, tmp_path / "m.gw", budget=10)
    assert not list(tmp_path.iterdir())
    least = int(re.search(r"at least (\d+)", str(refusal.value))[1])
    assert len(gradwire.compress_batch(WEIGHTS, budget=least)) == least


@pytest.mark.parametrize(
    "options",
    [
        {"budget": -1},
        {"budget": "small"},
        {"max_error": np.nan},
        {"max_error": 5},
        {"budget": 9000, "max_error": 0.1},
        {"budget": 9000, "method": "topk"},
        {"budget": 9000, "reference": WEIGHTS},
    ],
)
def test_bad_limits_are_refused(options):
    with pytest.raises(gradwire.ArgumentError, match=next(iter(options))):
        gradwire.compress_batch(WEIGHTS, **options)


def test_the_command_shares_one_limit_among_all_files(tmp_path):
    model, packed = tmp_path / "model", tmp_path / "packed"
    model.mkdir()
    (model / "config.json").write_text("{}")
    for name, x in WEIGHTS.items():
        np.save(model / name, x)
    for flags in [
        "--budget 10",
        "--budget x",
        "--max-error 2",
        "--budget 4K --max-error 0.1",
        "--budget 4K --method topk",
    ]:
        run("compress", model, "-o", packed, "--rm", *flags.split(), code=1)
        assert (len(list(model.iterdir())), list(tmp_path.rglob("*.gw"))) == (4, [])

    def error():
        return error_of({n: gradwire.load(packed / f"{n}.npy.gw")["data"] for n in WEIGHTS})

    told = run("compress", model, "-o", packed, "--budget", "4K", "--all-tensors").stdout.decode()
    assert 3800 < sum(path.stat().st_size for path in packed.iterdir()) <= 4096
    assert f"relative L2 error {error() ** 0.5:.4g}" in told
    run("compress", model, "-o", packed, "-f", "--max-error", "0.05", "--all-tensors")
    assert error() == measure(WEIGHTS, max_error=0.05)[1]
    piped = run(
        "compress", "-", "-o", "-", "--budget", "1K", stdin=(model / "a.npy").read_bytes()
    ).stdout
    assert len(piped) <= 1024
    assert gradwire.decompress_batch(piped)["data"].shape == (40, 50)
