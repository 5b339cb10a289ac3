"""The public methods by which a script controls a lossy spec, under DDP and FSDP alike."""

from __future__ import annotations

from gradwire.errors import ArgumentError
from gradwire.torch._config.options import Options
from gradwire.torch._loop.events import optimizers_in
from gradwire.torch._loop.reducer import LossyReducer
from gradwire.torch._loop.scaling import Scaler, check_scaler


class LossyControls:
    options: Options

    def _lossy_states(self) -> list[LossyReducer]:
        raise NotImplementedError

    def bind(self, *, optimizer: object = None, scaler: Scaler | None = None) -> None:
        """Name the optimizers and the ``GradScaler`` that a lossy method has to follow.

        optimizer: one or a list, added to those that are bound; wrappers such as Accelerate's are
        accepted. They get step hooks, which ``close`` removes. Once one is bound, other
        optimizers are watched only after one of them has changed the weights, and no other scaler.
        Other specs ignore both. Raises ArgumentError for objects of another kind.
        """
        optimizers = optimizers_in(optimizer)
        check_scaler(scaler)
        for lossy in self._lossy_states():
            lossy.bind(optimizers, scaler)

    def set_keep(self, keep: float | None) -> None:
        """Send this share of the elements, from the next step on; None: what the method says.

        keep: in (0, 1], the same on all ranks, else their next step fails. Methods that send all
        elements do not heed it. Raises ArgumentError for a spec that is not lossy.
        """
        for lossy in self._need_lossy("set_keep"):
            lossy.means.set_keep(keep)

    def set_learning_rate_ratio(self, ratio: float) -> None:
        """Carry what is kept over to another learning rate, in the next step alone.

        ratio: the last step's rate / the next one's, the same on all ranks, else the step fails.
        Raises ArgumentError for a spec that is not lossy.
        """
        for lossy in self._need_lossy("set_learning_rate_ratio"):
            lossy.means.set_learning_rate_ratio(ratio)

    def set_loss_scale(self, scale: float | None) -> None:
        """Tell a lossy method by what the loss is multiplied, if not by a ``GradScaler``.

        Call it on all ranks before ``backward()``; it holds until the next call, and None returns
        to following a GradScaler. While a scale is known, 1.0 included, a non-finite gradient
        makes the gradients NaN on all ranks and leaves the residuals unchanged, so that the loop
        can skip the step. Other specs ignore it. Raises ArgumentError unless 0 < scale < inf.
        """
        for lossy in self._lossy_states():
            lossy.scale.set(scale)

    @property
    def network(self) -> bytes:
        """Of a learned method (lgc), the network in use; b"" while there is none."""
        return next((lossy.means.state.network for lossy in self._lossy_states()), b"")

    def set_network(self, network: bytes) -> None:
        """Give a learned method (lgc) a network, such as another run's ``network``.

        All ranks call it between the same steps, with the same bytes. Learning ends. Raises an
        error for bytes that are no network, ArgumentError for a spec that learns none; nothing is
        changed then.
        """
        for lossy in self._need_lossy("set_network"):
            lossy.means.state.set_network(network)

    def _need_lossy(self, call: str) -> list[LossyReducer]:
        if not (self.options.spec.is_lossy or self.options.is_disabled):
            reason = "has no such setting" if self.options.spec.is_blockwise else "is not lossy"
            raise ArgumentError(f"{call}: spec {self.options.spec.text!r} {reason}")
        return self._lossy_states()
