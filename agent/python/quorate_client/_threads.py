"""Blocking work that runs in threads under an asyncio lock."""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Callable, Iterable
from concurrent.futures import Future
from contextvars import ContextVar
from typing import TYPE_CHECKING, Any, Generic, TypeVar

from ._connection import synchronized

if TYPE_CHECKING:
    from ._lease import Lease

T = TypeVar("T")

_log = logging.getLogger("quorate_client")

current_call: ContextVar[Call[Any] | None] = ContextVar("quorate_call", default=None)
"""The call whose function runs in this context."""


class Call(Generic[T]):
    """One call of `aio.Lock.to_thread`, shared by its task and its thread."""

    _value: T

    def __init__(self, lock: Lease, function: Callable[[], T]) -> None:
        self.lock = lock
        self.is_abandoned = False
        """Whether the call was cancelled, or its lock's release has begun."""
        self.cue: BaseException | None = None
        """The latest exception with which `check` has told the function to stop."""
        self.ended: Future[None] = Future()
        """Completes when the function has ended. It belongs to no event loop, because a thread can outlive its loop."""
        self._function = function
        self._error: BaseException | None = None

    def run(self) -> None:
        """Calls the function and stores its result. The caller provides a context of its own."""
        current_call.set(self)
        try:
            # The work may have been told to stop while this call waited for a thread.
            self.lock.check()
            self._value = self._function()
        except BaseException as error:
            self._error = error

    def result(self) -> T:
        """Returns the ended function's result, or raises its exception."""
        if self._error is not None:
            raise self._error
        return self._value

    @synchronized
    def abandon(self) -> None:
        """Tells the function to stop. Its exception is logged, since it may no longer reach anyone."""
        if not self.is_abandoned:
            self.is_abandoned = True
            self.ended.add_done_callback(self._log_error)

    def _log_error(self, _: object) -> None:
        if self._error is not None and self._error is not self.cue:
            _log.error("a thread under lock %r failed after it was told to stop", self.lock.key, exc_info=self._error)


async def join(calls: Iterable[Call[Any]]) -> None:
    """Waits until the started `calls` have ended. A cancellation takes effect only then."""
    cancellation = None
    for call in calls:
        ended = asyncio.wrap_future(call.ended)
        while not ended.done():
            try:
                await asyncio.wait([ended])
            except asyncio.CancelledError as error:
                cancellation = error

    if cancellation is not None:
        raise cancellation
