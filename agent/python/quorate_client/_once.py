"""One run of a planned job, for blocking calls and for asyncio."""

from __future__ import annotations

import os
import time
import warnings
from collections.abc import Awaitable, Callable
from contextlib import suppress
from dataclasses import replace
from datetime import datetime
from typing import TypeVar

from ._errors import Error, LostError, UnavailableError
from ._lease import LATE_RECORD, RETRY_TIME, Lease, now_ms
from ._waiter import Waiter

L = TypeVar("L", bound=Lease)

# Maximum seconds in the queue for a late record. A new cluster grants no locks for `max_ttl` (30 s).
_RECORD_TIME = 60.0


class NotStartedError(TypeError):
    """The work has the wrong type, and has not run."""


def to_plan(due: datetime | float | None, within: float | None) -> dict[str, int]:
    """Returns the fields of the request that name the run."""
    if within is not None:
        if due is not None:
            raise ValueError("`due` and `within` cannot be combined")
        return {"within_ms": round(within * 1000)}
    if due is None:
        due = time.time() // 60 * 60
    return {"due_ms": round((due.timestamp() if isinstance(due, datetime) else due) * 1000)}


async def begin(lease: Lease, waiter: Waiter, plan: dict[str, int]) -> bool:
    """Waits for the lock of the job. Returns `False` if the run is skipped."""
    try:
        await lease._acquire(waiter, plan)
    except Error as error:
        if error.kind == "finished":
            return False
        raise
    return True


async def run(lease: L, waiter: Waiter, work: Callable[[L], Awaitable[object]], retry: bool) -> None:
    """Does the work, records the run if it counts as finished, and releases the lock."""
    try:
        await work(lease)
    except BaseException as error:
        # An error of the work is more important than the loss of the lock.
        with suppress(LostError):
            if not isinstance(error, GeneratorExit):
                await _end(lease, waiter, _is_finished(error, retry), must_check=True)
        raise
    await _end(lease, waiter, True, must_check=lease._options.inherit)


def _is_finished(error: BaseException, retry: bool) -> bool:
    """Returns whether a run counts as finished after its work has raised `error`."""
    if isinstance(error, SystemExit):
        return not (retry and error.code)
    # The other exceptions, such as a cancellation, have interrupted the work from outside.
    return isinstance(error, Exception) and not isinstance(error, NotStartedError) and not retry


async def _end(lease: Lease, waiter: Waiter, is_finished: bool, must_check: bool) -> None:
    """Ends a run. `must_check` is whether a loss can have ended the work without a call of `check` in this process.

    That happens if a store has refused the token, or if a forked process has called `check`.
    """
    if os.getpid() != lease._process:
        return
    if is_finished and must_check:
        with suppress(LostError):
            await lease._check(waiter)
    if lease._has_reported_loss:
        # The work may have stopped early, even if it has returned normally.
        await lease._release(waiter)
        raise lease._loss()
    is_recorded = await lease._release(waiter, is_finished)
    if not is_finished:
        return
    if is_recorded is None:
        lease._close()
        is_recorded = await _record_late(lease, waiter)
    if not is_recorded:
        text = f"the run of {lease.key!r} has finished, but may not be recorded: another host may repeat it"
        warnings.warn(text, RuntimeWarning)


async def _record_late(finished: Lease, waiter: Waiter) -> bool:
    """Records a run at the next agent, after the agent that held its lock has ended.

    The lock stays taken until its lease ends. A request with the highest priority then gets it before the other hosts.
    """
    options = replace(finished._options, priority=255, wait=_RECORD_TIME, inherit=False, metadata={LATE_RECORD: "true"})
    while True:
        lease = Lease(options)
        try:
            if not await begin(lease, waiter, {"due_ms": finished._due_ms}):
                return True
            return bool(await lease._release(waiter, is_finished=True))
        except Error as error:
            if not isinstance(error, UnavailableError) or finished._deadline_ms <= now_ms():
                return False
        finally:
            lease._close()
        await waiter.wait(RETRY_TIME)
