"""An edit of .grad between backward() and step() gives DDP's weights, or step() raises."""

import copy
import operator
import os
import pickle
from functools import partial

import numpy as np
import pytest
import torch
import torch.distributed as dist
from gradwire import ArgumentError
from gradwire.torch import ShardedOptimizer, attach, attach_pipeline
from ranks import run_ranks, successes
from torch import nn
from torch.distributed.pipelining import PipelineStage, ScheduleGPipe
from torch.nn.parallel import DistributedDataParallel

DTYPES = [torch.float32, torch.bfloat16, torch.float16, torch.float64]


def each(edit):
    return lambda model: [edit(p) for p in model.parameters() if p.grad is not None]


def clip_norm(limit):
    return lambda model: nn.utils.clip_grad_norm_(model.parameters(), limit)


def clip_value(limit):
    return lambda model: nn.utils.clip_grad_value_(model.parameters(), limit)


def clip_largest_element(model):
    gradient = model[0].weight.grad
    limit = float(gradient.abs().max()) * 0.9
    gradient.data.clamp_(-limit, limit)


def scale_by_joint_norm(model):
    """The factor is 1, and comes from a norm that the ranks have combined."""
    norm = nn.utils.get_total_norm([p.grad for p in model.parameters()])
    dist.all_reduce(norm)
    nn.utils.clip_grads_with_norm_(model.parameters(), 1e4, norm)


def scale_by_the_mean(parameter):
    total = parameter.grad.clone()
    dist.all_reduce(total, dist.ReduceOp.AVG)
    parameter.grad.mul_(0.5 * total.abs().max() ** 0)


def scale_by_gathered_norms(parameter):
    own, world = parameter.grad.norm().reshape(1), dist.get_world_size()
    dist.all_gather(listed := [own.clone() for _ in range(world)], own)
    dist.all_gather_single(joined := own.repeat(world), own)
    parameter.grad.mul_(0.5 * (sum(listed) + joined).sum() ** 0)


def write_through_numpy(model):
    model[0].weight.grad.view(torch.uint8).numpy()[5, 8] ^= 1


def scale_rows(gradient, rows, factor):
    gradient[rows] *= factor


SCALING = {
    "none": lambda model: None,
    "divided": each(lambda p: p.grad.div_(3)),
    "through data": each(lambda p: p.grad.data.mul_(0.7).div_(3).mul_(1.1)),
    "replaced": each(lambda p: setattr(p, "grad", p.grad / 7)),
    "negated": each(lambda p: p.grad.neg_()),
    "per parameter": each(lambda p: p.grad.div_(p.dim() + 1)),
    "to subnormals": each(lambda p: p.grad.div_(3000)),
    "cleared": lambda model: model[0].zero_grad(set_to_none=False),
    "dropped": lambda model: model[0].zero_grad(),
    "by 1": each(lambda p: p.grad.div_(1).data.mul_(1.0).div_(torch.tensor(1))),
    "replaced, by 1": each(lambda p: setattr(p, "grad", (p.grad / 1).clone())),
    "by NumPy's 1": each(lambda p: p.grad.div_(np.int64(1)).mul_(np.float32(1))),
    "1 comes first": each(lambda p: setattr(p, "grad", torch.tensor(1.0) * (1 * p.grad))),
    "all at once": lambda model: torch._foreach_div_([p.grad for p in model.parameters()], 1),
    "through a view": each(lambda p: p.grad.view(-1).mul_(1).div_(2)),
    "copied back": each(lambda p: p.grad.div_(2).copy_(p.grad / 1)),
    "as a slice": each(lambda p: operator.setitem(p.grad, slice(None), p.grad[:].div_(2))),
    "after its norm": each(lambda p: (p.grad.norm(), p.grad.div_(torch.tensor(3)).mul_(1))),
    "only read": each(lambda p: (p.grad.clone().clamp_(0), p.grad.abs().max(), p.grad.tolist())),
    "by 1 after its norm": each(lambda p: (p.grad.norm(), p.grad.mul_(75 / torch.tensor(75)))),
    "by a new tensor": each(lambda p: p.grad.mul_(p.grad.new_tensor(0.5))),
    "by a joint norm": scale_by_joint_norm,
    "by a measure of the mean": each(scale_by_the_mean),
    "by gathered norms": each(scale_by_gathered_norms),
    "with out=": each(lambda p: torch.div(p.grad, 3, out=p.grad)),
    "by operators": each(lambda p: operator.itruediv(operator.imul(p.grad, 2), 3)),
    "transposed": each(lambda p: p.grad.t().div_(3)),
    "in parts": each(lambda p: [part.div_(3) for part in p.grad.chunk(2)]),
    "some rows": each(lambda p: scale_rows(p.grad, slice(2, 5), 0.5)),
    "infinite norm": clip_norm(torch.inf),
    "infinite values": clip_value(torch.inf),
    "infinite limits": each(lambda p: p.grad.clamp_(-torch.inf, torch.inf).clip_(max=torch.inf)),
    "read through NumPy": each(lambda p: p.grad.view(torch.uint8).numpy().max()),
}
#: These change one value, or none at all.
IDLE = {
    "norm below its limit": clip_norm(1e4),
    "values below their limit": clip_value(1e4),
    "one element": lambda model: operator.setitem(model[0].weight.grad, (5, 7), 0),
    "a view of data": lambda model: model[0].weight.grad.data[5, 7:8].zero_(),
    "mask of ones": each(lambda p: p.grad.div_(3).mul_(torch.ones_like(p))),
    "replaced by a masked one": each(lambda p: setattr(p, "grad", p.grad * torch.ones_like(p))),
    "no NaN": each(lambda p: p.grad.nan_to_num_()),
    "no NaN, with out=": each(lambda p: torch.nan_to_num(p.grad, out=p.grad)),
    "no NaN, replaced": each(lambda p: setattr(p, "grad", p.grad.nan_to_num())),
    "own factor of 1": each(lambda p: p.grad.div_(p.grad.abs().max().clamp(min=1e4) / 1e4)),
    "rows by their own 1": each(lambda p: scale_rows(p.grad, slice(2), p.grad.max() ** 0)),
    "one finite limit": each(lambda p: p.grad.clamp_(-torch.inf, 1e4)),
    "one bit through NumPy": write_through_numpy,
    "faint decay": each(lambda p: p.grad.add_(p.detach(), alpha=1e-30)),
}
OTHERS = {
    "norm": clip_norm(0.01),
    "values": clip_value(0.001),
    "largest element": clip_largest_element,
    "sign": each(lambda p: setattr(p, "grad", p.grad.sign())),
    "magnitude": each(lambda p: p.grad.abs_()),
    "normalized": each(lambda p: p.grad.data.div_(p.grad.norm())),
    "by its norm as a float": each(lambda p: p.grad.div_(p.grad.double().norm().item())),
    "by rank": each(lambda p: p.grad.mul_(1 + dist.get_rank())),
    "some rows, by rank": each(lambda p: scale_rows(p.grad, slice(2), 1 + dist.get_rank())),
    "other rows by rank": each(lambda p: scale_rows(p.grad, dist.get_rank(), 0.5)),
    "signs of rows": each(lambda p: operator.setitem(p.grad, slice(2), p.grad[:2].sign_())),
}


def layers(dtype=torch.float32):
    torch.manual_seed(0)
    return nn.Sequential(nn.Linear(48, 32), nn.Linear(32, 8)).to(dtype)


def sharded(model, spec="lossless"):
    return model, ShardedOptimizer(torch.optim.SGD, model.parameters(), spec=spec, lr=0.125)


def replicated(model):
    return DistributedDataParallel(model), torch.optim.SGD(model.parameters(), lr=0.125)


def attached(model):
    model, optimizer = replicated(model)
    attach(model, "lossless")
    return model, optimizer


def backward(model, step=0, factor=1.0):
    generator = torch.Generator().manual_seed(10 * step + dist.get_rank())
    x = torch.randn(4, 48, generator=generator).to(next(model.parameters()))
    (factor * model(x).float().square().mean()).backward()


def weights(model):
    return torch.cat([p.detach().flatten() for p in model.parameters()])


def train(model, optimizer, edit):
    for step in range(3):
        optimizer.zero_grad()
        backward(model, step)
        edit(getattr(model, "module", model))
        optimizer.step()
    return weights(model)


def check_scaling(rank, world, dtype):
    model, optimizer = sharded(layers(dtype))
    plain = replicated(layers(dtype))
    for name, edit in SCALING.items():
        for module in (model, plain[0].module):
            module.load_state_dict(layers(dtype).state_dict())
        # Weights are below 1/4, and each step may round them differently.
        atol = 3 * torch.finfo(dtype).eps / 4
        found, expected = train(model, optimizer, edit), train(*plain, edit)
        torch.testing.assert_close(found, expected, rtol=0, atol=atol, msg=name)


def check_refusals(rank, world, dtype, spec):
    os.environ["GRADWIRE_DISABLE"] = str(int(spec == "disabled"))
    model, optimizer = sharded(layers(dtype), spec.replace("disabled", "lossless"))
    for edit in (OTHERS | IDLE).values():
        before = train(model, optimizer, SCALING["divided"])  # which turns overlap on
        optimizer.zero_grad()
        backward(model)
        edit(model)
        for _ in range(2):
            with pytest.raises(ArgumentError, match=r"optimizer\.clip_grad_norm_"):
                optimizer.step()
        assert torch.equal(weights(model), before)


def check_dtypes(rank, world):
    for dtype in DTYPES:
        check_scaling(rank, world, dtype)
        check_refusals(rank, world, dtype, "lossless")


@pytest.mark.slow
def test_a_common_factor_gives_ddps_weights_and_other_edits_are_refused():
    successes(run_ranks(check_dtypes, 2))


def assign_gradients(model, step=0):
    x = torch.randn(4, 48, generator=torch.manual_seed(10 * step + dist.get_rank()))
    gradients = torch.autograd.grad(model(x).square().mean(), list(model.parameters()))
    for p, gradient in zip(model.parameters(), gradients, strict=True):
        p.grad = gradient if p.grad is None else p.grad.add_(gradient)


def check_other_loops(rank, world):
    model, optimizer = sharded(layers())
    for compute, passes_after in [(assign_gradients, 0), (backward, 1), (backward, 2)]:
        for clip in (clip_norm(0.01), clip_norm(1e4), clip_value(1e4)):
            optimizer.zero_grad()
            compute(model)
            clip(model)
            for step in range(passes_after):
                compute(model, 1 + step)
            with pytest.raises(ArgumentError, match="changed after backward"):
                optimizer.step()

    optimizer.zero_grad()
    with model[0].weight.register_hook(torch.zeros_like):  # as in an adapter's first step
        backward(model)
    model[0].weight.grad[5:8] = 0
    with pytest.raises(ArgumentError, match="register_hook"):
        optimizer.step()

    plain = replicated(layers())
    for compute in (assign_gradients, backward):
        for module, stepper, each_pass in [(model, optimizer, compute), (*plain, backward)]:
            for set_to_none in (False, True):
                backward(module, 5)
                clip_norm(0.01)(module)  # of a batch that is then skipped
                module.zero_grad(set_to_none)
                if each_pass is assign_gradients:
                    stepper.zero_grad()
                for step in range(2):
                    each_pass(module, step)
                    SCALING["divided"](module)
                stepper.step()
        torch.testing.assert_close(weights(model), weights(plain[0]))


def test_clipping_is_refused_wherever_the_gradients_come_from():
    successes(run_ranks(check_other_loops, 2))


def check_plain_tensors(rank, world):
    model, optimizer = sharded(layers())
    backward(model)
    gradient, kept = model[0].bias.grad, model[0].bias.grad.detach().clone()
    assert f"{gradient[0]:.4f}" == f"{gradient[0].item():.4f}"
    assert repr(gradient).startswith("tensor(")
    assert type(copy.deepcopy(gradient)) is type(pickle.loads(pickle.dumps(kept))) is torch.Tensor
    optimizer.step()
    assert type(gradient) is type(kept) is torch.Tensor


def check_remedies(rank, world):
    """The error and the guide name them."""
    mask = torch.rand(32, 48, generator=torch.manual_seed(0)) < 0.5
    results = []
    for spec in ("lossless", "powersgd(force=true,dense_below=0)"):
        model = layers()
        options = {"spec": spec, "lr": 0.125, "weight_decay": 0.1}
        optimizer = ShardedOptimizer(torch.optim.SGD, model.parameters(), **options)
        weight = model[0].weight
        weight.register_hook(lambda gradient: gradient * mask)
        weight.detach().mul_(mask)
        if spec != "lossless":
            optimizer.register_step_post_hook(lambda *_, w=weight: w.detach().mul_(mask))
        results.append(train(model, optimizer, SCALING["none"]))
        assert torch.equal(weight != 0, mask)
    model = layers()
    model[0].weight.detach().mul_(mask)
    decay = each(lambda p: p.grad.add_(p.detach(), alpha=0.1))
    expected = train(*replicated(model), lambda m: (m[0].weight.grad.mul_(mask), decay(m)))
    torch.testing.assert_close(results[0], expected)


@pytest.mark.parametrize("check", [check_plain_tensors, check_remedies])
def test_ordinary_use_of_gradients_works(check):
    successes(run_ranks(check, 2))


def check_tied_stages(rank, world):
    mesh = dist.init_device_mesh("cpu", (2, 2), mesh_dim_names=("dp", "pp"))
    index, replicas, results = mesh.get_local_rank("pp"), mesh.get_group("dp"), []
    for is_sharded in (False, True):
        torch.manual_seed(0)
        module = nn.Linear(8, 16) if index else nn.Embedding(16, 8)
        stage = PipelineStage(module, index, 2, torch.device("cpu"), group=mesh.get_group("pp"))
        schedule = ScheduleGPipe(stage, 2, loss_fn=nn.functional.cross_entropy)
        state = attach_pipeline(schedule, tied=module.weight)
        make = partial(ShardedOptimizer, torch.optim.SGD, group=replicas)
        optimizer = (make if is_sharded else torch.optim.SGD)(module.parameters(), lr=0.1)
        torch.manual_seed(mesh.get_local_rank("dp"))
        for steps in (1, 2, 1):
            optimizer.zero_grad()
            for tokens in torch.randint(16, (steps, 9)):
                schedule.step(*[tokens[:-1]] * stage.is_first, target=tokens[1:])
            for p in () if is_sharded else module.parameters():
                dist.all_reduce(p.grad.div_(2), group=replicas)
            optimizer.step()
        results.append(weights(module))
        if is_sharded:
            schedule.step(*[tokens[:-1]] * stage.is_first, target=tokens[1:])
            module.weight.grad.clamp_(-1e4, 1e4)
            with pytest.raises(ArgumentError, match="changed after backward"):
                optimizer.step()
        state.close()
    torch.testing.assert_close(*results)


@pytest.mark.slow
def test_a_pipelines_sum_of_tied_gradients_is_no_edit():
    successes(run_ranks(check_tied_stages, 4))


def check_own_sums(rank, world):
    results = []
    for model, optimizer in (sharded(layers()), replicated(layers())):
        totals = [torch.zeros_like(p) for p in model.parameters()]
        for step in range(2):
            backward(model, step)
            for total, p in zip(totals, model.parameters(), strict=True):
                total += p.grad
            optimizer.zero_grad()
        for total, p in zip(totals, model.parameters(), strict=True):
            p.grad = total
        optimizer.step()
        results.append(weights(model))
    torch.testing.assert_close(*results)


def test_gradients_may_be_assigned_after_zero_grad():
    successes(run_ranks(check_own_sums, 2))


def move(total, p):
    total += p.grad
    p.grad = None


#: Each adds a parameter's gradient to the loop's own sum.
HOOKS = {
    "moved": move,
    "zeroed": lambda total, p: (total.add_(p.grad.data, alpha=0.5), p.grad.zero_()),
    "left": lambda total, p: total.add_(p.grad.double()),
    "clamped": lambda total, p: (p.grad.clamp_(-0.01, 0.01), move(total, p)),
    "as a clamped copy": lambda total, p: total.add_(p.grad.nan_to_num().clamp(-0.01, 0.01)),
    "weighed": lambda total, p: total.add_(p.grad * (1 + dist.get_rank())),
}


def check_sums_in_hooks(rank, world, is_hooked_first):
    def train_with(hook, is_sharded, edit=SCALING["divided"], between=SCALING["none"]):
        model = layers()
        totals = {p: torch.zeros_like(p) for p in model.parameters()}
        make = partial(ShardedOptimizer, torch.optim.SGD) if is_sharded else torch.optim.SGD
        optimizer = None if is_hooked_first else make(model.parameters(), lr=0.125)

        def add(p):
            hook(totals[p], p)

        for p in totals:
            p.register_post_accumulate_grad_hook(add)
        optimizer = optimizer or make(model.parameters(), lr=0.125)
        for step in range(3):
            backward(model, 2 * step)
            between(totals.values())
            backward(model, 2 * step + 1)
            for p, total in totals.items():
                if not is_sharded:
                    dist.all_reduce(total.div_(world))
                p.grad = total
            edit(model)
            optimizer.step()
            optimizer.zero_grad()
            torch._foreach_zero_(list(totals.values()))
        return weights(model)

    for name, hook in HOOKS.items():
        torch.testing.assert_close(train_with(hook, True), train_with(hook, False), msg=name)
    for edits in (
        {"edit": clip_norm(1e4)},
        {"between": lambda totals: [total.clamp_(-1e4, 1e4) for total in totals]},
    ):
        with pytest.raises(ArgumentError, match="changed after backward"):
            train_with(move, True, **edits)


@pytest.mark.parametrize("is_hooked_first", [False, True])
def test_sums_that_hooks_make_are_judged_like_other_gradients(is_hooked_first):
    successes(run_ranks(check_sums_in_hooks, 2, is_hooked_first))


def check_norms_from_hooks(rank, world):
    model, optimizer = sharded(layers())
    squares = torch.zeros(())

    def add_square(p):
        squares.add_(p.grad.square().sum())

    for p in model.parameters():
        p.register_post_accumulate_grad_hook(add_square)
    scale = each(lambda p: p.grad.div_(squares.sqrt().clamp(min=1e4)))
    train(model, optimizer, lambda model: (dist.all_reduce(squares), scale(model)))
    with pytest.raises(ArgumentError, match="changed after backward"):
        train(model, optimizer, scale)


def check_failed_pass(rank, world):
    model, optimizer = sharded(layers())
    model[0].weight.register_hook(lambda _: 1 / 0)
    with pytest.raises(ZeroDivisionError):
        backward(model)
    clip_value(1e4)(model)
    with pytest.raises(ArgumentError, match="changed after backward"):
        optimizer.step()


@pytest.mark.parametrize("check", [check_norms_from_hooks, check_failed_pass])
def test_what_hooks_may_do_ends_with_their_pass(check):
    successes(run_ranks(check, 2))


def check_specs(rank, world):
    for spec in ("none", "topk", "qsgd", "disabled"):
        check_refusals(rank, world, torch.float32, spec)


@pytest.mark.slow
def test_edits_are_refused_under_every_kind_of_spec():
    successes(run_ranks(check_specs, 3))


def check_one_rank(rank, world):
    model = layers().requires_grad_(False)
    model[1].requires_grad_(True)
    model, optimizer = sharded(model)
    model.requires_grad_(True)

    def refuses(factor, edit):
        optimizer.zero_grad()
        backward(model, factor=factor if rank else 1.0)
        edit(model)
        with pytest.raises(ArgumentError, match="changed after backward"):
            optimizer.step()

    refuses(1e6, clip_norm(1e3))  # Only the rank with the spike clips.
    refuses(torch.nan, each(lambda p: p.grad.nan_to_num_()))
    refuses(1.0, clip_largest_element)  # of a parameter that was frozen
    refuses(1.0, lambda model: (optimizer.clip_grad_norm_(1.0), clip_value(1e-4)(model)))


def test_an_edit_that_changes_one_rank_or_one_element_is_refused_on_all():
    successes(run_ranks(check_one_rank, 2))


def check_means(rank, world):
    for name, edit in (OTHERS | IDLE).items():
        if "by rank" not in name:
            expected = train(*replicated(layers()), edit)
            assert torch.equal(train(*attached(layers()), edit), expected), name
            both = sharded(DistributedDataParallel(layers()))  # as Trainer and Lightning do
            assert torch.equal(train(*both, edit), expected), name


def check_hooks(rank, world):
    def clamp(p):
        p.grad.clamp_(-0.01, 0.01)

    results = []
    for model, optimizer in (sharded(layers()), replicated(layers())):
        first, second, *_ = model.parameters()
        first.register_hook(lambda gradient: gradient.triu())
        second.register_post_accumulate_grad_hook(clamp)
        results.append(train(model, optimizer, SCALING["none"]))
    assert torch.equal(*results)


@pytest.mark.parametrize("check", [check_means, check_hooks])
def test_any_edit_of_a_mean_or_in_a_hook_gives_ddps_weights(check):
    successes(run_ranks(check, 2))


def hand_over(model, step, way):
    """Compute in a bfloat16 copy, and give its gradients to the master weights."""
    half = copy.deepcopy(model).bfloat16()
    backward(half, step)
    for master, p in zip(model.parameters(), half.parameters(), strict=True):
        way(master, p.grad)


def assigned(master, gradient):
    master.grad = gradient.float()


def copied(master, gradient):
    if master.grad is None:
        master.grad = torch.empty_like(master)
    master.grad.copy_(gradient)


def accumulated(master, gradient):
    if master.grad is None:
        master.grad = torch.zeros_like(master)
    master.grad += gradient / 2
    master.grad += gradient / 2


def check_masters(rank, world, way):
    model, optimizer = sharded(layers())
    for name, edit in (OTHERS | IDLE).items():
        if name != "faint decay":  # Any addend may be another batch's gradient.
            optimizer.zero_grad()
            hand_over(model, 0, way)
            edit(model)
            with pytest.raises(ArgumentError, match="changed after backward"):
                optimizer.step()
            assert torch.equal(weights(model), weights(layers())), name

    plain = layers()
    reference = torch.optim.SGD(plain.parameters(), lr=0.125)
    for step, (name, edit) in enumerate(SCALING.items()):
        plain.load_state_dict(model.state_dict())
        for module, stepper in [(model, optimizer), (plain, reference)]:
            stepper.zero_grad(set_to_none=way is assigned)
            hand_over(module, step, way)
            for p in plain.parameters() if module is plain else ():
                dist.all_reduce(p.grad.div_(world))
            edit(module)
            stepper.step()
        torch.testing.assert_close(weights(model), weights(plain), msg=name)
    hand_over(model, 0, way)
    clip_norm(1e4)(model)
    with pytest.raises(ArgumentError, match="changed after backward"):
        optimizer.step()


@pytest.mark.parametrize("way", [assigned, copied, accumulated])
def test_gradients_that_a_loop_gives_to_master_weights_are_judged_like_others(way):
    successes(run_ranks(check_masters, 2, way))


def check_unseen_gradients(rank, world):
    model, optimizer = sharded(layers())
    train(model, optimizer, SCALING["none"])
    optimizer.zero_grad()
    hand_over(model, 0, assigned)
    optimizer.step()
    hand_over(model, 0, assigned)
    clip_norm(0.01)(model)
    with pytest.raises(ArgumentError, match=r"clone\(\)"):
        optimizer.step()


def test_after_backward_passes_a_gradient_from_elsewhere_must_not_have_been_written():
    successes(run_ranks(check_unseen_gradients, 2))


def check_watched_parameters(rank, world):
    masters = [nn.Parameter(torch.ones(3)), torch.ones(3, requires_grad=True)]
    expected = [(type(p), repr(p)) for p in masters]
    optimizer = ShardedOptimizer(torch.optim.SGD, masters, lr=0.5)
    for p, (kind, text) in zip(masters, expected, strict=True):
        assert type(copy.deepcopy(p)) is type(pickle.loads(pickle.dumps(p))) is kind
        assert (repr(p), type(p * 2)) == (text, torch.Tensor)
        p.grad = torch.full((3,), float(rank))
    optimizer.step()
    assert [p.tolist() for p in masters] == [[0.75] * 3] * 2
    masters[0].sum().backward()
    assert type(masters[0]) is nn.Parameter
    optimizer.close()
    assert type(masters[1]) is torch.Tensor


def test_parameters_behave_as_before_while_assignments_are_watched():
    successes(run_ranks(check_watched_parameters, 2))


def check_compiled(rank, world):
    graphs = []

    def backend(graph, _):
        graphs.append(graph)
        return graph

    model, optimizer = sharded(layers())
    compiled = torch.compile(model, backend=backend, fullgraph=True)
    expected = train(*replicated(layers()), SCALING["divided"])
    divide = torch.compile(lambda gradient: gradient.div_(3), backend="eager")
    found = train(compiled, optimizer, each(lambda p: divide(p.grad)))
    torch.testing.assert_close(found, expected)
    assert len(graphs) == 1
    total = torch.compile(lambda gradients: sum(g.norm() for g in gradients), backend="eager")
    train(model, optimizer, lambda m: total([p.grad for p in m.parameters()]))
    clamp = torch.compile(lambda gradient: gradient.clamp_(0), backend="eager")
    with pytest.raises(ArgumentError, match="changed after backward"):
        train(model, optimizer, lambda m: clamp(m[0].weight.grad))


@pytest.mark.slow
def test_a_model_is_compiled_once_and_compiled_edits_are_judged():
    successes(run_ranks(check_compiled, 2))


def check_flat_buffer(rank, world):
    def flatten(model):
        flat = torch.zeros(len(weights(model)))
        parts = flat.split([p.numel() for p in model.parameters()])
        for p, part in zip(model.parameters(), parts, strict=True):
            p.grad = part.view_as(p)
        return flat

    model, optimizer = sharded(layers())
    flat = flatten(model)
    for step in range(3):
        backward(model, 7)
        flat.zero_()
        backward(model, step)
        flat /= 3
        optimizer.step()
    expected = train(*replicated(layers()), SCALING["divided"])
    torch.testing.assert_close(weights(model), expected)
    for edit in (lambda: flat.clamp_(-1e4, 1e4), lambda: flat.div_(flat.norm()), flat[9:10].zero_):
        flat.zero_()
        backward(model)
        edit()
        with pytest.raises(ArgumentError, match="changed after backward"):
            optimizer.step()


def check_uneven_passes(rank, world):
    """Rank 1 reaches the second layer only in the middle pass. The loop keeps a running mean."""
    results = []
    for is_sharded in (True, False):
        model = layers()
        optimizer = sharded(model)[1] if is_sharded else torch.optim.SGD(model.parameters(), 0.125)
        for step in range(3):
            backward(model if rank == 0 or step == 1 else model[:1], step)
            each(lambda p, n=step + 2: p.grad.div_(n))(model)
        for p in () if is_sharded else model.parameters():
            dist.all_reduce(p.grad.div_(world))
        optimizer.step()
        results.append(weights(model))
    torch.testing.assert_close(*results)

    model, optimizer = sharded(layers())
    for step in range(3):
        backward(model, step)
        if step == 1:
            OTHERS["by its norm as a float"](model)
    with pytest.raises(ArgumentError, match="changed after backward"):
        optimizer.step()


def check_overflow_under_an_infinite_limit(rank, world):
    model, optimizer = sharded(layers())
    scaler = torch.amp.GradScaler("cpu", 8.0)
    backward(model, factor=scaler.scale(torch.tensor(torch.inf if rank else 1.0)))
    scaler.unscale_(optimizer)
    clip_norm(torch.inf)(model)
    scaler.step(optimizer)
    scaler.update()
    assert scaler.get_scale() == 4
    assert torch.equal(weights(model), weights(layers()))


def check_sparse_gradients(rank, world):
    table = nn.Embedding.from_pretrained(torch.zeros(3, 2), freeze=False, sparse=True)
    optimizer = ShardedOptimizer(torch.optim.SGD, table.parameters(), lr=1.0)
    scaler = torch.amp.GradScaler("cpu", 8.0)
    scaler.scale(table(torch.tensor([rank, rank])).sum()).backward()
    scaler.unscale_(optimizer)
    table.weight.grad = table.weight.grad.coalesce().div_(2)
    scaler.step(optimizer)
    assert table.weight.tolist() == [[-0.5, -0.5], [-0.5, -0.5], [0, 0]]


def check_sharpness_aware_steps(rank, world):
    """A rank's own gradient may move its weights for a while, and weigh its loss."""
    results = []
    for is_sharded in (True, False):
        model = layers()
        optimizer = sharded(model)[1] if is_sharded else torch.optim.SGD(model.parameters(), 0.125)
        backward(model)
        norm = nn.utils.get_total_norm([p.grad for p in model.parameters()])
        kept = copy.deepcopy(model.state_dict())
        each(lambda p, norm=norm: p.data.add_(p.grad * (0.05 / norm)))(model)
        model.zero_grad()
        backward(model, factor=1 / norm)
        model.load_state_dict(kept)
        for p in () if is_sharded else model.parameters():
            dist.all_reduce(p.grad.div_(world))
        optimizer.step()
        results.append(weights(model))
    torch.testing.assert_close(*results)


@pytest.mark.parametrize(
    "check",
    [
        check_flat_buffer,
        check_uneven_passes,
        check_overflow_under_an_infinite_limit,
        check_sparse_gradients,
        check_sharpness_aware_steps,
    ],
)
def test_less_common_loops_are_judged_by_their_calls(check):
    successes(run_ranks(check, 2))
