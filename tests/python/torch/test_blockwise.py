"""The quantized reductions of "blockwise", on their own."""

import pytest

torch = pytest.importorskip("torch", reason="gradwire.torch needs PyTorch")

from gradwire import ArgumentError  # noqa: E402
from gradwire.torch._blockwise import Blockwise  # noqa: E402
from gradwire.torch._comm.nodes import Nodes  # noqa: E402
from ranks import run_ranks, successes  # noqa: E402
from torch import distributed as dist  # noqa: E402

# One node, one rank on each, even nodes, and uneven ones whose ranks are interleaved.
LAYOUTS = [[0, 0, 0, 0], [0, 1, 2, 3], [0, 0, 1, 1], [0, 1, 0, 0], [0, 1, 2, 0]]
HADAMARD = torch.tensor([[(-1.0) ** (i & j).bit_count() for i in range(32)] for j in range(32)])


def inputs(world, size):
    """By rank, with heavy tails."""
    return torch.randn(world, size, generator=torch.Generator().manual_seed(size)) ** 3


def reduced(blockwise, operation, values, step=0, **options):
    """The whole result, also of a reduce-scatter."""
    options = {"seed": (step,), "average": False} | options
    if operation == "all_reduce":
        blockwise.all_reduce(result := values.clone(), **options)
        return result
    shards = list(torch.empty_like(values).view(dist.get_world_size(), -1))
    blockwise.reduce_scatter(own := shards[0].clone(), values, **options)
    dist.all_gather(shards, own)
    return torch.cat(shards)


def variance(values, bits):
    """The expected squared error of quantizing once, per value.

    Rounding to a step s has the variance s^2 f (1 - f) at the fraction f: s^2 / 6 on average over
    f, and at most s^2 / 4. A restored value is a signed sum of 32 uncorrelated errors.
    """
    transformed = (values.view(-1, 32) @ HADAMARD / 32).view(-1, 128)
    return 32 * (transformed.abs().amax(1) / (2 ** (bits - 1) - 1)).square().mean() / 6


def expected_variance(values, nodes, bits, operation):
    """The errors of all roundings are uncorrelated, so their variances add up."""
    rounded = [(own, 8) for own in values] if nodes.count < len(values) else []
    if nodes.count > 1:
        rounded += [(values[members].sum(0), bits) for members in nodes.members]
    if operation == "all_reduce":
        rounded += [(values.sum(0), bits if nodes.count > 1 else 8)]
    return sum(variance(*pair) for pair in rounded)


def check_errors(rank, world):
    values, repeats = inputs(world, 4096), 16
    for layout in LAYOUTS:
        for bits, operation in [(4, "reduce_scatter"), (8, "reduce_scatter"), (4, "all_reduce")]:
            nodes = Nodes(layout, rank)
            blockwise = Blockwise(bits, rank, nodes, dist.all_to_all_single)
            count = repeats if layout == [0, 0, 1, 1] else 1
            results = [reduced(blockwise, operation, values[rank], step) for step in range(count)]
            errors = torch.stack(results) - values.sum(0)
            # A bias would not shrink in the mean. 4,096 errors estimate a variance to about 5 %,
            # and 1.25 is also well below the bound of 6 / 4.
            ratio = errors.mean(0).square().mean() * count
            ratio /= expected_variance(values, nodes, bits, operation)
            assert 0.75 < ratio < 1.25, (layout, bits, operation, ratio)


def check_identical_results(rank, world):
    sizes, names = [1, 700, 0, 128, 333], list("abcde")
    parts = dict(zip(names, inputs(world, sum(sizes))[rank].split(sizes), strict=True))
    found = []
    for layout in LAYOUTS:
        blockwise = Blockwise(4, rank, Nodes(layout, rank), dist.all_to_all_single)

        def bucket(names, blockwise=blockwise):
            sizes = [len(parts[name]) for name in names]
            values = torch.cat([parts[name] for name in names])
            result = reduced(blockwise, "all_reduce", values, sizes=sizes, names=list(names))
            return {n: part.tolist() for n, part in zip(names, result.split(sizes), strict=True)}

        found.append(bucket("abcde"))
        assert bucket("ed") | bucket("cba") == found[-1], layout
    return found


def check_shapes(rank, world):
    blockwise = Blockwise(8, rank, Nodes(LAYOUTS[3], rank), dist.all_to_all_single)
    for operation in ("reduce_scatter", "all_reduce"):
        for size, dtype in [(1, torch.float32), (129, torch.bfloat16), (300, torch.float16)]:
            values = inputs(world, world * size).to(dtype)
            mean, result = (
                values.float().mean(0),
                reduced(blockwise, operation, values[rank], average=True),
            )
            # Three roundings add about 1 % of the inputs' norm, which is twice the mean's.
            assert (result - mean).norm() < 0.02 * values[0].float().norm() + 0.02 * mean.norm()
            assert result.dtype == dtype
    empty = torch.empty(0)
    assert blockwise.reduce_scatter(empty, empty, seed=(0,), average=True) == (0, 0)
    assert blockwise.all_reduce(empty, seed=(0,), average=True) == (0, 0)

    values = torch.cat([torch.ones(world, 5), torch.zeros(world, 7)], 1).flatten()
    result = reduced(blockwise, "reduce_scatter", values, sizes=[5, 7]).view(world, -1)
    assert not result[:, 5:].any()

    for call, message in [
        (lambda: Blockwise(5, rank, Nodes(LAYOUTS[0], rank), dist.all_to_all_single), "4 or 8"),
        (lambda: reduced(blockwise, "all_reduce", torch.ones(3).long()), "float tensor"),
        (lambda: reduced(blockwise, "all_reduce", torch.ones(3), sizes=[2]), "add up to 2"),
        (lambda: blockwise.reduce_scatter(values, values, seed=(), average=True), "4 shards"),
    ]:
        with pytest.raises(ArgumentError, match=message):
            call()


def check_special_values(rank, world):
    for layout in LAYOUTS:
        blockwise = Blockwise(4, rank, Nodes(layout, rank), dist.all_to_all_single)
        for operation in ("reduce_scatter", "all_reduce"):
            for special in ("nan", "-inf"):
                values = torch.ones(1024)
                values[900] = float(special) if rank == 1 else 1
                assert reduced(blockwise, operation, values).isnan().all()
    for size in (1e37, 1e-30):
        result = reduced(blockwise, "all_reduce", torch.full((512,), size), average=True)
        torch.testing.assert_close(result / size, torch.ones(512))


def check_bytes(rank, world):
    nodes, shard = Nodes([0, 0, 1, 1], rank), torch.empty(10_000)
    blockwise, moved = Blockwise(4, rank, nodes, lambda *move: counted(*move)), []

    def counted(output, source, receives, sends):
        moved.extend((peer, part.nbytes) for peer, part in enumerate(source.split(sends)))
        dist.all_to_all_single(output, source, receives, sends)

    source = torch.ones(world * len(shard))
    for phases, call in [
        (1, lambda: blockwise.reduce_scatter(shard, source, seed=(0,), average=True)),
        (2, lambda: blockwise.all_reduce(source, seed=(0,), average=True)),
    ]:
        moved.clear()
        sent = call()
        assert sent.total_bytes == sum(size for peer, size in moved if peer != rank)
        assert sent.between_nodes_bytes == sum(n for peer, n in moved if peer not in nodes.local)
        # In float32, this route takes one shard per rank and phase to the other node.
        assert 4 / 32 < sent.between_nodes_bytes / (phases * shard.nbytes) <= 0.14


@pytest.mark.slow
def test_the_error_is_unbiased_and_has_the_derived_variance():
    successes(run_ranks(check_errors, 4))


def test_an_all_reduce_has_the_same_bits_on_all_ranks_and_in_any_buckets():
    first, *others = successes(run_ranks(check_identical_results, 4))
    assert others == [first] * 3


def test_any_size_works_and_tensors_do_not_disturb_each_other():
    successes(run_ranks(check_shapes, 4))


@pytest.mark.slow
def test_a_non_finite_value_reaches_all_ranks_and_extreme_ones_survive():
    successes(run_ranks(check_special_values, 4))


def test_four_bits_send_a_seventh_of_float32_between_nodes():
    successes(run_ranks(check_bytes, 4))
