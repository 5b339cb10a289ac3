"""Permuted block-diagonal masks, against a dense layer that is multiplied by its mask."""

import re
from pathlib import Path

import gradwire.torch
import pytest
import torch
from gradwire.torch import BlockLinear, BlockMask, export_blocks, mask_blocks
from ranks import run_ranks, successes
from torch import nn
from torch.testing import assert_close


@pytest.mark.parametrize(
    ("rows", "columns", "blocks"), [(12, 8, 4), (11, 23, 4), (7, 9, 3), (3, 2, 1)]
)
def test_training_and_export_equal_a_masked_dense_layer(rows, columns, blocks):
    torch.manual_seed(0)
    layer = nn.Linear(columns, rows, bias=False)
    dense = (layer.weight.detach() * blocks**0.5).requires_grad_()
    mask_blocks(layer, blocks)
    orders = layer.parametrizations.weight[0]
    sides = (torch.ones(n).tensor_split(blocks) for n in (rows, columns))
    diagonal = torch.block_diag(*map(torch.outer, *sides))
    mask = torch.eye(rows)[orders.rows].T @ diagonal @ torch.eye(columns)[orders.columns]
    assert sum(p.numel() for p in layer.parameters()) == mask.sum()
    for x in torch.randn(3, 5, columns):
        loss = layer(x).square().mean() + (x @ (dense * mask).T).square().mean()
        parameters = [dense, *layer.parameters()]
        for p, gradient in zip(parameters, torch.autograd.grad(loss, parameters), strict=True):
            p.data -= 0.1 * gradient
    assert_close(layer.weight, dense * mask)
    exported = export_blocks(layer)
    assert torch.equal(exported.weight, layer.weight)
    for batch in [(), (0,), (2, 3)]:
        x = torch.randn(*batch, columns)
        assert_close(exported(x), layer(x))


def test_a_transformer_is_restored_with_its_masks_and_exported():
    first, second = (nn.TransformerEncoderLayer(16, 2, 30).eval() for _ in range(2))
    assert mask_blocks(first, 4) == ["self_attn.out_proj", "linear1", "linear2"]
    mask_blocks(second, 4, seed=1)
    assert not torch.equal(first.linear1.weight == 0, second.linear1.weight == 0)
    second.load_state_dict(first.state_dict())
    exported, x = export_blocks(second), torch.randn(3, 2, 16)
    assert isinstance(exported.linear1, BlockLinear)
    assert torch.equal(second(x), first(x))
    assert_close(exported(x), first(x))


def test_unsuitable_layers_stay_dense_and_bad_calls_are_refused():
    model = nn.Sequential(*(nn.Linear(8, n) for n in (8, 8, 8, 8, 2)))
    model[1].weight = model[0].weight
    for call, message in [
        (lambda: mask_blocks(model, 0), "positive"),
        (lambda: mask_blocks(model, 8), "no layer to mask"),
        (lambda: mask_blocks(model, 2, exclude="head"), "matches none"),
        (lambda: export_blocks(model), "no masked"),
        (lambda: BlockMask(4, 3, 4), "1 to 3"),
        (lambda: BlockMask(4, 3, 2).right_inverse(model[0].weight), "shape"),
    ]:
        with pytest.raises(gradwire.ArgumentError, match=message):
            call()
    assert mask_blocks(model, 2, exclude="2") == ["3"]
    assert mask_blocks(model, 4) == ["2"]
    with pytest.raises(RuntimeError, match="size mismatch"):
        model[2].load_state_dict(model[3].state_dict())
    model[3].parametrizations.weight[0].rows.zero_()
    with pytest.raises(gradwire.ArgumentError, match="not a permutation"):
        export_blocks(model[3])
    with pytest.raises(gradwire.ArgumentError, match="8 input features"):
        export_blocks(model[2])(torch.ones(9))


def trains_in_ddp(rank, world):
    layer = nn.Linear(104, 50, bias=False)
    mask_blocks(layer, 10, seed=rank)
    model = nn.parallel.DistributedDataParallel(layer)
    state = gradwire.torch.attach(model, "lossless", exchange="gather_merge")
    model(torch.randn(3, 104) + rank).square().sum().backward()
    torch.optim.SGD(model.parameters(), lr=0.1).step()
    return state.stats().to_owners.original_bytes, export_blocks(model).weight.tolist()


def test_masked_entries_are_not_exchanged_and_ranks_share_one_mask():
    first, second = successes(run_ranks(trains_in_ddp, 2))
    assert first == second
    assert first[0] == 4 * 104 * 50 // 10


def test_the_guide_runs():
    page = (Path(__file__).parents[3] / "docs/reference/methods.md").read_text()
    exec(re.search(r"```python\n(.*?)```", page, re.DOTALL)[1], names := {})
    x = torch.randn(2, 784)
    assert_close(names["deployed"](x), names["model"](x))
