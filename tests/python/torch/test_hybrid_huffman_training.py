"""The specs `dhuff` and `hhuff` in DDP on real ranks."""

import pytest

torch = pytest.importorskip("torch", reason="gradwire.torch needs PyTorch")

from gradwire import _core  # noqa: E402
from gradwire.torch import Rule, attach  # noqa: E402
from gradwire.torch._config.options import Arguments, check_arguments  # noqa: E402
from gradwire.torch._config.spec import parse_spec  # noqa: E402
from lossy_training import bits, train, wrapped  # noqa: E402
from ranks import run_ranks, successes  # noqa: E402

pytestmark = pytest.mark.timeout(300)


def trained(rank, spec, rules=None):
    model = wrapped()
    state = attach(model, spec, rules)
    train(model, rank, range(3), plain=True)
    return bits(model), state


def results_do_not_change(rank, world):
    plain, _ = trained(rank, "none")
    for spec in ("hhuff", "dhuff(zeros=runs)"):
        weights, state = trained(rank, spec)
        assert weights == plain
        assert state.stats().size_fraction < 0.9
    assert trained(rank, "bf16+hhuff")[0] == trained(rank, "bf16")[0]
    assert trained(rank, "lossless", [Rule("0.*", spec="dhuff")])[0] == plain

    sparse, exact = Rule("3.weight", spec="topk"), Rule("0.*", spec="hhuff(zeros=bitmap)")
    mixed, state = trained(rank, "dhuff", [sparse, exact])
    usual, usual_state = trained(rank, "lossless", [sparse, Rule("0.*", spec="lossless")])
    assert mixed == usual
    groups, usual_groups = state.stats().groups, usual_state.stats().groups
    assert groups["0.*"].payload_bytes != usual_groups["0.*"].payload_bytes
    assert groups["dhuff"].payload_bytes != usual_groups["lossless"].payload_bytes


@pytest.mark.slow
def test_training_gives_the_same_weights():
    successes(run_ranks(results_do_not_change, 2))


@pytest.mark.parametrize("name", ["dhuff", "hhuff"])
@pytest.mark.parametrize("level_of_link", [0, 2])
def test_the_exchange_gets_the_codec_on_any_link(name, level_of_link):
    options = parse_spec(f"bf16+{name}").compress_options(level_of_link)
    values = torch.linspace(1, 9, 999).numpy()
    frame = _core.compress(values.view("u1"), "f32", values.shape, options)
    assert _core.tensor_info(frame)["tables"].startswith(name)
    # Otherwise the NCCL plugin, which has its own coder, would take over.
    assert check_arguments(Arguments(name)).states_lossless_exchange
