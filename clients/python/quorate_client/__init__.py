"""Distributed locks of quorate.

An agent (`quorate agent`) holds them for this process:

    import quorate_client

    with quorate_client.lock("jobs/nightly", wait=30) as lock:
        for row in rows:
            lock.check()
            write(row, lock.token)
"""

from __future__ import annotations

import http.client
import json
import os
import socket
import threading
import time
import warnings
from collections.abc import Iterator, Mapping
from contextlib import closing, contextmanager, suppress
from dataclasses import dataclass, field
from types import TracebackType
from typing import Any, Literal, NamedTuple
from urllib.parse import quote

__all__ = ["Agent", "Error", "HeldError", "Holder", "Lock", "LostError", "UnavailableError", "lock"]

# Seconds that the agent has for an answer, besides the time in the queue of a lock. It may have to wait for a quorum.
_ANSWER_TIME = 15.0
# The same for the state of a lock, which the agent knows itself.
_STATE_TIME = 2.0
# A clock that also runs while the machine is suspended, unlike `time.monotonic`.
_CLOCK: int = getattr(time, "CLOCK_BOOTTIME", time.CLOCK_MONOTONIC)


def _now_ms() -> int:
    return time.clock_gettime_ns(_CLOCK) // 1_000_000


class Error(Exception):
    """The agent has refused a request. The text is its explanation."""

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
    """Another holder kept the lock."""

    holder: Holder | None = None
    """The holder. `None` if it has just released the lock."""


class UnavailableError(Error):
    """No agent answers (kind `no-agent`), or it cannot grant locks now, mostly for lack of a quorum."""


class LostError(Error):
    """The lock is no longer held, and another holder may have it."""


def _to_error(problem: dict[str, Any]) -> Error:
    kind = problem["type"].rpartition(":")[2]
    if kind == "held":
        error = HeldError(problem["detail"], kind)
        holder = problem.get("holder")
        if holder:
            error.holder = Holder(holder["node"], holder.get("name"), int(holder["token"]))
        return error
    classes = {410: LostError, 503: UnavailableError}
    return classes.get(problem["status"], Error)(problem["detail"], kind)


@contextmanager
def _expect_answer() -> Iterator[None]:
    try:
        yield
    except (OSError, http.client.HTTPException, ValueError) as error:
        raise UnavailableError(f"the agent has not answered: {error}", "no-agent") from error


def _connect_socket(path: str | None, timeout: float | None) -> socket.socket:
    """Connects to the agent at this path, or else at the ones that `quorate lock` tries."""
    named = path or os.environ.get("QUORATE_SOCKET")
    runtime = os.environ.get("XDG_RUNTIME_DIR")
    user = f"{runtime}/quorate" if runtime else f"{os.environ.get('TMPDIR', '/tmp')}/quorate-{os.geteuid()}"
    errors = []
    for path in [named] if named else ["/run/quorate/agent.sock", f"{user}/agent.sock"]:
        stream = socket.socket(socket.AF_UNIX)
        stream.settimeout(timeout)
        try:
            stream.connect(path)
            return stream
        except OSError as error:
            stream.close()
            errors.append(f"{path}: {error.strerror or error}")
    detail = f"no agent answers ({'; '.join(errors)}): start one with `quorate agent`, or name its socket"
    raise UnavailableError(detail, "no-agent")


@dataclass(frozen=True)
class Agent:
    """The agent that holds a lock. Without arguments, it is the one that `quorate lock` uses on this machine."""

    socket: str | None = None
    """Path of its Unix socket."""
    address: str | None = None
    """`host:port`, to use TCP instead. No proxy may stand between, and the traffic is not encrypted."""
    token: str | None = field(default=None, repr=False)
    """The token that the agent requires over TCP."""

    def _connect(self, timeout: float | None) -> http.client.HTTPConnection:
        connection = http.client.HTTPConnection(self.address or "localhost", timeout=timeout)
        if self.address is None:
            connection.sock = _connect_socket(self.socket, timeout)
            return connection
        with _expect_answer():
            connection.connect()
        # Without these, a request in a queue would wait for ever if the machine of the agent has failed.
        connection.sock.setsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE, 1)
        for option, value in (("TCP_KEEPIDLE", 15), ("TCP_KEEPINTVL", 5), ("TCP_KEEPCNT", 3)):
            if hasattr(socket, option):
                connection.sock.setsockopt(socket.IPPROTO_TCP, getattr(socket, option), value)
        return connection

    def _send(
        self, connection: http.client.HTTPConnection, method: str, path: str, body: str | None = None
    ) -> http.client.HTTPResponse:
        headers = {"Authorization": f"Bearer {self.token.strip()}"} if self.token else {}
        with _expect_answer():
            connection.request(method, path, body, headers)
            response = connection.getresponse()
            if response.status == 200:
                return response
            problem = json.loads(response.read())
        raise _to_error(problem)


class Lock:
    """A lock that an agent holds for this process. `lock` returns it.

    It is held until `release`, or until this process and all that were forked from it have ended. All threads can use
    it. In a forked process, `check` works and `release` does nothing.
    """

    def __init__(
        self,
        agent: Agent,
        connection: http.client.HTTPConnection,
        stream: socket.socket,
        reports: http.client.HTTPResponse,
        granted: dict[str, Any],
    ) -> None:
        self.key: str = granted["key"]
        self.token = int(granted["token"])
        """Fencing token, higher than those of earlier holders. A store that compares tokens refuses a late writer."""
        self._agent = agent
        self._stream = stream
        self._process = os.getpid()
        self._is_released = threading.Lock()  # The first release acquires it for good.
        self._end: str | None = None  # Why the holder has to stop.
        self._deadline_ms = 0
        self._receive(granted)  # From now on, only the thread changes the deadline.
        stream.settimeout(None)
        threading.Thread(target=self._follow, args=[connection, reports], daemon=True).start()

    def check(self) -> float:
        """Returns the seconds until the next holder can get the lock, unless the agent renews it.

        Call it before each step of the work. The result can be the timeout of that step.

        Raises `LostError` if the lock was lost, or if the holder has to stop, for example after a revocation.
        """
        deadline_ms = self._deadline_ms
        # A forked process has no thread that follows the lock. Here, that thread may not have run for a while.
        if os.getpid() != self._process or deadline_ms <= _now_ms():
            deadline_ms = self._ask()
        left_ms = deadline_ms - _now_ms()
        if self._end or left_ms <= 0:
            reason = self._end or "its lease was not renewed"
            raise LostError(f"{self.key!r} is no longer held: {reason}", "lost")
        return left_ms / 1000

    def release(self) -> bool:
        """Releases the lock, and returns whether the cluster has confirmed the release. Later calls return `False`.

        After `True`, any process can take the lock. Without a quorum, the result is `False` after about 5 seconds: the
        work under the lock is valid, but the lock may stay taken until its lease ends.

        Raises `LostError` if another holder may have had the lock already.
        """
        if os.getpid() != self._process or not self._is_released.acquire(blocking=False):
            return False
        is_in_time = _now_ms() < self._deadline_ms
        try:
            return bool(self._request("DELETE", _ANSWER_TIME).get("confirmed"))
        except LostError:
            raise
        except Error as error:
            # The agent may have ended, or may still wait for a quorum. That does not matter if the work ended in time.
            if not (is_in_time and isinstance(error, UnavailableError)):
                self.check()
            return False
        finally:
            self._end = "it was released"
            with suppress(OSError):
                self._stream.shutdown(socket.SHUT_RDWR)

    def __enter__(self) -> Lock:
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        try:
            self.release()
        except LostError:
            # An error of the work is more important.
            if error is None:
                raise

    def _request(self, method: str, timeout: float) -> Any:
        with closing(self._agent._connect(timeout)) as connection, _expect_answer():
            path = f"/v1/leases/{self.token}?now_ms={_now_ms()}"
            return json.loads(self._agent._send(connection, method, path).read())

    def _ask(self) -> int:
        """Asks the agent for the deadline. Without an answer, the last one counts."""
        try:
            return self._read(self._request("GET", _STATE_TIME))
        except UnavailableError:
            return self._deadline_ms
        except Error as error:
            self._end = self._end or str(error)
            return 0

    def _follow(self, connection: http.client.HTTPConnection, reports: http.client.HTTPResponse) -> None:
        """Reads the reports of the agent until the lock is released or the agent has ended."""
        with closing(connection), reports, suppress(OSError, http.client.HTTPException, ValueError):
            for report in reports:
                self._receive(json.loads(report))

    def _receive(self, report: dict[str, Any]) -> None:
        if self._agent.address is None:
            self._deadline_ms = self._read(report)
        else:
            # The report counts from the time of the request, and the clocks of two machines drift apart.
            self._deadline_ms = self._ask()

    def _read(self, report: dict[str, Any]) -> int:
        """Returns the deadline in a report, and notes whether the holder has to stop."""
        if report["event"] in ("stop", "lost", "released"):
            self._end = self._end or report.get("detail", "it was released")
        return int(report.get("deadline_ms", 0))


def lock(
    key: str,
    *,
    wait: float | None = None,
    ttl: float | None = None,
    mode: Literal["exclusive", "shared"] = "exclusive",
    units: int = 1,
    capacity: int | None = None,
    priority: int = 0,
    metadata: Mapping[str, str] | None = None,
    agent: Agent = Agent(),
) -> Lock:
    """Takes a lock, and returns when it is held. A `with` statement releases it at the end.

    - `wait`: maximum seconds in the queue. With 0, the lock is taken only if it is free. Default: no limit.
    - `ttl`: seconds that others wait if this machine fails. Default: the agent's.
    - `mode`: `shared` shares the lock with all other holders in this mode.
    - `capacity`, `units`: take this many units of a semaphore. All its users give the same capacity.
    - `priority`: 0 to 255. Higher ones go first in the queue.
    - `metadata`: texts that are shown with the holder. At most 511 bytes.

    Raises `HeldError` if another holder kept the lock, `UnavailableError` without an agent or a quorum, and `Error` if
    the agent refuses an argument.
    """
    if units != 1 and capacity is None:
        raise ValueError("`units` needs `capacity`")
    if mode != "exclusive" and capacity is not None:
        raise ValueError(f"a lock with a capacity cannot have the mode {mode!r}")
    connection = agent._connect(None if wait is None else wait + _ANSWER_TIME)
    try:
        stream = connection.sock
        request = {
            "now_ms": _now_ms(),
            "wait_ms": None if wait is None else round(wait * 1000),
            "ttl_ms": None if ttl is None else round(ttl * 1000),
            "mode": mode if capacity is None else {"units": units, "capacity": capacity},
            "priority": priority,
            "metadata": dict(metadata or {}),
        }
        reports = agent._send(connection, "POST", f"/v1/locks/{quote(key)}", json.dumps(request))
        with _expect_answer():
            granted = json.loads(reports.readline())
        if "warning" in granted:
            warnings.warn(granted["warning"], stacklevel=2)
        return Lock(agent, connection, stream, reports, granted)
    except BaseException:
        connection.close()
        raise
