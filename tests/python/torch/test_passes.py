"""The core follows its two tables. One thread drives it here, without DDP or a process group."""

import pytest
import torch
from gradwire import _core
from gradwire.torch._compare.logical_ranks import LogicalRanks
from gradwire.torch._config.names import Names
from gradwire.torch._config.options import Arguments, check_arguments
from gradwire.torch._loop import passes as passes_module
from gradwire.torch._loop.passes import Passes, Probe
from gradwire.torch._lossy.means import LossyMeans
from gradwire.torch._session.saved_loop import _history_of
from lossy_training import run_in_lockstep

TOPK = "topk(keep=0.01,values=f32,defaults=plain)"
SHAPE = (32, 32)
NAMES = ("a", "b")
NUMBERS = [0, 1]
WINDOW = 50
APPLIED = 3
#: These are positions in the vote.
VOTES = {"spike": 0, "checksum": 3}
SLOPE = torch.randn(SHAPE, generator=torch.Generator().manual_seed(0))


class Driver:
    """It calls ``Passes`` as ``LossyReducer`` and ``BackwardPass`` do on a single rank.

    Every gradient is a multiple of ``SLOPE``, so the residual and the means grow step by step.
    """

    def __init__(self, spec=TOPK, *, held=NAMES, replicated=(), steps=3):
        self.parameters = {name: torch.nn.Parameter(torch.zeros(SHAPE)) for name in NAMES}
        peers = LogicalRanks([0]).members[0]
        options = check_arguments(Arguments(spec, threads=1))
        names = Names.from_mapping(self.parameters)
        self.warnings = set()
        self.means = LossyMeans(options, peers, names, None, False, self.warnings)
        self.warnings.clear()
        self.state = self.means.state
        self.bucket = _core.LossyBucket(self.state, 0, "f32", [(n, SHAPE, False) for n in NAMES])
        self.passes = Passes(self.means, NAMES)
        self.core, self.loss_scale = self.passes.loop, None
        self.passes.watch()
        self.core.describe(_core.Fact.replicated, self.passes.numbers_of(replicated))
        sgd = _core.Optimizer(_core.OptimizerKind.sgd, "SGD", 0, False, False, False)
        self.core.describe(_core.Fact.bound, self.passes.numbers_of(held), sgd)
        self.train(steps)

    def begin(self, maximum=list, overflows=False):
        """Begin a pass, which settles the one before it. Return the parameters that accumulate."""
        self.passes.before_pass(self.parameters)
        self.loss_scale = 1.0 if overflows else self.loss_scale
        accumulating = self.core.begin_pass(maximum, self.loss_scale).accumulating
        self.passes.log_warnings()
        return {NAMES[t]: has_overflowed for t, has_overflowed in accumulating.items()}

    def exchange(self, means):
        self.core.begin_bucket(NUMBERS, [])
        data = means.view(-1).view(torch.uint8).numpy()
        run_in_lockstep([self.bucket.start(data, self.state.step)])
        self.core.end_bucket(NUMBERS, list(enumerate(self.bucket.mean_norms())), "f32")

    def fail(self, size=1.0):
        self.begin()
        self.exchange(size * torch.stack([SLOPE, SLOPE]))
        self.core.end_pass([], True, False, [], [], None, None)
        self.clear()

    def backward(self, size=1.0, *, slope=SLOPE, overflows=False, **others_findings):
        self.begin(overflows=overflows)
        self.exchange(means := size * torch.stack([slope, slope]))
        vote = self.core.vote(compares_runs=True)
        for field, value in others_findings.items():
            vote[VOTES[field]] = value
        assert not _core.refusal_of(vote)
        self.core.end_pass(vote, False, overflows, [], [], None, None)
        if overflows:
            means.fill_(torch.nan)
        for parameter, mean in zip(self.parameters.values(), means, strict=True):
            parameter.grad = mean if parameter.grad is None else parameter.grad + mean
        self.passes.after_pass(self.parameters, None)
        self.passes.look_at_weights(self.parameters)

    def step(self):
        self.passes.before_step(dict(enumerate(self.parameters.values())), None)
        self.move_weights()
        self.core.after_step()

    def move_weights(self):
        for parameter in self.parameters.values():
            parameter.detach().sub_(0 if parameter.grad is None else parameter.grad)
        self.clear()

    def clear(self):
        for parameter in self.parameters.values():
            parameter.grad = None

    def train(self, steps):
        for _ in range(steps):
            self.backward()
            self.step()

    def skip(self, count, size=1.0, **options):
        for _ in range(count):
            self.backward(size, **options)
            self.clear()

    def residual(self, name="a"):
        return torch.tensor(self.state.array(name, _core.LossyArray.residual)).view(SHAPE)

    def assert_counts(self, passes, name="a"):
        """So many gradients are in the weights or the residual, once the next pass has begun."""
        self.begin()
        total = self.residual(name) - self.parameters[name].detach()
        torch.testing.assert_close(total, passes * SLOPE, rtol=1e-5, atol=1e-5)


def test_an_applied_pass_counts_and_is_no_longer_pending():
    loop = Driver()
    loop.backward()
    assert loop.core.status().pending == NUMBERS
    loop.step()
    assert not loop.core.status().pending
    loop.assert_counts(4)


@pytest.mark.parametrize("cancelled", [None, torch.zeros(SHAPE)])
def test_a_cancelled_gradient_is_taken_back_however_often_and_the_others_count(cancelled):
    loop = Driver()
    for _ in range(8):
        loop.backward()
        loop.parameters["a"].grad = cancelled
        loop.step()
    loop.assert_counts(3, "a")
    loop.assert_counts(11, "b")


def test_accumulated_passes_are_taken_back_together():
    loop = Driver()
    loop.backward()
    assert loop.begin() == {"a": False, "b": False}
    loop.skip(1)
    loop.train(1)
    loop.assert_counts(4)


def test_a_cleared_pass_returns_if_the_step_includes_it():
    loop = Driver()
    loop.backward()
    first = {name: parameter.grad for name, parameter in loop.parameters.items()}
    loop.clear()
    loop.backward()
    for name, parameter in loop.parameters.items():
        parameter.grad += first[name]
    loop.step()
    loop.assert_counts(5)
    assert loop.core.save().history.sums


EDITS = {
    "weight decay": lambda p: p.grad.add_(p.detach(), alpha=1e-4),
    "L1": lambda p: p.grad.add_(p.detach().sign(), alpha=1e-2),
    "noise": lambda p: p.grad.add_(SLOPE.flip(0), alpha=0.5),
    "rounding": lambda p: p.grad.mul_(1.7).div_(1.7),
    "a factor": lambda p: p.grad.mul_(1.25),
    "centering": lambda p: p.grad.sub_(p.grad.mean()),
}


@pytest.mark.parametrize("edit", EDITS)
@pytest.mark.parametrize("size", [1.0, 200.0])
@pytest.mark.parametrize("slope", [SLOPE, SLOPE.T])
def test_a_cleared_pass_stays_out_whatever_else_the_loop_adds(edit, size, slope):
    loop, expected = Driver(), Driver(steps=4)
    loop.skip(1, size, slope=slope)
    loop.backward()
    for parameter in loop.parameters.values():
        EDITS[edit](parameter)
    loop.step()
    loop.begin()
    assert torch.equal(loop.residual(), expected.residual())


def sums_elsewhere(loop, weight, edit):
    """Take a step that adds a cleared mean with this weight, and tell whether that was seen."""
    loop.backward(slope=SLOPE.T)
    first = {name: parameter.grad for name, parameter in loop.parameters.items()}
    loop.clear()
    loop.backward()
    for name, parameter in loop.parameters.items():
        parameter.grad += weight * first[name]
        edit(parameter)
    loop.step()
    loop.begin()
    return loop.core.save().history.sums


@pytest.mark.parametrize("edit", EDITS)
def test_a_sum_is_recognized_whatever_else_the_loop_adds(edit):
    assert sums_elsewhere(Driver(), 1.0, EDITS[edit])


@pytest.mark.parametrize("scale", [1.0, 2.0**-16])
@pytest.mark.parametrize("weight", [0.04, 0.06])
def test_a_cleared_mean_counts_from_a_twentieth_of_the_last_ones_weight(weight, scale):
    assert sums_elsewhere(Driver(), weight, lambda p: p.grad.mul_(scale)) == (weight > 0.05)


@pytest.mark.parametrize("weight", [0, 1])
def test_noise_that_hides_the_means_leaves_the_earlier_finding(weight):
    loop = Driver()
    assert sums_elsewhere(loop, weight, lambda _: None) == weight
    assert sums_elsewhere(loop, weight, lambda p: p.grad.add_(1e3 * SLOPE.flip(0))) == weight


@pytest.mark.parametrize("weight", [0, 1])
def test_a_sample_of_a_large_tensor_finds_a_sum_in_another_memory_format(weight):
    shape, random = (256, 512, 3, 3), torch.Generator().manual_seed(0)
    parameter = torch.zeros(shape).to(memory_format=torch.channels_last)
    means = torch.randn(2, *shape, generator=random)
    means *= means.abs() > 3.3  # This keeps one element in a thousand.
    core = _core.Loop(_core.LossyState(TOPK, 0, 1), [("w", shape)], True, 1, (0, 0), _core.Advice())
    core.describe(
        _core.Fact.bound,
        [0],
        _core.Optimizer(_core.OptimizerKind.sgd, "SGD", 0, False, False, False),
    )
    probe = Probe({0: parameter}, 1)
    for mean in means:
        parameter.grad = None
        core.before_pass(probe)
        core.begin_pass(list)
        core.begin_bucket([0], [])
        core.end_pass([], False, False, [], [], None, None)
        parameter.grad = mean.to(memory_format=torch.channels_last)
        core.after_pass(probe)
    parameter.grad = weight * means[0] + means[1] + 0.01
    core.before_step([0], [], probe)
    core.begin_pass(list)
    assert core.save().history.sums == bool(weight)


@pytest.mark.parametrize("moves", [False, True])
def test_moved_weights_start_a_search_for_an_optimizer_but_make_no_pass_count(moves):
    loop, expected = Driver(), Driver()
    for _ in range(4):
        loop.backward(1e4)
        loop.move_weights() if moves else loop.clear()
        assert loop.passes.before_pass(loop.parameters) == ({}, moves)
    loop.begin()
    assert torch.equal(loop.residual(), expected.residual())


def test_the_passes_of_weights_without_an_optimizer_count():
    loop = Driver(held=(), steps=0)
    for _ in range(4):
        loop.backward()
        loop.move_weights()
    loop.assert_counts(4)


def test_an_overflow_voids_all_passes_of_its_step():
    loop = Driver()
    loop.backward()
    loop.backward(overflows=True)
    assert loop.begin() == {"a": True, "b": True}
    loop.skip(1)
    loop.assert_counts(3)


def applied_on_another_rank(numbers):
    return [numbers[0], *[APPLIED] * len(NAMES)]


@pytest.mark.parametrize(("held", "maximum"), [((), list), (NAMES, applied_on_another_rank)])
def test_a_cleared_pass_stays_unless_all_ranks_know_that_no_optimizer_had_it(held, maximum):
    loop = Driver(held=held, steps=0)
    loop.skip(1)
    after = loop.residual()
    loop.begin(maximum)
    assert after.any()
    assert torch.equal(loop.residual(), after)


@pytest.mark.parametrize("size", [1.0, 1e30])
@pytest.mark.parametrize("earlier_passes", [0, 1])
def test_a_failed_step_leaves_no_trace_and_is_not_pending(earlier_passes, size):
    loop = Driver()
    for _ in range(earlier_passes):
        loop.backward()
    loop.fail(size)
    assert not loop.core.status().pending
    loop.assert_counts(3)


@pytest.mark.parametrize("fails", [False, True])
def test_a_large_model_loses_its_residuals_once_and_keeps_no_discarded_pass(monkeypatch, fails):
    monkeypatch.setattr(passes_module, "_CHEAP_COPIES", (0, 0))
    loop = Driver()
    loop.fail() if fails else loop.skip(1)
    loop.begin()
    assert not loop.residual().any()
    loop.train(2)
    before = loop.residual()
    loop.fail() if fails else loop.skip(1)
    loop.begin()
    assert torch.equal(loop.residual(), before)


def test_a_large_model_gets_back_all_that_was_cleared_for_a_pass_that_returns(monkeypatch):
    monkeypatch.setattr(passes_module, "_CHEAP_COPIES", (0, 0))
    test_a_cleared_pass_returns_if_the_step_includes_it()


def test_a_checkpoint_leaves_out_a_gradient_that_is_still_there():
    loop = Driver()
    before = loop.residual()
    loop.backward()
    settlement = loop.passes.save(loop.parameters, holds_shards=False)
    assert torch.equal(loop.residual(), before)
    settlement.restore()
    loop.step()
    loop.assert_counts(4)


# --- stalls ---------------------------------------------------------------------------------------


def has_halved(loop):
    return any("is now halved" in text for text in loop.warnings)


def stalled_twice(**options):
    """The next step is the trial that shows the loop to have a limit."""
    loop = Driver(**options)
    if passes_module._CHEAP_COPIES == (0, 0):  # The first discard then clears the residual.
        loop.skip(1)
        loop.train(3)
    loop.skip(6)
    loop.train(3)
    loop.skip(2)
    loop.begin()
    return loop


@pytest.mark.parametrize("size", [1.0, -1.0])
@pytest.mark.parametrize("skips", [4, 5, 7, 10, 54, 80])
def test_a_series_of_discards_that_no_trial_ends_leaves_no_trace(skips, size):
    loop, expected = Driver(), Driver(steps=5)
    loop.skip(skips, size)
    loop.train(2)
    assert torch.equal(loop.residual(), expected.residual())
    assert not any("halved" in text or "skipped" in text for text in loop.warnings)


@pytest.mark.parametrize(
    ("skips", "size", "share"), [(5, 1, 1), (6, 1, 0.5), (7, 1, 1), (9, 1, 0.25), (6, -1, 1)]
)
def test_a_trial_follows_discards_of_large_means_and_the_first_loses_nothing(skips, size, share):
    loop = Driver()
    expected = share * loop.residual() + SLOPE
    loop.skip(skips, size)
    loop.backward()
    mean = loop.parameters["a"].grad
    assert mean.abs().max() == pytest.approx(expected.abs().max())
    loop.step()
    loop.assert_counts(4)
    assert not has_halved(loop)


@pytest.mark.parametrize("small", [0, 2**22])
@pytest.mark.parametrize("micro_batches", [1, 2])
def test_a_trial_that_ends_a_series_of_another_length_halves(monkeypatch, small, micro_batches):
    monkeypatch.setattr(passes_module, "_CHEAP_COPIES", (small, 0))
    loop = stalled_twice()
    expected = loop.residual() / 2 + micro_batches * SLOPE
    for _ in range(micro_batches):
        loop.backward()
    torch.testing.assert_close(loop.residual() + loop.parameters["a"].grad, expected)
    loop.step()
    loop.begin()
    assert has_halved(loop)


@pytest.mark.parametrize("options", [{}, {"size": 100.0}, {"overflows": True}])
def test_a_trial_that_the_loop_discards_halves_nothing(options):
    loop = stalled_twice()
    loop.skip(1, **options)
    loop.assert_counts(6)
    assert not has_halved(loop)


def test_a_trial_that_fails_halves_nothing():
    loop = stalled_twice()
    loop.fail()
    loop.assert_counts(6)


@pytest.mark.parametrize("options", [{"size": 100.0}, {"spike": 2}, {"overflows": True}])
def test_bad_batches_on_any_rank_are_no_stall(options):
    loop = Driver()
    loop.skip(60, **options)
    loop.assert_counts(3)


def test_a_loop_that_discards_many_passes_in_every_step_loses_nothing():
    loop = Driver(steps=0)
    for _ in range(5):
        loop.skip(60)
        loop.train(1)
    loop.assert_counts(5)
    assert not has_halved(loop)


@pytest.mark.slow
@pytest.mark.parametrize("size", [1.0, 2.5])
@pytest.mark.parametrize("skips", [4, 5, 6, 9, 10])
@pytest.mark.parametrize("steps", [1, 3])
def test_a_loop_that_begins_to_discard_regularly_loses_nothing(size, skips, steps):
    loop = Driver()
    for _ in range(8):
        loop.skip(skips, size)
        loop.train(steps)
    loop.assert_counts(3 + 8 * steps)


def test_a_parameter_that_other_groups_replicate_is_not_halved():
    loop = stalled_twice(replicated={"b"})
    loop.train(1)
    loop.assert_counts(7, "b")
    assert has_halved(loop)


def test_ranks_whose_histories_differ_start_them_again_before_they_halve():
    loop = stalled_twice()
    loop.skip(1, checksum=2**62)
    loop.train(1)
    loop.assert_counts(7)


@pytest.mark.parametrize(
    ("saved", "skips"), [({}, 6), ({"stalls": dict.fromkeys(NAMES, (1, 4, 0, 3, 3, 0))}, 3)]
)
def test_a_stall_in_a_checkpoint_of_release_0_8_or_0_9_gets_its_trial(saved, skips):
    loop = Driver()
    loop.begin()
    loop.core.load(_history_of(saved))
    expected = loop.residual() / 2 + SLOPE
    loop.skip(skips)
    loop.backward()
    assert loop.parameters["a"].grad.abs().max() == pytest.approx(expected.abs().max())


@pytest.mark.parametrize("saved_at", range(13))
def test_a_checkpoint_at_any_point_of_a_stall_resumes_bit_for_bit(saved_at):
    skips = [True] * 6 + [False, True, True] * 3

    def follow(loop, part):
        for is_skipped in part:
            loop.skip(1) if is_skipped else loop.train(1)

    unsaved, saved, resumed = Driver(), Driver(), Driver(steps=0)
    follow(unsaved, skips[:saved_at])
    follow(saved, skips[:saved_at])
    settlement = saved.passes.save(saved.parameters, holds_shards=False)
    resumed.state.load(saved.state.save())
    resumed.core.load(settlement.history)
    settlement.restore()
    for loop in (unsaved, saved, resumed):
        follow(loop, skips[saved_at:])
        assert has_halved(loop)
        assert torch.equal(loop.residual(), unsaved.residual())


# --- what the outcome check is told ---------------------------------------------------------------


@pytest.mark.parametrize("skips", [30, 31])
def test_steps_are_counted_and_not_their_micro_batches(skips):
    loop = Driver(steps=WINDOW - skips)
    for _ in range(skips):
        loop.backward(overflows=True)
        loop.skip(1)
    assert loop.core.status().outcome is None
    loop.begin()
    assert loop.core.status().outcome.skipped == skips / WINDOW
    assert len(loop.warnings) == (skips > 30)


def test_any_number_of_micro_batches_is_no_skipped_step():
    loop = Driver("qsgd")
    for _ in range(512):
        loop.backward()
    loop.step()
    loop.train(WINDOW)
    assert loop.core.status().outcome.skipped == 0
    assert not loop.warnings


@pytest.mark.parametrize(
    ("zeroed", "world", "size", "is_taken_back"),
    [(NAMES, 1, 1, True), (NAMES, 2, 1, False), (NAMES, 2, 1e4, True), (["a"], 1, 1e4, False)],
)
def test_a_checkpoint_takes_zeroed_shards_for_a_skip_if_they_are_many_or_follow_a_spike(
    zeroed, world, size, is_taken_back
):
    driver = Driver()
    driver.means.world = world
    before = driver.residual()
    driver.backward(size)
    after = driver.residual()
    for name in zeroed:
        driver.parameters[name].grad.zero_()
    driver.step()
    settlement = driver.passes.save(driver.parameters, holds_shards=True)
    assert torch.equal(driver.residual(), before if is_taken_back else after)
    settlement.restore()
