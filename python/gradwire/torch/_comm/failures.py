"""The failure protocol: the first error of a group, and how every rank learns its cause.

A rank that fails publishes the cause in the store. If it cannot take part in further collectives,
it also closes its connections; the others notice that and look the cause up.
"""

from __future__ import annotations

import threading
import time

from gradwire import _core, errors
from gradwire.errors import GradwireError, TransportError
from gradwire.torch._comm.agreement import DisagreementError
from gradwire.torch._comm.peers import CollectiveError, Peers

POLL_S = 0.5  #: between checks of a wait that makes no progress
_CAUSE_S = 5.0  # for a peer whose message says that it has failed to publish why

TRANSPORT = 6
KINDS: dict[int, type[GradwireError]] = {
    1: errors.ArgumentError,
    2: errors.UnsupportedError,
    3: errors.TruncatedError,
    4: errors.CorruptError,
    5: errors.LimitError,
    TRANSPORT: errors.TransportError,
    7: errors.FileError,
}
_KIND_OF = {error: kind for kind, error in KINDS.items()}


def kind_of(error: GradwireError) -> int:
    """Return the number of an error's class."""
    return _KIND_OF.get(type(error), TRANSPORT)


def error_of(exchange: _core.Exchange) -> GradwireError | None:
    """Return an exchange's failure as an exception."""
    if (error := exchange.error()) is None:
        return None
    return KINDS[error[0]](error[2])


class Failures:
    """The failure state of one rank in one group; any thread may use it."""

    def __init__(self, peers: Peers) -> None:
        self.error: GradwireError | None = None
        self.is_final = False  #: no more collectives can be made; ``error`` is set before
        self._peers = peers
        self._lock = threading.RLock()

    def note(self, error: GradwireError, *, publish: bool = True) -> None:
        """Keep the first failure and publish it; collectives go on."""
        with self._lock:  # held while publishing, so that no other thread leaves before
            if self.error is None:
                self.error = error
                if publish:
                    self._peers.publish(f"{type(error).__name__}: {error}")

    def check(self, exchange: _core.Exchange, where: str, advice: str) -> None:
        """Note the failure of a finished exchange; raise it if a peer cannot be followed.

        ``advice`` is added if the exchange has refused this rank's values.
        """
        if (error := error_of(exchange)) is None:
            return
        is_refusal = isinstance(error, errors.ArgumentError)
        error = type(error)(f"{where}: {error}{advice if is_refusal else ''}")
        if exchange.lost():
            self.note(error)
            raise error
        self.note(error, publish=not isinstance(error, TransportError))  # else a peer's failure

    def abort(self, error: BaseException, where: str) -> None:
        """Give up the group: this rank cannot make the collectives that the others wait for."""
        is_known_to_all = isinstance(error, DisagreementError)
        with self._lock:
            if self.is_final:
                return
            if isinstance(error, GradwireError):
                self.note(error, publish=not is_known_to_all)
            elif isinstance(error, CollectiveError):
                causes = self._peers.causes_of_loss()
                self.note(lost_peers(where, str(error), causes), publish=not causes)
            else:
                self.note(TransportError(f"{where}: {type(error).__name__}: {error}"))
            self.is_final = True
        if not is_known_to_all:
            self._peers.leave()

    def close(self, what: str) -> None:
        """Refuse all further work, without disturbing peers that are finishing theirs."""
        self.note(TransportError(f"{what} has been closed"), publish=False)
        self.is_final = True

    def check_progress(self, since: float, needs_all_ranks: bool = False) -> None:
        """Raise CollectiveError if a wait is overdue, or is for a peer that has given up."""
        peers = self._peers
        waited = peers.idle_s(since)
        if waited > peers.timeout.total_seconds():
            raise CollectiveError(f"no progress for {waited:.1f} s")
        has_lost_one = waited > POLL_S and not all(map(peers.is_connected, peers.others))
        if has_lost_one and (needs_all_ranks or peers.causes()):
            raise CollectiveError("a rank has closed its connections")

    def status(self) -> int:
        """This rank's step status, to be combined by maximum: 0 if all is well."""
        return 0 if self.error is None else kind_of(self.error) << 32 | self._peers.rank

    def take_status(self, status: int, where: str) -> None:
        """Adopt the cause behind a combined step status, unless this rank has one of its own."""
        if not status or type(self.error) not in (type(None), TransportError):
            return
        rank, kind = self._peers.job_ranks[status & 0xFFFFFFFF], KINDS[status >> 32]
        cause = self._peers.causes() or f"rank {rank} raised {kind.__name__}"
        seen = "" if self.error is None else f"; {self.error}"
        self.error = TransportError(f"{where}: {cause}{seen}")

    def await_cause(self, where: str) -> None:
        """Where no step status follows, wait briefly for the cause of a peer's failure."""
        deadline = time.monotonic() + _CAUSE_S
        with self._lock:
            while type(self.error) is TransportError and time.monotonic() < deadline:
                if causes := self._peers.causes():
                    self.error = lost_peers(where, str(self.error), causes)
                    return
                time.sleep(0.05)

    def reset(self) -> None:
        self._peers.forget_failures()
        self.error = None

    def exception(self, consequence: str) -> GradwireError:
        """The error to raise to the user."""
        error = self.error or TransportError("the exchange has failed")
        rank = self._peers.job_ranks[self._peers.rank]
        return type(error)(f"rank {rank}: {error}; {consequence}")


def lost_peers(where: str, reason: str, causes: str) -> TransportError:
    """Make the error of a collective that failed."""
    if causes:
        return TransportError(f"{where}: {causes} (seen here as: {reason})")
    return TransportError(
        f"{where}: {reason}. A rank has died or has stopped for longer than the time-out, or the "
        f"link is down"
    )
