"""The errors of this package."""

from __future__ import annotations

import re
from typing import Any, NamedTuple


class Error(Exception):
    """A request has failed. The text is the explanation, mostly that of the agent."""

    def __init__(self, detail: str, kind: str = "") -> None:
        super().__init__(detail)
        self.kind = kind
        """The kind of the error, such as `no-quorum`. The document of the HTTP interface lists them."""


class Holder(NamedTuple):
    """The holder of a lock."""

    node: str
    name: str | None
    token: int


class HeldError(Error):
    """Another holder kept the lock: for longer than `wait`, or until the next run of a job was due (kind `replaced`)."""

    holder: Holder | None = None
    """The holder. `None` if it has just released the lock."""


class UnavailableError(Error):
    """No agent answers (kind `no-agent`), or it cannot grant locks now, mostly for lack of a quorum.

    With the kind `no-files`, this process has too many open files. A lock needs two sockets.
    """


class LostError(Error):
    """The lock is no longer held, and another holder may have it."""


class FailedError(Error):
    """The run of a job has failed in an earlier attempt, and is not repeated (kind `failed`)."""


class CancelledError(Error):
    """The event `cancel` has ended a blocking wait (kind `cancelled`)."""


class DeadlockError(Error):
    """The request would wait forever, because its own thread or task holds the lock (kind `deadlock`)."""


def printable(text: object) -> str:
    """Returns a text of another process without control characters, which could change a terminal."""
    return "".join(character if character.isprintable() else "\ufffd" for character in str(text))


def to_number(value: object) -> int:
    """Returns a token or a time of the agent. Raises `ValueError` unless it consists of at most 19 digits."""
    if not re.fullmatch("[0-9]{1,19}", str(value)):
        raise ValueError("token or time is not a number")
    return int(str(value))


def to_error(problem: dict[str, Any]) -> Error:
    """Converts a problem document of the agent."""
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
