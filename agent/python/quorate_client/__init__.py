"""Distributed locks of quorate.

An agent (`quorate agent`) holds them for this process:

    import quorate_client

    with quorate_client.lock("orders/export", wait=30) as lock:
        for row in rows:
            lock.check()
            write(row, lock.token)

`once` does a planned job on one of several hosts. `quorate_client.aio` has both functions for asyncio.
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
    """The attribute `__exit__` of a lock. It lets the lock notice the end of a `with` block without being called.

    Python can run a signal handler at the start of `__exit__`, where no `try` catches its exception. A signal waits for
    that point if it arrives during the last operation of the block, which can be long. So each `with` statement gets a
    callable of its own, which only the statement refers to, and `__enter__` closes the lock when that callable is gone.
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
    """A lock that an agent holds for this process. `lock` returns it. All threads can use it.

    It is held until `release`, or until this process ends. If nothing refers to it any longer, it is released with a
    `RuntimeWarning`. In a forked process, `release` and the end of a `with` block do nothing.
    """

    _exit: weakref.ref[Any] | None = None

    def release(self) -> bool:
        """Releases the lock, and returns whether the cluster has confirmed the release. Later calls return `False`.

        After `True`, any process can take the lock. Without a quorum, the result is `False` after about 5 seconds: the
        work under the lock is valid, but the lock may stay taken until its lease ends.

        Raises `LostError` if another holder may have had the lock already.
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
            # An error of the work is more important.
            if error is None:
                raise
        finally:
            # A signal handler can raise before `release` has begun.
            self._close()


def lock(key: str, *, cancel: threading.Event | None = None, **options: Unpack[Options]) -> Lock:
    """Takes a lock, and returns when it is held. A `with` statement releases it at the end.

    - `wait`: maximum seconds in the queue. With 0, the lock is taken only if it is free. Default: no limit.
    - `cancel`: an event with which another thread or a signal handler ends the wait, within 50 ms.
    - `ttl`: seconds that others wait if this machine fails. Default: the agent's.
    - `mode`: `"shared"` shares the lock with all other holders in this mode. Default: `"exclusive"`.
    - `capacity`, `units`: take this many units (default 1) of a semaphore. All its users give the same capacity.
    - `priority`: 0 (default) to 255. Higher ones go first in the queue.
    - `metadata`: texts that are shown with the holder, besides `pid` and `command`. At most 14 pairs and 420 bytes,
      with 3 more bytes for each pair.
    - `inherit`: with `True`, forked processes keep the lock if this process dies, and can call `check`.
    - `agent`: the `Agent` that holds the lock. Default: the agent on this machine.

    Any exception during the wait, also one from a signal handler, gives up the place in the queue. If the agent
    restarts, the request is sent again within `wait`, and joins the end of the queue.

    Raises `HeldError` if another holder kept the lock, `UnavailableError` without an agent or a quorum,
    `CancelledError` after `cancel`, `DeadlockError` if the wait has no limit and this thread holds the lock, and
    `Error` if the agent refuses an argument.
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
    timeout: float | None = None,
    cancel: threading.Event | None = None,
    **options: Unpack[RunOptions],
) -> bool:
    """Calls `work(lock)` under the lock `key`, unless another host has done this run. Returns whether it was called.

    - `due`: the time for which the run is planned, as a `datetime` or in seconds since 1970. All hosts give the same
      time. Default: the present minute.
    - `within`: instead of `due`, skip the run if a finished run began less than this many seconds before the call.
    - `retry`: with `True`, the next host or the next attempt repeats the run if it fails.
    - `timeout`: seconds after which the run fails. `lock.check()` then raises `TimeoutError`. In the main thread, the
      work gets that exception wherever it is, unless the program has a handler for SIGALRM.
    - `wait`, `cancel`, `ttl`, `priority`, `metadata`, `inherit`, `agent`: as for `lock`.

    The run has succeeded if `work` returns or calls `sys.exit(0)`, and has failed after another exception. It is
    interrupted, and the next host repeats it, if this process dies, after `KeyboardInterrupt` or `sys.exit` in a signal
    handler, if `lock.check()` has raised `LostError`, or if `work` raises after the loss of the lock. If the cluster does
    not confirm the record, there is a `RuntimeWarning`.

    Raises the exception of `work`, the errors of `lock`, `LostError` if the lock was lost, and `FailedError` if the run
    has failed before and is not repeated. So `False` means that this run or a later one has succeeded.
    """

    async def call(held: Lock) -> None:
        with _once.alarm(held, timeout):
            result = work(held)
        if inspect.isawaitable(result):
            raise _once.NotStartedError("`work` is asynchronous; use `quorate_client.aio.once` instead")
        if inspect.isgenerator(result) or inspect.isasyncgen(result):
            raise _once.NotStartedError("`work` is a generator, so its body was not run")

    plan = _once.to_plan(due, within, timeout)
    held = Lock(Request(key, **options))
    try:
        if not block_on(_once.begin(held, Waiter(cancel), plan)):
            return False
        block_on(_once.run(held, Waiter(), call, retry, timeout))
        return True
    finally:
        held._close()
