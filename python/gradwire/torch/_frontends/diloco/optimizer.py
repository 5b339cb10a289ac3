"""``DiLoCo``: the optimizer that the user steps."""

from __future__ import annotations

import contextlib
import functools
import weakref
from collections.abc import Callable, Sequence
from typing import Any

import torch

from gradwire.errors import ArgumentError
from gradwire.torch._config.options import Arguments, Options
from gradwire.torch._config.rules import Rule
from gradwire.torch._config.spec import parse_spec
from gradwire.torch._config.support import check_support
from gradwire.torch._frontends.diloco import checkpoint
from gradwire.torch._frontends.diloco.replica import Replica
from gradwire.torch._frontends.diloco.rounds import Rounds, Schedule
from gradwire.torch._frontends.diloco.sites import Sites
from gradwire.torch._session.joining import join
from gradwire.torch._session.state_dict import NotPickled
from gradwire.torch._stats import Counters, Reporting, Stats

_wrapped: weakref.WeakSet[Any] = weakref.WeakSet()


class DiLoCo(Reporting, NotPickled, torch.optim.Optimizer):  # type: ignore[misc]
    """Training across slow links by DiLoCo (Douillard et al. 2023, 2025).

    Each site takes local steps. Every ``sync_every`` steps the sites average their outer gradients
    (global minus local weights), and an outer optimizer updates the global weights with the mean.
    """

    _step_supports_amp_scaling = True  # a step that a GradScaler skips must still count

    def __init__(
        self,
        model: Any,
        optimizer: Any,
        sync_every: int = 30,
        spec: str = "lossless",
        *,
        outer_optimizer: Callable[[list[Any]], Any] | None = None,
        fragments: int = 1,
        delay: int = 0,
        rules: Sequence[Rule] | None = None,
        group: Any = None,
        timeout: float | None = None,
        connections: int | None = None,
    ) -> None:
        """Wrap the inner optimizer on all ranks; all models become that of the first site.

        model: a plain module, which makes this rank a site, or one that DDP or ``fully_shard``
        spreads over the ranks of a site.
        spec, rules: how outer gradients are compressed, as for ``attach``.
        outer_optimizer: makes an optimizer from a list of global weights, one host tensor per
        trainable parameter. The default is SGD: with lr=1 if a lossy method is named, otherwise
        with lr=0.7 and a Nesterov momentum of 0.9.
        fragments: parts of the model that are synchronized in turn, each every sync_every steps.
        delay: steps that training continues during an exchange, up to sync_every // fragments.
        group: the ranks of all sites, by default the world.
        timeout: seconds to wait for another site, by default the group's time-out.
        connections: as for ``hook``.

        Raises a GradwireError on every rank for an invalid argument or if ranks differ.
        """
        schedule = Schedule(sync_every, fragments, delay)
        make_outer = outer_optimizer or functools.partial(_default_outer, spec, rules)
        replica = functools.cache(lambda: Replica(model))  # made in join, which shares its errors

        def check(options: Options) -> None:
            _check_optimizers(replica(), optimizer, outer_optimizer)
            schedule.check(len(replica().trained))
            check_support(options.spec, "DiLoCo", options.rules.specs())

        arguments = Arguments(
            _outer_spec(spec),
            order="rank",
            timeout=timeout,
            rules=rules,
            parameters=lambda: replica().described,
            connections=connections,
        )
        self._counters = Counters()
        sites = Sites(*join(group, arguments, ", for DiLoCo", check), self._counters)
        with contextlib.ExitStack() as on_error:
            on_error.callback(sites.close)
            with sites.guard("creating DiLoCo"):
                sites.connect(replica())
                self._rounds = Rounds(replica(), optimizer, sites, schedule, make_outer)
            on_error.pop_all()
        sites.start_training()

        torch.optim.Optimizer.__init__(self, optimizer.param_groups, optimizer.defaults)
        self.optimizer = optimizer  #: the inner one; stepping it directly counts as well
        self.outer_optimizer = self._rounds.outer
        self._share_state()
        self._is_stepping = False
        self._hooks = [
            optimizer.register_step_pre_hook(self._before_step),
            optimizer.register_step_post_hook(self._after_step),
            optimizer.register_load_state_dict_post_hook(self._share_state),
        ]
        _wrapped.add(optimizer)

    def step(self, closure: Callable[[], Any] | None = None) -> Any:
        """Take a local step, then begin or end the round that is due.

        All ranks take the same number of steps. Raises a GradwireError if they do not, if a
        parameter is not finite, if the inner optimizer undoes rounds, or if a rank has failed.
        """
        self._before_step()
        loss = None
        self._is_stepping = True
        try:
            if not getattr(self, "found_inf", False):
                self._unscale()
                loss = self.optimizer.step() if closure is None else self.optimizer.step(closure)
        finally:
            self._is_stepping = False
        self._after_step()
        return loss

    def sync(self) -> None:
        """Synchronize all outstanding steps, so that all sites have bit-identical models.

        All ranks call it after the same step. Training may continue. A parameter that has just been
        written takes the sites' mean. Raises ArgumentError, changing nothing, if the sites have
        just loaded different weights.
        """
        self._rounds.sync()

    def stats(self) -> Stats:
        """Return this rank's totals for traffic between sites; ``steps`` counts local steps."""
        return self._counters.read()

    def state_dict(self) -> dict[str, Any]:
        """Return this rank's state: both optimizers, residuals, and all but the frozen weights.

        Works after any step, on any subset of ranks, and after a failure. It waits for a round in
        flight, and logs a warning if a round is lost. As in PyTorch, the tensors are references.
        """
        return checkpoint.save(self._rounds, self.optimizer, self._counters)

    def load_state_dict(self, state_dict: dict[str, Any]) -> None:
        """Restore a state on all ranks; bit for bit if each loads the one that it saved.

        With another rank's state, other sites or another spec, training continues from the global
        weights. With a state of the inner optimizer, it starts anew from the first site's model.
        Raises ArgumentError on all ranks, changing nothing, if a state does not fit the model or
        the states are from different steps. The state sets the model's weights, and the next step
        or ``sync`` raises ArgumentError if others have been loaded since.
        """
        checkpoint.load(self._rounds, self.optimizer, self._counters, state_dict)

    def close(self) -> None:
        """Release threads, connections and the inner optimizer, without synchronizing."""
        while self._hooks:
            self._hooks.pop().remove()
            _wrapped.discard(self.optimizer)
        self._rounds.close()

    def _before_step(self, *_: Any) -> None:
        if not self._is_stepping:
            self._rounds.before_step()

    def _after_step(self, *_: Any) -> None:
        if not self._is_stepping:
            self._rounds.after_step()
            self._counters.add_step()

    def _share_state(self, *_: Any) -> None:
        """Let schedulers work on either optimizer."""
        self.param_groups, self.state = self.optimizer.param_groups, self.optimizer.state

    def _unscale(self) -> None:
        if (scale := getattr(self, "grad_scale", None)) is not None:
            factor = 1 / float(scale)
            for gradient in (p.grad for group in self.param_groups for p in group["params"]):
                if gradient is not None:
                    gradient.detach().mul_(factor)


def _default_outer(spec: str, rules: Sequence[Rule] | None, weights: list[Any]) -> Any:
    """Error feedback delays updates, and momentum on top of that overshoots.

    Goes by the arguments, so that GRADWIRE_DISABLE does not change the optimizer.
    """
    if any(parse_spec(text).is_lossy for text in [spec, *(rule.spec for rule in rules or ())]):
        return torch.optim.SGD(weights, lr=1.0)
    return torch.optim.SGD(weights, lr=0.7, momentum=0.9, nesterov=True)


def _outer_spec(text: str) -> str:
    """Casts get error feedback, and "auto" leaves the level to the measured link."""
    with contextlib.suppress(ArgumentError):  # join reports it on all ranks
        spec = parse_spec(text)
        if spec.cast:
            return f"cast(values={'f16' if spec.cast == 'float16' else 'bf16'},feedback=true)"
        if spec.is_auto:
            return "lossless"
    return text


def _check_optimizers(replica: Replica, inner: Any, make_outer: object) -> None:
    if not isinstance(inner, torch.optim.Optimizer):
        raise ArgumentError(f"optimizer must be an optimizer instance, got {inner!r}")
    if inner in _wrapped or isinstance(inner, DiLoCo):
        raise ArgumentError("the optimizer already belongs to a DiLoCo; close that one first")
    try:
        inner.register_step_pre_hook(lambda *_: None).remove()
    except AttributeError:
        raise ArgumentError(
            f"{type(inner).__name__} has no step hooks; give DiLoCo the optimizer inside it. With "
            "Accelerate, use accelerator.prepare(DiLoCo(model, optimizer))"
        ) from None
    if not replica.trained:
        raise ArgumentError("the model has no trainable parameters")
    if not replica.knows_all(inner):
        raise ArgumentError(
            "the optimizer has a parameter that is not in the model; pass a module that holds all "
            "of them, and create the optimizer after fully_shard"
        )
    if make_outer is not None and not callable(make_outer):
        raise ArgumentError(
            "outer_optimizer must be a function of the global weights, such as "
            "lambda weights: torch.optim.SGD(weights, lr=1.0)"
        )
