"""What a step's transfers share on any route: the lossy pass, and the vote that ends the step."""

from __future__ import annotations

from functools import partial

from gradwire.torch._comm.link import is_still_slow
from gradwire.torch._layout import ALL_REDUCE
from gradwire.torch._loop.backward import BackwardPass
from gradwire.torch._session.context import Context
from gradwire.torch._session.routes.buckets import Buckets
from gradwire.torch._session.supervisor import Job, Supervisor
from gradwire.torch._session.transfer import Outcome, Stage, StepEnd, Transfer

_LINK_CHECK_FACTOR = 4  # A link that seems slow is measured again after 4, 16, 64, ... steps.


class Step:
    """One object serves all steps of a session."""

    def __init__(self, context: Context, supervisor: Supervisor) -> None:
        self._context, self._supervisor = context, supervisor
        self._peers, self._engine = supervisor.peers, supervisor.engine
        #: Their coding changes only at the end of a step.
        self.buckets = Buckets(context.options, self._peers)
        self.backward: BackwardPass | None = None
        self._has_exchanged = self._has_lossy = False
        self._codes_only_if_slow = False
        self._next_link_check = _LINK_CHECK_FACTOR

    # --- on the caller's thread -------------------------------------------------------------------

    @property
    def overflows(self) -> bool:
        """Read it only while no transfer is in flight, when the communication thread rests."""
        return self.backward is not None and self.backward.overflows

    def code_only_if_slow(self) -> None:
        self._codes_only_if_slow = self._context.relies_on_slow_link = True
        if not self._context.is_link_slow:
            self.buckets.stop_coding()

    def note_exchange(self, transfer: Transfer) -> bool:
        """The step now needs a vote. Tells whether the transfer also begins the lossy pass."""
        self._has_exchanged, lossy = True, self._context.lossy
        if not transfer.layout.names or lossy is None or self._has_lossy:
            return False
        self._has_lossy = True
        # The scale is copied after the last step's norms, so its event covers both.
        arrived = lossy.scale.read_scaler() or lossy.passes.last_copy
        self._supervisor.submit(transfer, self._begin_lossy_pass, arrived)
        return True

    def end(self, end: StepEnd) -> Job:
        """Close the step to further transfers, and return the function that begins to end it."""
        job = partial(self._end, end, has_exchanged := self._has_exchanged)
        self._has_exchanged = self._has_lossy = False

        def begin() -> None:
            tuner = self._context.tuner
            # A step that is measured ends when the device has run its collectives.
            last = tuner.spans.last if tuner.is_measuring else None
            for copied in (copies := self._context.plain_means.copies()):
                self._supervisor.submit(end, lambda: None, copied)  # Later jobs queue behind it.
            if has_exchanged or tuner.decides or last is not None or copies:
                self._supervisor.submit(end, job, last)
            else:  # It needs no collective, and so no other thread.
                self._supervisor.attempt(end, job)

        return begin

    def close(self) -> None:
        self.buckets.close()
        self.backward = None

    # --- on the communication thread --------------------------------------------------------------

    def _begin_lossy_pass(self) -> None:
        self.backward = None
        self.lossy_pass().begin()

    def lossy_pass(self) -> BackwardPass:
        """Return this step's pass. It is made here, because a step may have no lossy bucket."""
        if self.backward is None:
            assert self._context.lossy is not None
            self.backward = BackwardPass(self._context.lossy, self._engine.maximum)
        return self.backward

    def _check_link(self) -> None:
        """Stop compressing what was compressed only because busy cores made the link seem slow."""
        context = self._context
        matters = context.relies_on_slow_link and context.is_link_slow
        if not matters or context.step < self._next_link_check:
            return
        self._next_link_check = _LINK_CHECK_FACTOR * context.step
        context.is_link_slow = is_still_slow(self._peers, context.options.link)
        self._peers.take_wait_s()
        if self._codes_only_if_slow and not context.is_link_slow:
            self.buckets.stop_coding()

    def _end(self, end: StepEnd, has_exchanged: bool) -> None:
        """Combine the ranks' status, and end the step with the outcome that follows from it.

        Error feedback is committed on success, and taken back after an overflow or a failure.
        """
        context, failures = self._context, self._supervisor.failures
        tuner, lossy = context.tuner, context.lossy
        end.stage = Stage.EXCHANGING
        for came, seconds in tuner.spans.take():
            tuner.note_bucket(came, seconds)
        if (refusal := context.plain_means.take_error(end.where)) is not None:
            failures.note(refusal, publish=False)
        numbers, status = tuner.numbers(), 0
        backward = None if lossy is None else self.lossy_pass()
        if backward is not None:
            backward.note_overflow(end.overflows_elsewhere)
            backward.flush()
        if has_exchanged or numbers:
            self._engine.drain()
            vote = [] if backward is None else backward.vote()
            status, *joined = self._engine.maximum([failures.status(), *vote, *numbers])
            failures.take_status(status, end.where)
            if backward is not None and failures.error is None:
                failures.error = backward.take_votes(joined[: len(vote)])
            numbers, end.is_barrier = joined[len(vote) :], True
        has_failed = bool(status) or failures.error is not None
        self.backward = None
        if backward is not None and (size := backward.end(has_failed=has_failed)):
            context.counters.add_plain(size, self._peers.take_wait_s())
            context.count_ring(ALL_REDUCE, size, plain_size=0)
        if lossy is not None and lossy.outcome is not None:
            context.counters.note_outcome(lossy.outcome)
        if tuner.end_step(numbers, has_failed):
            self.buckets.keep_only(tuner.spec)
        context.count_step()
        if has_exchanged and not has_failed:
            self._check_link()
        if has_failed:
            end.outcome = Outcome.FAILED
            self._supervisor.fail_step()
        else:
            has_overflowed = backward is not None and backward.overflows
            end.outcome = Outcome.OVERFLOWED if has_overflowed else Outcome.APPLIED
            self._supervisor.finish(end)
