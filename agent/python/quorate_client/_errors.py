"""The exceptions raised by this package."""

from __future__ import annotations

import re
from typing import Any, NamedTuple


class Error(Exception):
    """A request failed. The message explains why, and usually comes from the agent."""

    def __init__(self, detail: str, kind: str = "") -> None:
        super().__init__(detail)
        self.kind = kind
        """The error kind, such as `no-quorum`. The HTTP interface documentation lists the kinds."""


class Holder(NamedTuple):
    """The holder of a lock."""

    node: str
    name: str | None
    token: int


class HeldError(Error):
    """Another holder kept the lock for longer than `wait`, or until the job's next run was due (kind `replaced`)."""

    holder: Holder | None = None
    """The holder, or `None` if it has just released the lock."""


class UnavailableError(Error):
    """No agent is responding (kind `no-agent`), or it cannot grant locks right now, usually for lack of a quorum.

    The `no-files` kind means that this process has too many open files. A lock needs two sockets.
    """


class LostError(Error):
    """The lock is no longer held, and another holder may have it."""


class FailedError(Error):
    """An earlier attempt at this run failed, and the run is not being retried (kind `failed`)."""


class CancelledError(Error):
    """A blocking wait was cancelled through the `cancel` event (kind `cancelled`)."""


class DeadlockError(Error):
    """The request would wait forever, because its own thread or task holds the lock (kind `deadlock`)."""


def printable(text: object) -> str:
    """Replaces control characters in text from another process, since they could alter the terminal's state."""
    return "".join(character if character.isprintable() else "\ufffd" for character in str(text))


def to_number(value: object) -> int:
    """Parses a token or time sent by the agent. Raises `ValueError` unless it consists of at most 19 digits."""
    if not re.fullmatch("[0-9]{1,19}", str(value)):
        raise ValueError("token or time is not a number")
    return int(str(value))


def to_error(problem: dict[str, Any]) -> Error:
    """Converts a problem document from the agent into an exception."""
    kind = str(problem["type"]).rpartition(":")[2]
    detail = printable(problem["detail"])
    if kind == "held":
        error = HeldError(detail, kind)
        holder = problem.get("holder")
        if holder:
            error.holder = Holder(holder["node"], holder.get("name"), to_number(holder["token"]))
        return error
    if kind == "replaced":
        return HeldError(detail, kind)
    if kind == "failed":
        return FailedError(detail, kind)
    classes = {410: LostError, 503: UnavailableError}
    return classes.get(problem["status"], Error)(detail, kind)
