"""Locks and scheduled jobs for asyncio. Waiting uses no threads, so any number of tasks can wait.

    async with quorate_client.aio.lock("orders/export", wait=30) as lock:
        lock.check()
        await write(row, lock.token)
        await lock.to_thread(upload, lock)

Cancelling a task removes its request from the queue, or releases its lock. Run blocking work with `Lock.to_thread`,
because a thread of `asyncio.to_thread` would go on without the lock.
"""

from __future__ import annotations

import asyncio
import os
import socket
import weakref
from collections.abc import AsyncIterator, Awaitable, Callable, Sequence
from contextlib import asynccontextmanager, suppress
from datetime import datetime
from functools import partial
from typing import TYPE_CHECKING, Any, TypeVar

from . import _once
from ._connection import synchronized
from ._errors import LostError
from ._lease import Lease, Options, Request, RunOptions, now_ms
from ._threads import Call, current_call, join
from ._waiter import Waiter

if TYPE_CHECKING:
    from typing_extensions import ParamSpec, Unpack

    P = ParamSpec("P")

T = TypeVar("T")

__all__ = ["Lock", "lock", "once"]

# For each task that runs the work of `once`, the task that waits for it. They count as one holder of locks.
_callers: weakref.WeakKeyDictionary[Any, object] = weakref.WeakKeyDictionary()


class _LoopWaiter(Waiter):
    """Waits in the running event loop."""

    def task(self) -> object:
        task = asyncio.current_task()
        return _callers.get(task, task) if task else None

    async def wait(self, seconds: float, stream: socket.socket | None = None, writes: bool = False) -> bool:
        loop = asyncio.get_running_loop()
        is_ready: asyncio.Future[bool] = loop.create_future()

        def wake(result: bool) -> None:
            if not is_ready.done():
                is_ready.set_result(result)

        descriptor = stream.fileno() if stream else None
        timer = loop.call_later(seconds, wake, False)
        try:
            if descriptor is not None:
                (loop.add_writer if writes else loop.add_reader)(descriptor, wake, True)
            return await is_ready
        finally:
            timer.cancel()
            if descriptor is not None:
                (loop.remove_writer if writes else loop.remove_reader)(descriptor)

    async def resolve(self, host: str | None, port: int) -> Sequence[tuple[Any, ...]]:
        return await asyncio.get_running_loop().getaddrinfo(host, port, type=socket.SOCK_STREAM)


class Lock(Lease):
    """A lock that an agent holds for this process until its `async with` block exits."""

    def __init__(self, options: Request) -> None:
        super().__init__(options)
        self._running: set[Call[Any]] = set()  # The calls that have a thread. The lock stays held for them.
        self._is_ending = False  # Whether the release has begun. No function starts after that.
        self._must_close = False  # Whether closing the lock was left to the last thread.

    async def to_thread(self, func: Callable[P, T], /, *args: P.args, **kwargs: P.kwargs) -> T:
        """Calls `func(*args, **kwargs)` like `asyncio.to_thread`, and keeps the lock until `func` has ended.

        A thread can't be interrupted, so `func` should call `check` before each step. If this call is cancelled, for
        example by a timeout, `check` raises `LostError` in its context. The cancellation takes effect when `func` has
        ended, or at once if `func` is still waiting for a thread, in which case it never starts. Other calls and the
        task itself can go on using the lock.

        Releasing the lock or leaving its block tells all remaining threads to stop in the same way, and waits for them.
        If a block is left through `KeyboardInterrupt` or `SystemExit`, the last thread releases the lock instead.

        An exception that `func` raises after it was told to stop goes to the `quorate_client` logger, unless it came
        from `check`. Work that is run by `once` can't succeed if one of its calls was cancelled or left running.

        Raises the exception of `func`, or that of `check` if the work has to stop before `func` starts.
        """
        if self._is_ending:
            raise self._release_error()

        call = Call(self, partial(func, *args, **kwargs))
        self._unfinished_calls += 1
        try:
            await asyncio.to_thread(self._run, call)
        except BaseException as error:
            call.abandon()
            # Waiting here also keeps the task's other locks, and keeps a retry from running beside this thread.
            if isinstance(error, asyncio.CancelledError) and call in self._running:
                await join([call])
            raise
        self._unfinished_calls -= 1
        return call.result()

    def check(self) -> float:
        """Like `quorate_client.Lock.check`. It also raises `LostError` in a thread whose `to_thread` was cancelled."""
        call = current_call.get()
        if call is not None and call.lock is not self:
            call = None

        try:
            if self._is_ending:
                raise self._release_error()
            left = super().check()
            if call is not None and call.is_abandoned:
                raise LostError(f"the thread under {self.key!r} has to stop: its call was cancelled", "cancelled")
            return left
        except (LostError, TimeoutError) as error:
            if call is not None:
                call.cue = error
            raise

    async def release(self) -> bool:
        """Releases the lock early, like `quorate_client.Lock.release`. Cancellation also releases it.

        It first tells the threads of `to_thread` to stop, and waits for them.
        """
        try:
            return bool(await self._release(_LoopWaiter()))
        finally:
            self._close()

    def _release_error(self) -> LostError:
        self._interrupt("it was released")
        return self._loss()

    def _run(self, call: Call[Any]) -> None:
        """Runs a call in its thread."""
        # The call is registered before its first check. So whoever stops it either finds it here, or fails that check.
        self._add_call(call)
        try:
            call.run()
        finally:
            self._remove_call(call)
            call.ended.set_result(None)

    @synchronized
    def _add_call(self, call: Call[Any]) -> None:
        self._running.add(call)

    @synchronized
    def _remove_call(self, call: Call[Any]) -> None:
        self._running.remove(call)
        if self._must_close:
            self._close()

    @synchronized
    def _stop_calls(self) -> list[Call[Any]]:
        """Tells all calls to stop, and returns those that have a thread."""
        self._is_ending = True
        for call in self._running:
            call.abandon()
        return list(self._running)

    async def _release(self, waiter: Waiter, outcome: str = "") -> bool | None:
        # A forked process has neither the lock nor the threads.
        if os.getpid() == self._process:
            await join(self._stop_calls())
        return await super()._release(waiter, outcome)

    @synchronized
    def _mark_closed(self) -> None:
        if self._stop_calls():
            self._must_close = True
            # The holder may now wait for this key again, which is no deadlock.
            self._end = self._end or "it was released"
        else:
            super()._mark_closed()


@asynccontextmanager
async def lock(key: str, **options: Unpack[Options]) -> AsyncIterator[Lock]:
    """Holds a lock for the duration of an `async with` block. Options and errors are as for `quorate_client.lock`.

    There is no `cancel` option; cancel the task instead. Losing the lock does not cancel the task, so call `check`.
    """
    held = Lock(Request(key, **options))
    try:
        await held._acquire(_LoopWaiter())
        try:
            yield held
        except (Exception, asyncio.CancelledError):
            # The work's own exception takes precedence.
            with suppress(LostError):
                await held.release()
            raise
        await held.release()
    finally:
        held._close()


async def once(
    key: str,
    work: Callable[[Lock], Awaitable[object]],
    *,
    due: datetime | float | None = None,
    within: float | None = None,
    retry: bool = False,
    catch_up: bool = False,
    timeout: float | None = None,
    **options: Unpack[RunOptions],
) -> bool:
    """Awaits `work(lock)` unless another host has done this run, like `quorate_client.once`.

    The work runs in a task of its own. A cancelled run counts as interrupted, even if `work` catches the cancellation,
    so the next host retries it. When `timeout` expires, the work is cancelled and the run fails with `TimeoutError`.

    The lock is kept until the threads of `Lock.to_thread` have ended. If `work` returns although such a call was
    cancelled or is still running, the run counts as interrupted, and this raises `LostError`.
    """

    async def limited(held: Lock) -> None:
        try:
            await _run_work(held, work, timeout)
        except asyncio.TimeoutError as error:
            if held._time_limit_ms <= now_ms() + 1:
                raise held._timeout() from error
            raise

    plan = _once.to_plan(due, within, timeout, catch_up)
    held = Lock(Request(key, **options))
    try:
        if not await _once.begin(held, _LoopWaiter(), plan):
            return False
        await _once.run(held, _LoopWaiter(), limited, retry, timeout)
        return True
    finally:
        held._close()


async def _run_work(held: Lock, work: Callable[[Lock], Awaitable[object]], timeout: float | None) -> None:
    """Runs the work of `once` in its own task, which separates a cancellation of the run from those within the work."""
    failure: BaseException | None = None

    async def run() -> None:
        nonlocal failure
        _callers[asyncio.current_task()] = held._task
        try:
            await work(held)
        except (Exception, KeyboardInterrupt, SystemExit) as error:
            # A task would pass the last two straight to the event loop, before the run is recorded.
            failure = error

    try:
        # Unlike a task, `gather` stays cancelled if the work catches the cancellation.
        await asyncio.gather(asyncio.wait_for(run(), timeout))
    except asyncio.CancelledError:
        held._interrupt("its run was cancelled")
        if failure is None:
            raise

    if failure is not None:
        raise failure
