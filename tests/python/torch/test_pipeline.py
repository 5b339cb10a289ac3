"""Optimus-CC on real pipelines, against a statement of it in one process."""

import io
import os
import re
import unittest
from functools import partial
from pathlib import Path

import gradwire
import numpy as np
import pytest
import torch
import torch.distributed as dist
from gradwire import ArgumentError, TransportError, _core
from gradwire.torch import attach_pipeline, register_backend, stats
from ranks import run_ranks, successes
from torch import nn
from torch.nn.functional import cross_entropy

GUIDE = Path(__file__).parents[3] / "docs/guide/backend.md"
WIDTH, WORDS, RANK, BATCHES, ROWS = 16, 20, 2, 4, 12
SPEC = "optimus(matrix_rank=2,replica_rank=2)"
LINKS_ONLY = "optimus(matrix_rank=2,stages=0)"
ALL = range(BATCHES)


def new_encoder(spec=SPEC):
    return _core.OptimusEncoder(_core.Optimus.parse(spec), ROWS, WIDTH)


class ReferenceLink:
    """Shares only the random first Q, the end of a fresh state, with the library."""

    def __init__(self, feedback=True):
        first = np.frombuffer(new_encoder().save().tobytes()[-4 * RANK * WIDTH :], np.float32)
        self.q = torch.tensor(first).double().view(RANK, WIDTH).T
        self.residual, self.feedback = 0, feedback

    def __call__(self, gradient):
        m = gradient.double().view(ROWS, WIDTH) + self.residual
        p = torch.linalg.qr(m @ self.q).Q
        self.q = m.T @ p
        self.residual = (m - p @ self.q.T) * self.feedback
        return (p @ self.q.T).view_as(gradient).to(gradient.dtype)


def assert_near(found, expected, tolerance=1e-4):
    """Float32 rounding, amplified by up to a dozen dependent power iterations."""
    assert (found - expected).norm() <= tolerance * expected.norm()


def test_the_encoder_is_independent_of_loss_scales_and_overflows():
    settings, encoder, reference = _core.Optimus.parse(SPEC), new_encoder(), ReferenceLink()
    factors, found = np.empty(RANK * (ROWS + WIDTH), np.float32), torch.empty(ROWS, WIDTH)
    torch.manual_seed(0)
    for scale in (1, 1024, 3, 0.5):
        gradient = torch.randn(ROWS, WIDTH)
        encoder.encode((gradient / 0).numpy(), factors, scale)
        assert np.isnan(factors).all()
        encoder.encode((gradient * scale).numpy(), factors, scale)
        settings.decode(factors, found.numpy())
        assert_near(found / scale, reference(gradient))
    with pytest.raises(ArgumentError, match="expected 192"):
        encoder.encode(found[1:].numpy(), factors)
    with pytest.raises(ArgumentError, match="not the factors"):
        settings.decode(factors[1:], found.numpy())
    with pytest.raises(ArgumentError, match="matrix_rank"):
        new_encoder("optimus(matrix_rank=1)").load(encoder.save())
    with pytest.raises(gradwire.CorruptError):
        encoder.load(encoder.save()[:-1])


def test_the_spec_selects_early_stages_and_is_for_pipelines_only():
    specs = [_core.Optimus.parse("optimus(start=5)").replica_spec(k, 4) for k in range(4)]
    assert specs == ["powersgd(matrix_rank=128,min_compression=2,start=5,delay=warn)"] * 3 + [
        "lossless"
    ]
    with pytest.raises(ArgumentError, match="expected a schedule"):
        attach_pipeline(nn.Linear(1, 1))
    with pytest.raises(ArgumentError, match="attach_pipeline"):
        _core.LossyState("optimus", 0, 2)


def model(stages, seed=0):
    torch.manual_seed(seed)
    parts = [nn.Sequential(nn.Linear(WIDTH, WIDTH), nn.Tanh()) for _ in range(stages)]
    parts[0].insert(0, nn.Embedding(WORDS, WIDTH))
    parts[-1].append(nn.Linear(WIDTH, WORDS))
    return parts


def batch(step, replica, length=ROWS // 2):
    generator = torch.Generator().manual_seed(10 * step + replica)
    return torch.randint(WORDS, (2, 2 * BATCHES, length), generator=generator)


def loss(logits, targets):
    return cross_entropy(logits.flatten(0, 1), targets.flatten())


def new_groups(replicas=2, backend="gradwire"):
    register_backend(min_bytes=128)
    ranks = torch.arange(4).view(replicas, -1)
    pipeline, _ = dist.new_subgroups_by_enumeration(ranks.tolist(), backend=backend)
    return pipeline, dist.new_subgroups_by_enumeration(ranks.T.tolist())[0]


class Run:
    def __init__(self, groups, kind="1F1B", dtype=torch.float32, wrap=lambda module: module):
        from torch.distributed import pipelining

        self.pipeline, self.replicas = groups
        rank, self.dtype = self.pipeline.rank(), dtype
        several = {"Interleaved1F1B": [rank, rank + 2], "ZBVZeroBubble": [rank, 3 - rank]}
        self.own = several.get(kind, [rank])
        count = len(self.own) * self.pipeline.size()
        self.parts = [part.to(dtype) for part in model(count, self.replicas.rank())]
        copies = {0: self.parts[0][0].weight, count - 1: self.parts[-1][-1].weight}
        self.tied = [copies[k] for k in self.own if k in copies]
        self.module = nn.ModuleList(self.parts[k] for k in self.own)
        stages = [
            pipelining.PipelineStage(wrap(self.parts[k]), k, count, "cpu", group=self.pipeline)
            for k in self.own
        ]
        schedule = getattr(pipelining, f"Schedule{kind}")
        self.schedule = schedule(stages if kind in several else stages[0], BATCHES, loss_fn=loss)

    def attach(self, spec=SPEC, **options):
        options = {"replicate_group": self.replicas, "tied": self.tied, **options}
        self.state = attach_pipeline(self.schedule, spec, **options)
        return self

    def step(self, step, call="step", accumulate=False, **shape):
        if not accumulate:
            self.module.zero_grad()
        inputs, targets = batch(step, self.replicas.rank(), **shape)
        getattr(self.schedule, call)(*[inputs] * (0 in self.own), target=targets)
        return [None if p.grad is None else p.grad.clone() for p in self.module.parameters()]

    def expected(self, compressed, feedback=True, steps=2):
        """Yield each step's gradients; compressed: micro-batches by sending stage."""
        parts, replicas = model(len(self.parts)), range(self.replicas.size())
        parts[-1][-1].weight = parts[0][0].weight
        links = [[ReferenceLink(feedback) for _ in parts] for _ in replicas]
        for step in range(steps):
            nn.ModuleList(parts).zero_grad()
            for replica in replicas:
                for number, (x, targets) in enumerate(batch(step, replica).chunk(BATCHES, 1)):
                    hidden = x
                    for k, part in enumerate(parts):
                        if number in compressed.get(k, ()):
                            hidden.register_hook(links[replica][k])
                        hidden = part(hidden)
                    (loss(hidden, targets) / BATCHES / len(replicas)).backward()
            yield [p.grad for k in self.own for p in parts[k].parameters()]

    def check(self, compressed, feedback=True, tolerance=1e-4):
        """The second step accumulates; PyTorch divides what it finds by the micro-batches again."""
        first, second = self.expected(compressed, feedback)
        total = [a / BATCHES + b for a, b in zip(first, second, strict=True)]
        found = self.step(0) + self.step(1, accumulate=True)
        for pair in zip(found, first + total, strict=True):
            assert_near(*pair, tolerance)
        for k in set(self.own) & set(compressed):
            small = len(compressed[k])
            values = small * RANK * (ROWS + WIDTH) + (BATCHES - small) * ROWS * WIDTH
            sent = self.state.stats()[f"backward {k}"].sent_bytes
            assert sent == 2 * values * self.dtype.itemsize
        self.state.close()


def check_schedules(groups):
    run = Run(groups).attach(LINKS_ONLY)
    assert not any(run.step(0, "eval"))
    run.check({1: [3]})
    assert stats(run.pipeline).original_bytes > 0
    assert run.pipeline.bypassed == 0
    Run(groups, "GPipe").attach(LINKS_ONLY).check({1: ALL})
    Run(groups, "Interleaved1F1B").attach(LINKS_ONLY).check({1: [2, 3], 2: [2, 3], 3: [3]})
    spec = "optimus(matrix_rank=2,stages=0,epilogue=false,feedback=false)"
    Run(groups, "ZBVZeroBubble").attach(spec).check({1: ALL, 3: ALL}, feedback=False)
    wrap = partial(nn.parallel.DistributedDataParallel, process_group=groups[1])
    Run(groups, wrap=wrap).attach(replicate_group=None).check({1: [3]})
    deep = Run(new_groups(1, "gloo")).attach()
    deep.check({1: [1, 2, 3], 2: [2, 3], 3: [3]})
    # About a dozen roundings to 8 bits.
    Run(groups, dtype=torch.bfloat16).attach(LINKS_ONLY).check({1: [3]}, tolerance=0.05)
    with pytest.MonkeyPatch.context() as patch:
        patch.setenv("GRADWIRE_DISABLE", "1")
        Run(groups).attach().check({1: []})


def check_selective_compression_and_resuming(groups, folder):
    import torch.distributed.checkpoint as dcp

    run, residual = Run(groups).attach(), 0
    for step, expected in enumerate(run.expected({1: [3]})):
        found = run.step(step)
        if 0 in run.own:  # PowerSGD projects mean + residual onto two directions
            matrix, whole = found.pop(1), expected.pop(1) + residual
            basis = torch.linalg.svd(matrix).U[:, :RANK]
            assert_near(matrix, basis @ basis.T @ whole)
            residual = whole - matrix
        for pair in zip(found, expected, strict=True):
            assert_near(*pair)
    torch.save(run.state.state_dict(), file := io.BytesIO())
    saved = torch.load(io.BytesIO(file.getvalue()), weights_only=True)
    dcp.save({"optimus": run.state}, checkpoint_id=folder)
    expected = run.step(2)
    for load in (
        lambda state: state.load_state_dict(saved),
        lambda state: dcp.load({"optimus": state}, checkpoint_id=folder),
    ):
        resumed = Run(groups).attach()
        load(resumed.state)
        assert all(map(torch.equal, resumed.step(2), expected))
        assert {link.steps for link in resumed.state.stats().values()} == {3}
    resumed.step(3, "eval")  # after which PyTorch sizes its buffers again
    assert all(g.isfinite().all() for g in resumed.step(3, length=9))
    with pytest.raises(ArgumentError, match="each rank loads what it saved"):
        run.state.load_state_dict({"rank9": ()})
    with pytest.raises(ArgumentError, match="saved with spec"):
        Run(groups).attach("optimus", tied=None).state.load_state_dict(saved)
    check_first_ranks_state(groups, saved)
    return saved


def check_first_ranks_state(groups, saved):
    dist.broadcast_object_list(first := [saved], 0)
    run, case = Run(groups).attach(), unittest.TestCase()
    with (case.assertLogs if dist.get_rank() else case.assertNoLogs)("gradwire", "WARNING"):
        run.state.load_state_dict(first[0])
    dist.all_gather_object(replicas := [None] * 2, run.step(2), run.replicas)
    assert all(map(torch.equal, *replicas))
    assert run.state._steps == 3


def check_unused_parameters_and_overflow(groups, rank):
    run = Run(groups)
    part = run.module[0]
    part.never, part.rarely = nn.Parameter(torch.ones(9, 9)), nn.Parameter(torch.ones(()))
    if run.replicas.rank() == 0:
        part.register_forward_hook(lambda _, __, output: output + 0 * part.rarely)
    run.attach(tied=None).state.set_loss_scale(1.0)
    handle = part.register_forward_hook(lambda _, __, output: output / (rank != 1))
    assert run.step(0)[-1].isnan().all()
    handle.remove()
    never, rarely, *rest = run.step(1)
    assert (never, rarely) == (None, 0)
    assert all(gradient.isfinite().all() for gradient in rest)


def check_arguments(groups, rank):
    run = Run(groups)
    for message, options in {
        r"rank 3 has optimus\(epi": {"spec": f"optimus(epilogue={int(rank != 3)})"},
        "rank 2: .*matrix_rank": {"spec": f"optimus(matrix_rank={int(rank != 2)})"},
        "cannot be used with pipeline": {"spec": "topk"},
        "tied must be a parameter": {"tied": torch.ones(1) if rank == 1 else None},
        "two or more copies": {"tied": run.tied * (rank % 2)},
        "ranks differ": {"tied": run.tied * (rank != 3)},
        "same stage in different": {"replicate_group": run.pipeline},
    }.items():
        with pytest.raises(ArgumentError, match=message):
            run.attach(**options)
    with pytest.raises(ArgumentError, match="attached already"):
        run.attach(replicate_group=None, tied=None).attach()


def check_failures(groups, rank, saved):
    run = Run(groups).attach()
    run.step(0)
    with pytest.raises(TransportError if rank else ArgumentError, match=r"shape \(2, 7, 16\)"):
        run.step(1, length=7 if rank < 2 else 6)
    with pytest.raises(TransportError, match="failed earlier"):
        run.step(1)
    run = Run(new_groups(backend="gloo")).attach()
    if rank % 2:
        run.state.load_state_dict(saved)
    with pytest.raises(gradwire.GradwireError, match="load the same checkpoint"):
        run.step(2)


def check_guide(rank, folder):
    dist.barrier()
    dist.destroy_process_group()
    snippet = re.search(r"## Pipelines.*?```python\n(.*?)```", GUIDE.read_text(), re.DOTALL)[1]
    place = f'"gradwire", "file://{folder}/store", rank={rank}, world_size=4'
    exec(snippet.replace('"gradwire"', place), names := {})
    if rank % 2:
        assert names["state"].stats()["backward 1"].size_fraction == (3 + 1 / 4) / 4
    return names["module"].weight.detach().numpy().tobytes()


def check_loops(rank, world):
    groups = new_groups()
    check_schedules(groups)
    check_unused_parameters_and_overflow(groups, rank)


@pytest.mark.slow
def test_every_schedule_matches_the_reference():
    successes(run_ranks(check_loops, 4))


def check_all(rank, world, folder):
    groups = new_groups()
    check_arguments(groups, rank)
    saved = check_selective_compression_and_resuming(groups, folder)
    check_failures(groups, rank, saved)
    return check_guide(rank, folder)


def test_pipelines_match_the_reference_resume_and_fail_together(tmp_path):
    tied_weights = successes(run_ranks(check_all, 4, str(tmp_path)))
    assert len(set(tied_weights)) == 1


def lose_a_rank(rank, world):
    run = Run(new_groups(backend="gloo")).attach(tied=None)
    run.step(0)
    if rank == 3:
        run.module[0].register_forward_hook(lambda *_: os._exit(0))
    dist.barrier()
    with pytest.raises(TransportError, match="A rank has died"):
        run.step(1)


def test_a_dead_rank_is_an_error_on_all_others():
    successes(run_ranks(lose_a_rank, 4)[:3])


def normalized(module):
    module.append(nn.BatchNorm1d(ROWS // 2))
    module.register_buffer("own", torch.full([2], dist.get_rank()), persistent=False)
    module[-1].running_var.fill_(1 + dist.get_rank())
    module.register_buffer("column", torch.ones(1, 4, dtype=torch.complex64)[:, 0].conj())
    module.register_buffer("sparse", torch.eye(2).to_sparse())
    module.register_buffer("flags", torch.full([3], dist.get_rank() < 2))
    module.register_buffer("strided", torch.arange(6.0).view(2, 3).t() + dist.get_rank())
    return module


def check_buffers(rank, world):
    run = Run(new_groups(backend="gloo"), wrap=normalized).attach()
    (stage,) = run.module
    assert stage[-1].running_var.tolist() == [1 + rank % 2] * (ROWS // 2)
    assert stage.flags.all()
    assert torch.equal(stage.strided, torch.arange(6.0).view(2, 3).t() + rank % 2)
    run.step(0)
    # PyTorch infers the shapes from uninitialized inputs, which can leave a NaN here.
    found = stage[-1].running_mean.view(torch.int32).tolist()
    assert any(found)
    assert stage.own.tolist() == [rank] * 2
    dist.barrier()  # The failure must not reach a rank that is still in the first step.
    stage.register_buffer("uneven", torch.zeros(1 + run.replicas.rank()))
    with pytest.raises(gradwire.GradwireError, match="replicas differ in buffer"):
        run.step(1)
    return found


def test_replicas_take_the_first_ones_buffers():
    found = successes(run_ranks(check_buffers, 4))
    assert found[:2] == found[2:]
