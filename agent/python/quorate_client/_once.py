"""A single run of a scheduled job, shared by the blocking and asyncio APIs."""

from __future__ import annotations

import os
import signal
import threading
import time
import traceback
import warnings
from collections.abc import Awaitable, Callable, Iterator
from contextlib import contextmanager, suppress
from dataclasses import replace
from datetime import datetime
from typing import TypeVar
from urllib.parse import quote

from ._errors import Error, LostError, UnavailableError
from ._lease import LATE_RECORD, RETRY_TIME, Lease, now_ms
from ._waiter import Waiter

L = TypeVar("L", bound=Lease)

# Maximum seconds to wait in the queue for a late record. A new cluster grants no locks for `max_ttl` (30 s).
_RECORD_TIME = 60.0
# The query parameters that a release uses to record a run's outcome.
_SUCCEEDED = "&outcome=succeeded"
_FAILED = "&outcome=failed&finished=true"
_FAILED_WITH_RETRY = "&outcome=failed"
_INTERRUPTED = "&outcome=interrupted"
# The agent keeps less than this of an error's text, and limits the length of a URL.
_MAX_ERROR = 1000


class NotStartedError(TypeError):
    """The work has the wrong type and was not run."""


def to_plan(due: datetime | float | None, within: float | None, timeout: float | None, catch_up: bool) -> dict[str, int]:
    """Validates a run's arguments and returns the request fields that identify the run."""
    if timeout is not None and not 0 < timeout <= 1e8:
        raise ValueError(f"`timeout` must be greater than 0 and at most 100,000,000 seconds, got {timeout}")
    if within is not None:
        if due is not None:
            raise ValueError("`due` and `within` cannot be combined")
        return {"within_ms": round(within * 1000), "catch_up": bool(catch_up)}
    if due is None:
        due = time.time() // 60 * 60
    return {"due_ms": round((due.timestamp() if isinstance(due, datetime) else due) * 1000), "catch_up": bool(catch_up)}


async def begin(lease: Lease, waiter: Waiter, plan: dict[str, int]) -> bool:
    """Waits for the job's lock. Returns `False` if the run has already succeeded."""
    try:
        await lease._acquire(waiter, plan)
    except Error as error:
        if error.kind == "finished":
            return False
        raise
    return True


async def run(
    lease: L, waiter: Waiter, work: Callable[[L], Awaitable[object]], retry: bool, timeout: float | None
) -> None:
    """Runs the work, records its outcome, and releases the lock."""
    if timeout is not None:
        lease._time_limit_ms = now_ms() + timeout * 1000
    try:
        try:
            await work(lease)
        except SystemExit as error:
            # The work may have caught the exception that cut it short.
            if _outcome(error, retry) == _SUCCEEDED:
                _check_time_limit(lease)
            raise
        _check_time_limit(lease)
    except BaseException as error:
        # The work's own exception takes precedence over the loss of the lock.
        with suppress(LostError):
            if not isinstance(error, GeneratorExit):
                await _end(lease, waiter, _outcome(error, retry), must_check=True, error=error)
        # If the lock was lost, `sys.exit(0)` must not report success.
        if _outcome(error, retry) == _SUCCEEDED and lease._was_told_to_stop and os.getpid() == lease._process:
            raise lease._loss() from None
        raise
    await _end(lease, waiter, _SUCCEEDED, must_check=lease._options.inherit)


def _check_time_limit(lease: Lease) -> None:
    if lease._has_timed_out or lease._time_limit_ms <= now_ms():
        raise lease._timeout()


@contextmanager
def alarm(lease: Lease, timeout: float | None) -> Iterator[None]:
    """Raises `TimeoutError` in blocking work after `timeout`, if this is the main thread and SIGALRM is unused."""
    is_main = threading.current_thread() is threading.main_thread()
    if timeout is None or not is_main or signal.getsignal(signal.SIGALRM) != signal.SIG_DFL:
        yield
        return

    def on_alarm(*_: object) -> None:
        raise lease._timeout()

    signal.signal(signal.SIGALRM, on_alarm)
    try:
        signal.setitimer(signal.ITIMER_REAL, timeout)
        yield
    finally:
        try:
            signal.setitimer(signal.ITIMER_REAL, 0)
        finally:
            signal.signal(signal.SIGALRM, signal.SIG_DFL)


def _outcome(error: BaseException, retry: bool) -> str:
    """Returns the outcome of a run whose work raised `error`."""
    if _is_interruption(error):
        return _INTERRUPTED
    if isinstance(error, SystemExit) and error.code in (None, 0):
        return _SUCCEEDED
    return _FAILED_WITH_RETRY if retry or isinstance(error, NotStartedError) else _FAILED


def _describe(error: BaseException) -> str:
    """Returns the query parameter with the text that `quorate jobs` shows for a failed run."""
    text = "".join(traceback.format_exception_only(type(error), error)).strip()
    return "&error=" + quote(text[:_MAX_ERROR], errors="replace")


def _is_interruption(error: BaseException) -> bool:
    """Returns whether the work was interrupted externally. Its cleanup may since have raised another exception."""
    seen: list[BaseException] = []
    link: BaseException | None = error
    while link is not None and not any(link is other for other in seen):
        if isinstance(link, KeyboardInterrupt) or (isinstance(link, SystemExit) and _is_from_signal_handler(link)):
            return True
        seen.append(link)
        link = link.__context__
    # Any other exception that is neither an `Exception` nor a `SystemExit` is a cancellation.
    return not isinstance(error, (Exception, SystemExit))


def _is_from_signal_handler(error: BaseException) -> bool:
    """Returns whether an exception has passed through a signal handler.

    A handler is passed the frame it interrupted, which is also its caller. Checking for this detects even handlers that
    have uninstalled themselves, as Celery's do.
    """
    handlers = [getattr(signal.getsignal(number), "__code__", None) for number in signal.valid_signals()]
    caller = None
    for frame, _ in traceback.walk_tb(error.__traceback__):
        values = list(frame.f_locals.values())
        values += [item for value in values if type(value) is tuple for item in value]
        if frame.f_code in handlers or (caller is not None and any(value is caller for value in values)):
            return True
        caller = frame
    return False


async def _end(lease: Lease, waiter: Waiter, outcome: str, must_check: bool, error: BaseException | None = None) -> None:
    """Ends a run.

    `must_check` is true if losing the lock could have stopped the work without this process calling `check`. That
    happens if a store rejected the token, or if a forked process called `check`.
    """
    if os.getpid() != lease._process:
        return
    if outcome != _INTERRUPTED and must_check:
        with suppress(LostError, TimeoutError):
            await lease._check(waiter)
    if outcome == _SUCCEEDED and lease._unfinished_calls:
        lease._interrupt("the run was interrupted, because a call of `to_thread` was cancelled or left running")
    if lease._was_told_to_stop:
        # The work may have stopped early, even if it returned normally.
        await lease._release(waiter, _INTERRUPTED)
        raise lease._loss()
    report = outcome
    if error is not None and outcome in (_FAILED, _FAILED_WITH_RETRY):
        report += _describe(error)
    is_recorded = await lease._release(waiter, report)
    if outcome not in (_SUCCEEDED, _FAILED):
        return
    if is_recorded is None:
        lease._close()
        is_recorded = await _record_late(lease, waiter, report)
    if not is_recorded:
        text = f"the run of {lease.key!r} finished but may not have been recorded, so another host may repeat it"
        warnings.warn(text, RuntimeWarning)


async def _record_late(finished: Lease, waiter: Waiter, outcome: str) -> bool:
    """Records a run through the next agent, after the agent that held its lock has exited.

    The lock remains held until its lease expires. A top-priority request then acquires it ahead of the other hosts.
    """
    options = replace(finished._options, agent=finished._agent, priority=255, wait=_RECORD_TIME)
    options = replace(options, inherit=False, metadata={LATE_RECORD: "true"})
    while True:
        lease = Lease(options)
        # This loop waits for the next agent, but only for as long as the finished run's lease lasts.
        lease._waits_for_agent = False
        try:
            if not await begin(lease, waiter, {"due_ms": finished._due_ms}):
                return True
            return bool(await lease._release(waiter, outcome))
        except Error as error:
            if error.kind == "failed":
                return True
            if not isinstance(error, UnavailableError) or finished._deadline_ms <= now_ms():
                return False
        finally:
            lease._close()
        await waiter.wait(RETRY_TIME)
