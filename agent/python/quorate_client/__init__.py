"""Distributed locks backed by quorate.

An agent (`quorate agent`) holds them for this process:

    import quorate_client

    with quorate_client.lock("orders/export", wait=30) as lock:
        for row in rows:
            lock.check()
            write(row, lock.token)

`once` runs a scheduled job on one of several hosts. `quorate_client.aio` has asyncio versions of both functions.
"""

from __future__ import annotations

import inspect
import threading
import weakref
from collections.abc import Callable
from datetime import datetime
from functools import partial
from types import TracebackType
from typing import TYPE_CHECKING, Any

from . import _once, aio
from ._connection import Agent
from ._errors import CancelledError, DeadlockError, Error, FailedError, HeldError, Holder, LostError, UnavailableError
from ._lease import Lease, Options, Request, RunOptions
from ._waiter import Waiter, block_on

if TYPE_CHECKING:
    from typing_extensions import Unpack

__all__ = [
    "Agent",
    "CancelledError",
    "DeadlockError",
    "Error",
    "FailedError",
    "HeldError",
    "Holder",
    "Lock",
    "LostError",
    "UnavailableError",
    "aio",
    "lock",
    "once",
]


class _WatchedExit:
    """A descriptor for `Lock.__exit__` that detects the end of a `with` block even if the method never runs.

    Python can run a signal handler on entry to `__exit__`, where no `try` can catch its exception. A signal that
    arrives during the block's last operation, which may take a long time, is deferred until that point. Each `with`
    statement therefore gets its own callable, which nothing else references, and `__enter__` arranges for the lock to
    be closed when that callable is destroyed.
    """

    def __init__(self, method: Callable[..., None]) -> None:
        self._method = method

    def __get__(self, lock: Lock | None, owner: object = None) -> Callable[..., None]:
        if lock is None:
            return self._method
        bound = partial(self._method, lock)
        lock._exit = weakref.ref(bound)
        return bound


class Lock(Lease):
    """A lock that an agent holds for this process, as returned by `lock`. It can be used from any thread.

    The lock is held until `release` is called or this process exits. If it is no longer referenced, it is released with
    a `RuntimeWarning`. In a forked process, calling `release` or leaving a `with` block does nothing.
    """

    _exit: weakref.ref[Any] | None = None

    def release(self) -> bool:
        """Releases the lock and returns whether the cluster confirmed the release. Subsequent calls return `False`.

        Once this returns `True`, any process can acquire the lock. Without a quorum, it returns `False` after about 5
        seconds: the work done under the lock is valid, but the lock may remain held until its lease expires.

        Raises `LostError` if another holder may already have acquired the lock.
        """
        try:
            return bool(block_on(self._release(Waiter())))
        finally:
            self._close()

    def __enter__(self) -> Lock:
        if self._exit and (bound := self._exit()):
            weakref.finalize(bound, self._close).atexit = False
        return self

    @_WatchedExit
    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        try:
            self.release()
        except LostError:
            # The work's own exception takes precedence.
            if error is None:
                raise
        finally:
            # A signal handler can raise before `release` starts.
            self._close()


def lock(key: str, *, cancel: threading.Event | None = None, **options: Unpack[Options]) -> Lock:
    """Acquires a lock, blocking until it is held. In a `with` statement, the lock is released when the block exits.

    - `wait`: the maximum number of seconds to wait, in the queue or for an agent that is not running yet. If 0, the
      lock is acquired only if it is free. Default: no limit, but a missing agent is an error at once.
    - `cancel`: an event that another thread or a signal handler can set to cancel the wait within 50 ms.
    - `ttl`: how long others have to wait if this machine fails, in seconds. Default: the agent's setting.
    - `mode`: `"shared"` shares the lock with all other holders in this mode. Default: `"exclusive"`.
    - `capacity`, `units`: acquire `units` (default 1) of a semaphore. All its users must pass the same `capacity`.
    - `priority`: 0 (default) to 255. Requests with a higher priority go first in the queue.
    - `metadata`: strings to show with the holder, in addition to `pid` and `command`. Limited to 14 pairs and 420
      bytes, counting 3 bytes of overhead per pair.
    - `inherit`: if `True`, forked processes can call `check`, and they keep the lock if this process dies. With
      `multiprocessing`, start them from `multiprocessing.get_context("fork")` while the lock is held. No other start
      method passes the lock on, and from Python 3.14 on, `fork` is not the default.
    - `agent`: the `Agent` that holds the lock. Default: the agent on this machine.

    Any exception during the wait, including one from a signal handler, removes the request from the queue. If the agent
    restarts, the request is retried until `wait` runs out, and goes to the back of the queue.

    Raises `HeldError` if another holder kept the lock, `UnavailableError` if there is no agent or no quorum,
    `CancelledError` if `cancel` is set, `DeadlockError` if the wait has no limit and the caller already holds the
    lock, and `Error` if the agent rejects an argument.
    """
    held = Lock(Request(key, **options))
    try:
        block_on(held._acquire(Waiter(cancel)))
        return held
    except BaseException:
        held._close()
        raise


def once(
    key: str,
    work: Callable[[Lock], object],
    *,
    due: datetime | float | None = None,
    within: float | None = None,
    retry: bool = False,
    catch_up: bool = False,
    timeout: float | None = None,
    cancel: threading.Event | None = None,
    **options: Unpack[RunOptions],
) -> bool:
    """Calls `work(lock)` under the lock `key`, unless another host has done this run. Returns whether it was called.

    - `due`: the time the run is scheduled for, as a `datetime` or in seconds since 1970. All hosts must pass the
      same time. Default: the current minute.
    - `within`: an alternative to `due`. Skips the run if a finished run started less than this many seconds before the
      call.
    - `retry`: if `True`, a failed run is retried by the next host or on the next attempt.
    - `catch_up`: if `True`, the work runs even if the cluster may have forgotten that this run has finished, as after a
      restart of all agents. Otherwise such a run is skipped, with an `Error` of kind `forgotten`.
    - `timeout`: the number of seconds after which the run fails. `lock.check()` then raises `TimeoutError`. In the main
      thread, that exception also interrupts the work at any point, unless the program has its own SIGALRM handler.
    - `wait`, `cancel`, `ttl`, `priority`, `metadata`, `inherit`, `agent`: the same as for `lock`.

    The run succeeds if `work` returns or calls `sys.exit(0)`, and fails if it raises any other exception. It counts as
    interrupted, and the next host retries it, if this process dies, on `KeyboardInterrupt`, if a signal handler calls
    `sys.exit`, if `lock.check()` has raised `LostError`, or if `work` raises after the lock is lost. A `RuntimeWarning`
    is issued if the cluster does not confirm that the run was recorded.

    Propagates any exception from `work`. Also raises the same errors as `lock`, `LostError` if the lock was lost, and
    `FailedError` if the run has already failed and is not being retried. A return value of `False` therefore means that
    this run or a later one has succeeded.
    """

    async def call(held: Lock) -> None:
        with _once.alarm(held, timeout):
            result = work(held)
        if inspect.isawaitable(result):
            raise _once.NotStartedError("`work` is asynchronous; use `quorate_client.aio.once` instead")
        if inspect.isgenerator(result) or inspect.isasyncgen(result):
            raise _once.NotStartedError("`work` is a generator, so its body was not run")

    plan = _once.to_plan(due, within, timeout, catch_up)
    held = Lock(Request(key, **options))
    try:
        if not block_on(_once.begin(held, Waiter(cancel), plan)):
            return False
        block_on(_once.run(held, Waiter(), call, retry, timeout))
        return True
    finally:
        held._close()
