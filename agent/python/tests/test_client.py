"""Tests against real agents.

`QUORATE` is the path to the executable:

    cargo build -p quorate-cli
    QUORATE=../../target/debug/quorate python3 -m unittest discover tests

The tests for eventlet and gevent are skipped unless those packages are installed.
"""

from __future__ import annotations

import asyncio
import errno
import importlib.util
import itertools
import json
import os
import pickle
import random
import re
import resource
import select
import signal
import socket
import subprocess
import sys
import tempfile
import textwrap
import threading
import time
import unittest
import warnings
from collections.abc import Awaitable
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from contextvars import ContextVar, copy_context
from pathlib import Path
from typing import Any, Callable
from unittest import mock

PACKAGE = Path(__file__).parent.parent
sys.path.insert(0, str(PACKAGE))

import quorate_client  # noqa: E402
from quorate_client import (  # noqa: E402
    Agent,
    CancelledError,
    DeadlockError,
    Error,
    FailedError,
    HeldError,
    Lock,
    LostError,
    UnavailableError,
    aio,
)
from quorate_client._connection import Connection, _close_idle, request  # noqa: E402

# In seconds. Longer than any step takes on a busy machine.
TIMEOUT = 60


class RunningAgent:
    """An agent running in its own process."""

    def __init__(self, folder: Path, name: str, *args: str) -> None:
        self.socket = str(folder / f"{name}.sock")
        self.log = folder / f"{name}.log"
        command = [os.environ.get("QUORATE", "quorate"), "agent", "--socket", self.socket, *args]
        with self.log.open("w") as log:
            self.process = subprocess.Popen(command, stderr=log)
        wait_until(lambda: "socket" in self.log.read_text(), "the agent listens")

    def kill(self) -> None:
        self.process.kill()
        self.process.wait()


def wait_until(check: Callable[[], bool], what: str) -> None:
    end = time.monotonic() + TIMEOUT
    while not check():
        if time.monotonic() > end:
            raise TimeoutError(what)
        time.sleep(0.01)


def run_interrupted(point: int, handler: Callable[[], object], work: Callable[[], object]) -> bool:
    """Runs `work`, invoking `handler` at call number `point`. Returns whether `work` made that many calls."""

    # Python runs signal handlers on function entry and after calls.
    def count(_frame: object, event: str, _argument: object) -> None:
        nonlocal point
        point -= event in ("call", "c_return")
        if point == 0:
            sys.setprofile(None)
            handler()

    sys.setprofile(count)
    try:
        work()
    finally:
        sys.setprofile(None)
    return point <= 0


def command(*args: str) -> str:
    """Runs the `quorate` command and returns its output."""
    return subprocess.check_output([os.environ.get("QUORATE", "quorate"), *args], text=True)


def rows(key: str, kind: str) -> Any:
    """Returns the `holders` or `waiters` of a lock."""
    return json.loads(command("locks", "show", key, "--json"))[kind]


def wait_for_loss(lock: Lock | aio.Lock) -> LostError:
    """Calls `check` until it raises."""
    end = time.monotonic() + TIMEOUT
    while time.monotonic() < end:
        try:
            lock.check()
        except LostError as error:
            return error
        time.sleep(0.01)
    raise TimeoutError("the loss of the lock")


def start_client(socket: str, work: str, inherit: bool = False) -> subprocess.Popen[str]:
    """Starts a process that acquires the lock `k` and runs `work` under it."""
    script = f"import os, time, quorate_client\nwith quorate_client.lock('k', ttl=30, {inherit=}) as lock:\n  {work}"
    environment = {**os.environ, "PYTHONPATH": str(PACKAGE), "PYTHONWARNINGS": "ignore", "QUORATE_SOCKET": socket}
    return subprocess.Popen([sys.executable, "-c", script], env=environment, stdout=subprocess.PIPE, text=True)


class AgentTest(unittest.TestCase):
    """Tests that share an agent."""

    folder: Path
    agent: RunningAgent
    tcp: Agent

    @classmethod
    def setUpClass(cls) -> None:
        folder = tempfile.TemporaryDirectory()
        cls.addClassCleanup(folder.cleanup)
        cls.folder = Path(folder.name)
        token = cls.folder / "token"
        token.write_text("secret\n")
        cls.agent = cls.start("agent", "--dev", "--http", "127.0.0.1:0", "--http-token-file", str(token))
        wait_until(lambda: "try: quorate lock" in cls.agent.log.read_text(), "the agent has printed its address")
        address = re.search("http://(.*)/", cls.agent.log.read_text())
        assert address
        cls.tcp = Agent(address=address[1], token="secret\n")

    @classmethod
    def start(cls, name: str, *args: str) -> RunningAgent:
        agent = RunningAgent(cls.folder, name, *args)
        cls.addClassCleanup(agent.kill)
        return agent

    def setUp(self) -> None:
        # Every lock from a `--dev` agent comes with a warning.
        filters = warnings.catch_warnings()
        filters.__enter__()
        self.addCleanup(filters.__exit__, None, None, None)
        warnings.simplefilter("ignore", UserWarning)
        warnings.simplefilter("ignore", DeprecationWarning)
        os.environ["QUORATE_SOCKET"] = self.agent.socket


class ClientTest(AgentTest):
    def revoke(self, lock: Lock) -> None:
        command("locks", "revoke", lock.key)

    def test_processes_never_overlap(self) -> None:
        # A second process in the block would fail to create the folder.
        inside = self.folder / "inside"
        work = f"os.mkdir({str(inside)!r}); time.sleep(0.05); os.rmdir({str(inside)!r}); print(lock.token)"
        clients = [start_client(self.agent.socket, work) for _ in range(5)]
        tokens = [client.communicate(timeout=TIMEOUT)[0] for client in clients]
        self.assertEqual([client.returncode for client in clients], [0] * 5)
        self.assertEqual(len(set(tokens)), 5)

    def test_lock_of_killed_process_is_free_at_once(self) -> None:
        client = start_client(self.agent.socket, "print(lock.token, flush=True); time.sleep(1000)")
        assert client.stdout
        token = int(client.stdout.readline())
        client.kill()
        client.communicate()
        # Its lease lasts longer than this request waits.
        with quorate_client.lock("k", wait=15) as lock:
            self.assertGreater(lock.token, token)

    def test_paused_waiter_passes_lock_on_and_asks_again(self) -> None:
        with quorate_client.lock("k"):
            client = start_client(self.agent.socket, "print(lock.check() > 4)")
            wait_until(lambda: len(rows("k", "waiters")) == 1, "the client waits")
            client.send_signal(signal.SIGSTOP)
            # An earlier grant would need no confirmation.
            time.sleep(0.2)
        try:
            quorate_client.lock("k", wait=TIMEOUT).release()
        finally:
            client.send_signal(signal.SIGCONT)
        self.assertEqual(client.communicate()[0], "True\n")

    def test_lock_is_renewed(self) -> None:
        self.wait_for_renewal(Agent())

    def test_lock_over_tcp_is_renewed(self) -> None:
        self.wait_for_renewal(self.tcp)

    def wait_for_renewal(self, agent: Agent) -> None:
        with quorate_client.lock("renewed", ttl=5, agent=agent) as lock:
            time.sleep(0.5)
            left = lock.check()
            wait_until(lambda: lock.check() > left, "a renewal")

    def test_check_raises_after_agent_was_killed(self) -> None:
        agent = self.start("killed", "--dev")
        lock = quorate_client.lock("k", ttl=3, agent=Agent(agent.socket))
        lock.check()
        agent.kill()
        time.sleep(3)
        self.assertRaisesRegex(LostError, "not renewed", lock.check)
        self.assertRaises(LostError, lock.release)

    def test_only_holder_gets_another_lock_when_agent_drains(self) -> None:
        running = self.start("draining", "--dev", "--drain", "5m")
        agent = Agent(running.socket)
        with quorate_client.lock("k", agent=agent):
            running.process.terminate()
            wait_until(lambda: "waiting up to" in running.log.read_text(), "the agent drains")
            with quorate_client.lock("other", wait=0, agent=agent):
                pass
            child = os.fork()
            if child == 0:
                with suppress(BaseException):
                    quorate_client.lock("other", wait=0, agent=agent).release()
                    os._exit(0)
                os._exit(1)
            self.assertEqual(os.waitpid(child, 0)[1], 0)
            for wait in 0, 0.3:
                self.assertRaisesRegex(UnavailableError, "stop", quorate_client.lock, "k", wait=wait, agent=agent)
        self.assertEqual(running.process.wait(TIMEOUT), 0)

    def test_waiter_reaches_next_agent_when_agent_restarts(self) -> None:
        for end in signal.SIGTERM, signal.SIGKILL:
            with self.subTest(end=end), ThreadPoolExecutor() as threads:
                first = self.start(end.name, "--dev", "--drain", "5m")
                os.environ["QUORATE_SOCKET"] = first.socket
                with quorate_client.lock("k", ttl=30):
                    waiter = threads.submit(quorate_client.once, "k", Lock.check, within=1, wait=TIMEOUT)
                    wait_until(lambda: len(rows("k", "waiters")) == 1, "the request waits")
                    first.process.send_signal(end)
                    if end == signal.SIGTERM:
                        wait_until(lambda: "waiting up to" in first.log.read_text(), "the agent drains")
                first.process.wait(TIMEOUT)
                # Without the old socket, the next agent does not wait for the lease to expire.
                Path(first.socket).unlink(missing_ok=True)
                self.start(end.name, "--dev")
                self.assertTrue(waiter.result())

    def test_socket_variable_is_trimmed(self) -> None:
        with mock.patch.dict(os.environ, QUORATE_SOCKET=f" {self.agent.socket}\r\n"):
            self.assertTrue(quorate_client.lock("trimmed").release())

    def test_free_lock_needs_no_confirmation(self) -> None:
        for agent in Agent(), self.tcp:
            with self.subTest(agent=agent), mock.patch("quorate_client._lease.request", wraps=request) as asked:
                for _ in range(50):
                    with quorate_client.lock("k", agent=agent) as lock:
                        self.assertGreater(lock.check(), 4)
                # On a busy machine, a grant can take too long.
                self.assertLess([call.args[2] for call in asked.call_args_list].count("PUT"), 50)

    def test_locks_use_connections_again(self) -> None:
        for agent in Agent(), self.tcp:
            with self.subTest(agent=agent), mock.patch("socket.socket", wraps=socket.socket) as created:
                for _ in range(50):
                    self.assertTrue(quorate_client.lock("k", wait=0, agent=agent).release())
                # Without reuse, each lock needs three sockets. On a busy machine, a response's end can arrive late.
                self.assertLess(created.call_count, 60)

    def test_first_request_reaches_next_agent_when_idle_connections_are_closed(self) -> None:
        for _ in range(2):
            agent = self.start("restarted", "--dev")
            self.assertTrue(quorate_client.lock("k", wait=0, agent=Agent(agent.socket)).release())
            agent.kill()
            os.unlink(agent.socket)

    def test_lock_fails_at_once_when_agent_of_idle_connections_has_ended(self) -> None:
        agent = self.start("ended", "--dev")
        quorate_client.lock("k", agent=Agent(agent.socket)).release()
        agent.kill()
        with self.assertRaises(quorate_client.UnavailableError) as raised:
            quorate_client.lock("k", agent=Agent(agent.socket))
        self.assertEqual(raised.exception.kind, "no-agent")

    def test_limited_wait_includes_the_start_of_the_agent(self) -> None:
        agent = Agent(str(self.folder / "late.sock"))
        began = time.monotonic()
        with self.assertRaises(UnavailableError) as raised:
            quorate_client.lock("k", wait=0.5, agent=agent)
        self.assertEqual(raised.exception.kind, "no-agent")
        self.assertGreater(time.monotonic() - began, 0.45)

        async def take_in_task() -> None:
            async with aio.lock("task", wait=TIMEOUT, agent=agent) as lock:
                lock.check()

        with ThreadPoolExecutor() as threads:
            blocking = threads.submit(quorate_client.lock, "k", wait=TIMEOUT, agent=agent)
            task = threads.submit(asyncio.run, take_in_task())
            time.sleep(0.5)
            self.start("late", "--dev")
            self.assertTrue(blocking.result().release())
            task.result()

    def test_request_is_repeated_when_idle_connection_breaks_during_request(self) -> None:
        lock = quorate_client.lock("k")
        quorate_client.lock("other").release()
        take_idle, broken = Connection._take_idle, []

        def take_and_break(connection: Connection) -> bool:
            is_taken = take_idle(connection)
            if is_taken and connection._socket:
                connection._socket.shutdown(socket.SHUT_RDWR)
                broken.append(connection)
            return is_taken

        with mock.patch.object(Connection, "_take_idle", take_and_break):
            self.assertTrue(lock.release())
            self.assertEqual(len(broken), 1)
            self.assertTrue(quorate_client.lock("k", wait=0).release())
        self.assertGreater(len(broken), 1)

    def test_check_reports_loss_when_signal_handler_releases_lock(self) -> None:
        def check() -> None:
            with suppress(LostError):
                lock.check()

        for point in itertools.count(1):
            lock = quorate_client.lock("k", wait=TIMEOUT)
            if not run_interrupted(point, lock.release, check):
                break
        self.assertTrue(lock.release())

    def test_run_fails_when_process_has_no_file_for_second_socket(self) -> None:
        _close_idle()
        open_socket, count = socket.socket, 0

        def open_one(family: int) -> socket.socket:
            nonlocal count
            count += 1
            if count == 2:
                raise OSError(errno.EMFILE, "Too many open files")
            return open_socket(family)

        # A run is always confirmed.
        with mock.patch("socket.socket", open_one), self.assertRaises(UnavailableError) as raised:
            quorate_client.once("no files", Lock.check)
        self.assertEqual(raised.exception.kind, "no-files")

    def test_lock_is_taken_when_signal_handler_uses_idle_connections(self) -> None:
        def handler() -> None:
            self.assertTrue(quorate_client.lock("handler", wait=TIMEOUT).release())

        locks: list[Lock] = []
        for point in itertools.count(1):
            has_more = run_interrupted(point, handler, lambda: locks.append(quorate_client.lock("k", wait=TIMEOUT)))
            self.assertTrue(locks.pop().release())
            if not has_more:
                break

    def test_lock_on_used_connection_is_free_at_once_when_process_is_killed(self) -> None:
        work = "lock.release(); again = quorate_client.lock('k', ttl=30); print(flush=True); time.sleep(600)"
        with start_client(self.agent.socket, work) as client:
            assert client.stdout
            client.stdout.readline()
            client.kill()
        quorate_client.lock("k", wait=15).release()

    def test_check_raises_when_another_thread_has_begun_release(self) -> None:
        agent = self.start("paused", "--dev")
        lock = quorate_client.lock("k", ttl=30, agent=Agent(agent.socket))
        agent.process.send_signal(signal.SIGSTOP)
        with ThreadPoolExecutor() as threads:
            release = threads.submit(lock.release)
            wait_for_loss(lock)
            agent.process.send_signal(signal.SIGCONT)
            self.assertTrue(release.result())

    def test_lock_is_free_when_release_is_interrupted_and_child_has_inherited(self) -> None:
        lock = quorate_client.lock("inherited", inherit=True)
        child = os.fork()
        if child == 0:
            time.sleep(TIMEOUT)
            os._exit(0)
        self.addCleanup(os.waitpid, child, 0)
        self.addCleanup(os.kill, child, signal.SIGKILL)
        with mock.patch("select.poll", side_effect=KeyboardInterrupt):
            self.assertRaises(KeyboardInterrupt, lock.release)
        quorate_client.lock("inherited", wait=15).release()

    def test_release_is_unconfirmed_when_agent_ends_after_work(self) -> None:
        agent = self.start("ended", "--dev", "--drain", "0s")
        lock = quorate_client.lock("k", ttl=30, agent=Agent(agent.socket))
        agent.process.terminate()
        wait_for_loss(lock)
        agent.kill()
        self.assertIs(lock.release(), False)

    def test_revoked_lock_is_lost_and_can_be_released(self) -> None:
        for agent in Agent(), self.tcp:
            with self.subTest(agent=agent), quorate_client.lock("revoked", ttl=30, agent=agent) as lock:
                self.revoke(lock)
                self.assertRegex(str(wait_for_loss(lock)), "revoked")
            # The release was in time, so the next holder need not wait for the lease to expire.
            quorate_client.lock("revoked", wait=15).release()

    def test_late_renewal_is_not_a_loss(self) -> None:
        with quorate_client.lock("late") as lock:
            # As if the latest renewal report had not arrived yet.
            lock._deadline_ms = 0
            lock.check()

    def test_forked_process_never_releases_and_can_check_only_when_it_inherits(self) -> None:
        for inherit in False, True:
            with self.subTest(inherit=inherit), quorate_client.lock("forked", inherit=inherit) as lock:
                child = os.fork()
                if child == 0:
                    code = 1
                    with suppress(BaseException), lock:
                        lock.check()
                        code = 0
                    os._exit(code)
                self.assertEqual(os.waitpid(child, 0)[1] == 0, inherit)
                self.assertRaises(HeldError, quorate_client.lock, "forked", wait=0)
                lock.check()

    def test_child_keeps_lock_of_killed_parent_only_when_it_inherits(self) -> None:
        work = "os.fork() or print(os.getpid(), flush=True); time.sleep(100)"
        for inherit in False, True:
            client = start_client(self.agent.socket, work, inherit)
            assert client.stdout
            child = int(client.stdout.readline())
            client.kill()
            client.wait()
            try:
                if inherit:
                    self.assertRaises(HeldError, quorate_client.lock, "k", wait=0.5)
                else:
                    quorate_client.lock("k", wait=15).release()
            finally:
                os.kill(child, signal.SIGKILL)
                client.stdout.close()
        quorate_client.lock("k", wait=15).release()

    def test_multiprocessing_worker_keeps_lock_of_killed_parent_only_when_it_is_forked(self) -> None:
        blocks = re.findall("```python\n(.*?)```", (PACKAGE / "README.md").read_text(), re.DOTALL)
        example = next(block for block in blocks if "inherit=True" in block)
        # Only a forked process can be given the lock itself.
        control = example.replace('"fork"', '"forkserver"').replace("(lock,)", "(None,)")
        header = """
            import multiprocessing, os, time, quorate_client

            def export(lock):
                if lock:
                    lock.check()
                print(os.getpid(), flush=True)
                time.sleep(1000)

            if __name__ == "__main__":
        """
        script = self.folder / "export.py"
        environment = {**os.environ, "PYTHONPATH": str(PACKAGE), "PYTHONWARNINGS": "ignore"}

        for program in example, control:
            script.write_text(textwrap.dedent(header) + textwrap.indent(program, "    "))
            with subprocess.Popen([sys.executable, script], env=environment, stdout=subprocess.PIPE) as parent:
                assert parent.stdout
                worker = int(parent.stdout.readline())
                parent.kill()
            try:
                if program is example:
                    self.assertRaises(HeldError, quorate_client.lock, "orders/export", wait=0.5)
                else:
                    quorate_client.lock("orders/export", wait=TIMEOUT).release()
            finally:
                os.kill(worker, signal.SIGKILL)
            quorate_client.lock("orders/export", wait=TIMEOUT).release()

    def test_holder_shows_pid_and_command(self) -> None:
        with mock.patch("sys.argv", ["/opt/export.py", "--password=x"]), quorate_client.lock("shown"):
            metadata = rows("shown", "holders")[0]["metadata"]
        self.assertEqual(metadata, {"command": "/opt/export.py", "pid": str(os.getpid())})

    def test_wait_is_refused_when_own_thread_holds_lock(self) -> None:
        with quorate_client.lock("own"):
            self.assertRaises(DeadlockError, quorate_client.lock, "own", agent=Agent(self.agent.socket))
            self.assertRaises(DeadlockError, quorate_client.lock, "own", mode="shared")
            other = threading.Thread(target=lambda: quorate_client.lock("own").release())
            other.start()
            wait_until(lambda: len(rows("own", "waiters")) == 1, "the other thread waits")
        other.join()
        with quorate_client.lock("own", mode="shared"), quorate_client.lock("own", mode="shared"):
            self.assertRaises(DeadlockError, quorate_client.lock, "own")

    def test_requests_wait_for_each_other_when_they_share_a_pooled_thread(self) -> None:
        with ThreadPoolExecutor(1) as pool:
            first = pool.submit(copy_context().run, quorate_client.lock, "pooled").result(TIMEOUT)
            second = pool.submit(copy_context().run, quorate_client.lock, "pooled")
            wait_until(lambda: second.done() or len(rows("pooled", "waiters")) == 1, "the second request waits")
            first.release()
            with second.result(TIMEOUT) as lock:
                self.assertGreater(lock.token, first.token)

    def test_blocking_wait_is_refused_when_it_would_stop_the_holders_event_loop(self) -> None:
        async def acquire() -> Lock:
            return quorate_client.lock("looped")

        async def main() -> None:
            with await asyncio.create_task(acquire()), self.assertRaises(DeadlockError):
                await asyncio.create_task(acquire())

        asyncio.run(main())

    def test_queue_is_left_when_wait_is_cancelled_or_interrupted(self) -> None:
        def interrupt(*_: object) -> None:
            raise TimeoutError(errno.ETIMEDOUT, "from the handler")

        self.addCleanup(signal.signal, signal.SIGUSR1, signal.signal(signal.SIGUSR1, interrupt))
        cancel = threading.Event()
        main = threading.get_ident()

        def when_queued(end: Callable[[], None]) -> None:
            wait_until(lambda: len(rows("ended", "waiters")) == 1, "the request waits")
            end()

        ends: dict[type[Exception], Callable[[], None]] = {
            TimeoutError: lambda: signal.pthread_kill(main, signal.SIGUSR1),
            CancelledError: cancel.set,
        }
        with quorate_client.lock("ended"):
            for error, end in ends.items():
                threading.Thread(target=when_queued, args=[end]).start()
                try:
                    quorate_client.lock("ended", wait=TIMEOUT, cancel=cancel)
                except error:
                    # The traceback is still alive here, so the garbage collector cannot help.
                    wait_until(lambda: not rows("ended", "waiters"), "the queue is empty")

    def test_lock_is_freed_when_exception_comes_at_any_call(self) -> None:
        # Python runs signal handlers on function entry and after calls.
        point = calls = 0
        kept: list[Lock] = []

        def interrupt(_frame: object, event: str, _argument: object) -> None:
            nonlocal calls
            calls -= event in ("call", "c_return")
            if calls == 0:
                raise KeyboardInterrupt

        def hold() -> None:
            sys.setprofile(interrupt)
            try:
                with quorate_client.lock("any", wait=TIMEOUT) as lock:
                    # Like a variable in a script, this keeps the garbage collector from helping.
                    kept[:] = [lock]
            finally:
                sys.setprofile(None)

        warnings.simplefilter("ignore")
        while calls <= 0:
            calls = point = point + 1
            with mock.patch("sys.unraisablehook", lambda _: None), suppress(KeyboardInterrupt):
                hold()
            quorate_client.lock("any", wait=15).release()

    def test_other_threads_go_on_when_signal_handler_raises_during_check(self) -> None:
        class Expired(Exception):
            pass

        def expire(*_: object) -> None:
            raise Expired

        self.addCleanup(signal.signal, signal.SIGALRM, signal.signal(signal.SIGALRM, expire))
        # A signal can come between the creation of a coroutine and its start.
        warnings.filterwarnings("ignore", "coroutine .* was never awaited")
        delays = random.Random(1)
        with quorate_client.lock("signals") as lock:
            # Only real signals reach every point at which the interpreter runs a handler.
            for _ in range(2000):
                with suppress(Expired):
                    signal.setitimer(signal.ITIMER_REAL, delays.uniform(0.0001, 0.001))
                    while True:
                        lock.check()

        other = threading.Thread(target=lambda: quorate_client.lock("other thread").release(), daemon=True)
        other.start()
        other.join(TIMEOUT)
        self.assertFalse(other.is_alive())

    def test_lock_is_released_with_warning_when_nothing_refers_to_it(self) -> None:
        with self.assertWarnsRegex(RuntimeWarning, "no longer referenced"):
            quorate_client.lock("forgotten")
        quorate_client.lock("forgotten", wait=15).release()

    def test_default_socket_is_refused_when_another_user_owns_it(self) -> None:
        runtime = self.folder / "runtime"
        (runtime / "quorate").mkdir(parents=True)
        path = runtime / "quorate" / "agent.sock"
        os.link(self.agent.socket, path)
        with mock.patch.dict(os.environ, QUORATE_SOCKET="", XDG_RUNTIME_DIR=str(runtime)):
            quorate_client.lock("owner").release()
            if os.geteuid() == 0:
                os.chown(path.parent, 1002, 1002)
            with mock.patch("os.geteuid", return_value=os.geteuid() + 1):
                self.assertRaisesRegex(UnavailableError, "another user", quorate_client.lock, "owner")

    def test_answer_is_refused_when_it_has_wrong_form(self) -> None:
        answers = {
            b'{"event":"granted","token":"1; drop table orders"}\n': "token",
            b'{"event":"granted","token":"1","deadline_ms":Infinity}\n': "not a number",
            b'{"type":"held","detail":"","holder":{"node":"","token":"x"}}\n': "token",
            b'{"type":"lost","detail":"","status":[]}\n': "malformed",
            b"<html>\n" * 20_000: "too long",
            b"<html>\n": "incomplete",
        }

        def answer(body: bytes) -> None:
            with server.accept()[0] as stream, suppress(OSError):
                stream.recv(4096)
                stream.sendall(b"HTTP/1.0 200 OK\r\n\r\n" + body)

        path = str(self.folder / "false.sock")
        with socket.socket(socket.AF_UNIX) as server:
            server.bind(path)
            server.listen()
            for body, reason in answers.items():
                threading.Thread(target=answer, args=[body]).start()
                self.assertRaisesRegex(UnavailableError, reason, quorate_client.lock, "k", agent=Agent(path))

    def test_second_release_does_nothing(self) -> None:
        with quorate_client.lock("released") as lock:
            self.assertIs(lock.release(), True)
            self.assertRaisesRegex(LostError, "released", lock.check)
            with quorate_client.lock("released", wait=0):
                lock.release()
                self.assertRaises(HeldError, quorate_client.lock, "released", wait=0)

    def test_modes(self) -> None:
        with quorate_client.lock("shared", mode="shared"), quorate_client.lock("shared", mode="shared", wait=0):
            self.assertRaises(HeldError, quorate_client.lock, "shared", wait=0)
        quorate_client.lock("shared", wait=15).release()
        with quorate_client.lock("units", capacity=3, units=2), quorate_client.lock("units", capacity=3, wait=0):
            self.assertRaises(HeldError, quorate_client.lock, "units", capacity=3, wait=0)
        self.assertRaises(ValueError, quorate_client.lock, "units", units=2)
        self.assertRaises(ValueError, quorate_client.lock, "units", mode="shared", capacity=2)

    def test_error_names_holder(self) -> None:
        with quorate_client.lock("held") as lock:
            for wait in 0, 0.1:
                with self.subTest(wait=wait), self.assertRaisesRegex(HeldError, "held by") as caught:
                    quorate_client.lock("held", wait=wait)
                # Process pools pickle exceptions.
                error = pickle.loads(pickle.dumps(caught.exception))
                self.assertEqual((error.kind, error.holder.token), ("held", lock.token))

    def test_each_error_has_its_class(self) -> None:
        key = self.folder / "key"
        key.write_text("11" * 32)
        options = ["--eligible", "--cluster-size", "3", "--bind", "127.0.0.1:0", "--key-file", str(key)]
        lonely = Agent(self.start("lonely", *options).socket)
        assert self.tcp.address
        for agent, options_of_lock, error, kind in (
            (Agent(str(self.folder / "none")), {}, UnavailableError, "no-agent"),
            (Agent(address="127.0.0.1:1"), {}, UnavailableError, "no-agent"),
            (lonely, {"wait": 0}, UnavailableError, "no-quorum"),
            (Agent(address=self.tcp.address, token="wrong"), {}, Error, "unauthorized"),
            (Agent(), {"ttl": 0.5}, Error, "bad-request"),
            (Agent(), {"wait": -1}, Error, "bad-request"),
            (Agent(), {"metadata": {"long": "x" * 2**20}}, Error, "bad-request"),
        ):
            with self.subTest(agent=agent, options=list(options_of_lock)), self.assertRaises(error) as caught:
                quorate_client.lock("k", agent=agent, **options_of_lock)
            self.assertEqual((type(caught.exception), caught.exception.kind), (error, kind))

    def test_limits_of_agent_are_warnings(self) -> None:
        with self.assertWarnsRegex(UserWarning, "this machine only"):
            quorate_client.lock("warned").release()


class GreenTest(AgentTest):
    """The blocking client among green threads, and among ordinary ones for comparison."""

    def take_turns(self, patch: str) -> None:
        script = f"""
{patch}
import os, resource, threading, time, quorate_client

# The standard `select` refuses descriptors from 1024 on.
resource.setrlimit(resource.RLIMIT_NOFILE, (2048, resource.getrlimit(resource.RLIMIT_NOFILE)[1]))
while os.open(os.devnull, os.O_RDONLY) < 1024:
    pass

def add(agent):
    global count
    with quorate_client.lock("green", agent=agent, cancel=threading.Event()) as lock:
        seen = count
        time.sleep(0.01)
        lock.check()
        count = seen + 1

count = 0
agents = [quorate_client.Agent(), quorate_client.Agent(address={self.tcp.address!r}, token={self.tcp.token!r})]
threads = [threading.Thread(target=add, args=[agent]) for agent in agents * 5]
for thread in threads:
    thread.start()
for thread in threads:
    thread.join()

# Waiting for a missing agent is a wait without a socket.
try:
    quorate_client.lock("green", wait=0.3, agent=quorate_client.Agent({str(self.folder / "none")!r}))
except quorate_client.UnavailableError:
    print(count)
"""
        if 0 <= resource.getrlimit(resource.RLIMIT_NOFILE)[1] < 2048:
            self.skipTest("needs 2048 open files")
        path = os.pathsep.join([str(PACKAGE), *sys.path])
        environment = {**os.environ, "PYTHONPATH": path, "PYTHONWARNINGS": "ignore"}
        output = subprocess.check_output([sys.executable, "-c", script], env=environment, text=True, timeout=TIMEOUT)
        self.assertEqual(output, "10\n")

    def test_threads_take_turns(self) -> None:
        self.take_turns("")

    @unittest.skipUnless(importlib.util.find_spec("eventlet"), "needs eventlet")
    def test_threads_take_turns_under_eventlet(self) -> None:
        self.take_turns("import eventlet; eventlet.monkey_patch()")

    @unittest.skipUnless(importlib.util.find_spec("gevent"), "needs gevent")
    def test_threads_take_turns_under_gevent(self) -> None:
        self.take_turns("import gevent.monkey; gevent.monkey.patch_all()")

    def test_lock_works_when_select_has_no_poll(self) -> None:
        # This is how eventlet leaves the module.
        with mock.patch.dict(vars(select)):
            del select.poll
            for agent in Agent(), self.tcp:
                with quorate_client.lock("no poll", agent=agent):
                    self.assertRaises(HeldError, quorate_client.lock, "no poll", wait=0.1, agent=agent)
            self.assertRaises(UnavailableError, quorate_client.lock, "k", wait=0.1, agent=Agent(str(self.folder / "none")))


class ResponseTest(unittest.TestCase):
    def test_lines_and_end_are_found_however_the_response_is_split(self) -> None:
        self.addCleanup(_close_idle)
        for seed in range(300):
            choices = random.Random(seed)
            is_chunked = seed % 2 == 0
            count = choices.randint(1, 3) if is_chunked else 1
            sent = [{"key": "\n{" * choices.randrange(3), "number": number} for number in range(count)]
            lines = [json.dumps(value).encode() + b"\n" for value in sent]
            if is_chunked:
                chunks = b"".join(b"%x\r\n%s\r\n" % (len(line), line) for line in [*lines, b""])
                response = b"HTTP/1.1 200 OK\r\nTransfer-Encoding: chunked\r\n\r\n" + chunks
            else:
                response = b"HTTP/1.1 200 OK\r\ncontent-length: %d\r\n\r\n%s" % (len(lines[0]), lines[0])

            ours, theirs = socket.socketpair()
            with self.subTest(seed=seed), ours, theirs:
                ours.setblocking(False)
                connection, received = Connection(Agent()), []
                connection._replace_socket(ours)
                while response:
                    self.assertIs(connection._socket, ours)
                    response = response[theirs.send(response[: choices.randint(1, 40)]) :]
                    received += list(iter(connection.receive, None))
                    if received:
                        connection.keep()
                self.assertEqual((received, connection._socket), (sent, None))
            _close_idle()


class OnceTest(AgentTest):
    def test_run_is_skipped_when_it_has_finished(self) -> None:
        runs: list[Any] = []
        before = time.time() // 60 * 60
        self.assertTrue(quorate_client.once("job", lambda lock: runs.append(lock.due)))
        self.assertFalse(quorate_client.once("job", runs.append, due=runs[0]))
        self.assertFalse(quorate_client.once("job", runs.append, within=3600, agent=self.tcp))
        self.assertEqual(len(runs), 1)
        self.assertIn(runs[0].timestamp() - before, (0, 60))
        self.assertTrue(quorate_client.once("job", runs.append, within=0, agent=self.tcp))

    def test_failed_run_is_repeated_only_when_retried_or_interrupted(self) -> None:
        cases = [(OSError, False, False), (OSError, True, True), (KeyboardInterrupt, False, True)]
        for due, (error, retry, is_repeated) in enumerate(cases):
            with self.subTest(error=error, retry=retry):
                work = mock.Mock(side_effect=error)
                self.assertRaises(error, quorate_client.once, "fails", work, due=due, retry=retry)
                if is_repeated:
                    self.assertTrue(quorate_client.once("fails", Lock.check, due=due))
                else:
                    self.assertRaises(FailedError, quorate_client.once, "fails", Lock.check, due=due)

    def test_exception_of_failed_run_is_listed(self) -> None:
        work = mock.Mock(side_effect=OSError("a&b=c \udcff " + "\u20ac" * 100_000))
        self.assertRaises(OSError, quorate_client.once, "listed", work, due=1)
        error = json.loads(command("jobs", "ls", "listed", "--json"))["failure"]["error"]
        self.assertTrue(error.startswith("OSError: a&b=c ? \u20ac"), error)

    def test_run_from_before_the_start_of_the_cluster_needs_catch_up(self) -> None:
        with mock.patch.dict(os.environ, QUORATE_INSECURE="true", QUORATE_MAX_TTL="5s"):
            agent = Agent(self.start("new", "--eligible", "--cluster-size", "1", "--bind", "127.0.0.1:0").socket)
        with self.assertRaises(quorate_client.Error) as skipped:
            quorate_client.once("k", Lock.check, due=1, ttl=5, agent=agent)
        self.assertEqual(skipped.exception.kind, "forgotten")
        self.assertTrue(quorate_client.once("k", Lock.check, due=1, ttl=5, catch_up=True, agent=agent))

    def test_outcome_of_exit_depends_on_its_code_and_on_its_source(self) -> None:
        def removes_itself(*_: object) -> None:
            signal.signal(signal.SIGUSR1, signal.SIG_DFL)
            sys.exit(0)

        def raise_signal(_: Lock) -> None:
            signal.raise_signal(signal.SIGUSR1)

        self.addCleanup(signal.signal, signal.SIGUSR1, signal.SIG_DFL)
        cases: list[tuple[Any, Any, str]] = [
            (signal.SIG_DFL, lambda _: sys.exit(0), "succeeded"),
            (signal.SIG_DFL, lambda _: sys.exit(2), "failed"),
            (lambda number, frame: sys.exit(0), raise_signal, "interrupted"),
            (removes_itself, raise_signal, "interrupted"),
        ]
        for due, (handler, work, outcome) in enumerate(cases):
            signal.signal(signal.SIGUSR1, handler)
            self.assertRaises(SystemExit, quorate_client.once, "exits", work, due=due)
            self.assertEqual(json.loads(command("jobs", "ls", "exits", "--json"))["outcome"], outcome, due)

    def test_run_fails_when_it_exceeds_its_time_limit(self) -> None:
        def check_for_ever(lock: Lock) -> None:
            while lock.check() <= 0.2:
                time.sleep(0.01)

        def exit_after_error(_: Lock) -> None:
            with suppress(TimeoutError):
                time.sleep(1000)
            sys.exit(0)

        def in_thread(key: str) -> None:
            with ThreadPoolExecutor() as pool:
                pool.submit(quorate_client.once, key, check_for_ever, due=1, timeout=0.2).result()

        calls: list[Callable[[str], object]] = [
            lambda key: quorate_client.once(key, lambda _: time.sleep(1000), due=1, timeout=0.2),
            lambda key: asyncio.run(aio.once(key, lambda _: asyncio.sleep(1000), due=1, timeout=0.2)),
            in_thread,
            lambda key: quorate_client.once(key, exit_after_error, due=1, timeout=0.2),
        ]
        for number, call in enumerate(calls):
            self.assertRaisesRegex(TimeoutError, "its timeout", call, f"slow {number}")
            self.assertRaises(FailedError, quorate_client.once, f"slow {number}", Lock.check, due=1)

    def test_run_is_repeated_when_work_has_stopped_after_loss(self) -> None:
        def work(lock: Lock) -> None:
            command("locks", "revoke", lock.key)
            wait_for_loss(lock)

        self.assertRaises(LostError, quorate_client.once, "lost", work, due=1)
        self.assertTrue(quorate_client.once("lost", Lock.check, due=1))

    def test_no_success_is_reported_when_work_exits_after_loss_or_is_a_generator(self) -> None:
        def work(lock: Lock) -> None:
            command("locks", "revoke", lock.key)
            wait_for_loss(lock)
            sys.exit(0)

        self.assertRaises(LostError, quorate_client.once, "hidden", work, due=1)
        self.assertRaises(TypeError, quorate_client.once, "hidden", lambda _: (row for row in "a"), due=1)
        self.assertTrue(quorate_client.once("hidden", Lock.check, due=1))

    def test_run_is_repeated_when_work_has_failed_after_loss_without_check(self) -> None:
        def work(lock: Lock) -> None:
            command("locks", "revoke", lock.key)
            # Waits for the agent's report without reading it, as a forked worker does.
            wait_until(lambda: b'"stop"' in peek(lock._connection._socket), "the agent reports the loss")
            raise PermissionError("the store has refused the token")

        def peek(stream: Any) -> bytes:
            select.select([stream], [], [], TIMEOUT)
            return bytes(stream.recv(1 << 16, socket.MSG_PEEK))

        self.assertRaises(PermissionError, quorate_client.once, "refused", work, due=1)
        self.assertTrue(quorate_client.once("refused", Lock.check, due=1))

    def test_run_is_recorded_when_work_has_changed_directory(self) -> None:
        self.addCleanup(os.chdir, os.getcwd())
        os.chdir(self.folder)
        quorate_client.once("moved", lambda _: os.chdir("/"), due=1, agent=Agent("agent.sock"))
        self.assertFalse(quorate_client.once("moved", Lock.check, due=1))

    def test_run_is_recorded_by_next_agent_when_agent_was_killed(self) -> None:
        def work(_: Lock) -> None:
            first.kill()
            # Without the old socket, the next agent does not wait for the lease to expire.
            os.remove(first.socket)
            self.start("restarted", "--dev")

        first = self.start("restarted", "--dev")
        self.assertTrue(quorate_client.once("k", work, due=1, ttl=30, agent=Agent(first.socket)))
        self.assertFalse(quorate_client.once("k", Lock.check, due=1, agent=Agent(first.socket)))

    def test_late_record_waits_for_next_agent_only_until_lease_ends(self) -> None:
        agent = self.start("gone", "--dev")
        began = time.monotonic()
        with self.assertWarnsRegex(RuntimeWarning, "may not have been recorded"):
            quorate_client.once("k", lambda _: agent.kill(), within=1, ttl=8, agent=Agent(agent.socket))
        self.assertLess(time.monotonic() - began, 50)

    def test_waiting_run_gives_way_when_late_record_is_queued_behind_it(self) -> None:
        order = []

        def record() -> None:
            with quorate_client.lock("late", metadata={"late_record": "true"}):
                order.append("record")

        with ThreadPoolExecutor() as pool, quorate_client.lock("late"):
            ran = pool.submit(quorate_client.once, "late", lambda _: order.append("work"), due=1)
            wait_until(lambda: len(rows("late", "waiters")) == 1, "the run waits")
            pool.submit(record)
            wait_until(lambda: len(rows("late", "waiters")) == 2, "the record waits")
            time.sleep(1.6)
        self.assertEqual((ran.result(), order), (True, ["record", "work"]))


class AsyncTest(AgentTest):
    def test_tasks_take_turns_when_they_outnumber_threads(self) -> None:
        steps = []

        async def work(agent: Agent) -> None:
            async with aio.lock("turns", agent=agent) as lock:
                steps.append(lock.token)
                await asyncio.sleep(0.001)
                lock.check()
                steps.append(lock.token)

        async def main() -> None:
            await asyncio.wait_for(asyncio.gather(*map(work, [Agent(), self.tcp] * 25)), TIMEOUT)

        asyncio.run(main())
        self.assertEqual((steps, len(set(steps))), (sorted(steps), 50))

    def test_queue_and_lock_are_left_when_task_is_cancelled(self) -> None:
        async def hold() -> None:
            async with aio.lock("cancelled"):
                with self.assertRaises(DeadlockError):
                    async with aio.lock("cancelled"):
                        pass
                await asyncio.sleep(1000)

        async def until(kind: str, count: int) -> None:
            await asyncio.to_thread(wait_until, lambda: len(rows("cancelled", kind)) == count, kind)

        async def main() -> None:
            holder = asyncio.create_task(hold())
            await until("holders", 1)
            waiter = asyncio.create_task(hold())
            await until("waiters", 1)
            for task, kind in (waiter, "waiters"), (holder, "holders"):
                task.cancel()
                await until(kind, 0)
                await asyncio.wait([task])
                self.assertTrue(task.cancelled())

        asyncio.run(main())

    def test_run_is_repeated_only_when_it_was_cancelled(self) -> None:
        async def main() -> None:
            with self.assertRaises(asyncio.CancelledError):
                await aio.once("job", mock.AsyncMock(side_effect=asyncio.CancelledError), due=1)
            results = await asyncio.gather(*(aio.once("job", mock.AsyncMock(), due=1) for _ in range(3)))
            self.assertEqual(sorted(results), [False, False, True])

        asyncio.run(main())

    def test_cancelled_run_is_interrupted_however_its_work_ends(self) -> None:
        async def main(key: str, end: Callable[[], object], timeout: float | None) -> None:
            async def work(_: aio.Lock) -> None:
                has_started.set()
                with suppress(asyncio.CancelledError):
                    await asyncio.sleep(1000)
                end()

            has_started = asyncio.Event()
            run = asyncio.create_task(aio.once(key, work, due=1, timeout=timeout))
            await has_started.wait()
            run.cancel()
            await run

        ends: dict[type[BaseException], Callable[[], object]] = {
            asyncio.CancelledError: lambda: None,
            OSError: mock.Mock(side_effect=OSError),
            LostError: sys.exit,
        }
        for (error, end), timeout in itertools.product(ends.items(), [None, 1000]):
            key = f"{error.__name__}/{timeout}"
            with self.subTest(key=key):
                self.assertRaises(error, asyncio.run, main(key, end, timeout))
                self.assertEqual(outcome(key), "interrupted")

    def test_cleanup_of_run_is_not_cancelled_again_when_event_loop_ends(self) -> None:
        steps = []

        async def work(_: aio.Lock) -> None:
            steps.append("start")
            with suppress(asyncio.CancelledError):
                await asyncio.sleep(1000)
            await asyncio.sleep(0.05)
            steps.append("cleanup")

        async def main() -> asyncio.Task[bool]:
            run = asyncio.create_task(aio.once("cleanup", work, due=1))
            await poll_until(lambda: bool(steps), "the work starts")
            return run

        asyncio.run(main())
        self.assertEqual((steps, outcome("cleanup")), (["start", "cleanup"], "interrupted"))

    def test_run_succeeds_when_it_was_not_told_to_stop(self) -> None:
        async def cancels_own_step(_: aio.Lock) -> None:
            # Timeouts and task groups do this.
            task = asyncio.current_task()
            assert task
            task.cancel()
            with suppress(asyncio.CancelledError):
                await asyncio.sleep(1000)

        async def misses_revocation(lock: aio.Lock) -> None:
            command("locks", "revoke", lock.key)

        async def exits(_: aio.Lock) -> None:
            sys.exit(0)

        for work, timeout in itertools.product([cancels_own_step, misses_revocation, exits], [None, 1000]):
            key = f"{work.__name__}/{timeout}"
            with self.subTest(key=key):
                with suppress(SystemExit):
                    asyncio.run(aio.once(key, work, due=1, ttl=30, timeout=timeout))
                self.assertEqual(outcome(key), "succeeded")

    def test_wait_in_run_is_refused_when_run_or_its_caller_holds_lock(self) -> None:
        async def work(_: aio.Lock) -> None:
            for key in "caller", "nested":
                with self.assertRaises(DeadlockError):
                    async with aio.lock(key):
                        pass

        async def main() -> None:
            async with aio.lock("caller"):
                self.assertTrue(await aio.once("nested", work, due=1, timeout=TIMEOUT))

        asyncio.run(main())


class Step:
    """Blocking work that runs until the test ends it."""

    def __init__(self, then: Callable[[], object] = lambda: None) -> None:
        self.has_started = threading.Event()
        self.may_end = threading.Event()
        self._then = then

    def __call__(self) -> None:
        self.has_started.set()
        self.may_end.wait(TIMEOUT)
        self._then()

    async def started(self) -> None:
        await poll_until(self.has_started.is_set, "the thread starts")


async def poll_until(check: Callable[[], bool], what: str) -> None:
    """Like `wait_until`, but lets the event loop run, and needs none of its threads."""
    end = time.monotonic() + TIMEOUT
    while not check():
        if time.monotonic() > end:
            raise AssertionError(f"timed out waiting until {what}")
        await asyncio.sleep(0.01)


def outcome(key: str) -> Any:
    """Returns the outcome of a job's last attempt."""
    return json.loads(command("jobs", "ls", key, "--json"))["outcome"]


class ThreadTest(AgentTest):
    async def assert_held(self, key: str, seconds: float = 0.2) -> None:
        with self.assertRaises(HeldError):
            async with aio.lock(key, wait=seconds):
                pass

    def assert_free(self, key: str) -> None:
        quorate_client.lock(key, wait=0).release()

    def test_thread_gets_arguments_context_and_lock(self) -> None:
        variable: ContextVar[str] = ContextVar("variable")

        def work(lock: aio.Lock, func: str) -> list[object]:
            seen = variable.get()
            variable.set("thread")
            return [func, seen, lock.token, lock.check() > 0, threading.current_thread() is threading.main_thread()]

        async def main() -> None:
            variable.set("task")
            async with aio.lock("plain") as lock:
                self.assertEqual(await lock.to_thread(work, lock, func="f"), ["f", "task", lock.token, True, False])
                self.assertEqual(variable.get(), "task")
                with self.assertRaises(ZeroDivisionError):
                    await lock.to_thread(divmod, 1, 0)
                # A future can't carry this exception.
                with self.assertRaisesRegex(RuntimeError, "StopIteration"):
                    await lock.to_thread(mock.Mock(side_effect=StopIteration))

        asyncio.run(main())

    def test_locks_are_renewed_until_thread_ends_however_often_task_is_cancelled(self) -> None:
        step = Step()

        async def hold() -> None:
            async with aio.lock("outer", ttl=5) as lock, aio.lock("inner", ttl=5):
                await lock.to_thread(step)

        async def main() -> None:
            holder = asyncio.create_task(hold())
            await step.started()
            for _ in range(5):
                holder.cancel()
                await asyncio.sleep(0.01)
            await asyncio.gather(self.assert_held("outer", 6), self.assert_held("inner", 6))

            step.may_end.set()
            await asyncio.wait([holder])
            self.assertTrue(holder.cancelled())
            self.assert_free("outer")

        asyncio.run(main())

    def test_timeout_stops_only_its_own_thread_and_waits_for_it(self) -> None:
        async def with_timeout(call: Awaitable[object], seconds: float) -> None:
            assert sys.version_info >= (3, 11)
            async with asyncio.timeout(seconds):
                await call

        async def main(limit: Callable[[Awaitable[object], float], Awaitable[object]]) -> None:
            async with aio.lock("limited") as lock:
                errors: list[LostError] = []
                slow = Step(lambda: errors.append(wait_for_loss(lock)))
                slow.may_end.set()
                other = Step(lock.check)
                calls = [asyncio.create_task(lock.to_thread(step)) for step in (slow, other)]
                await slow.started()
                with self.assertRaises(asyncio.TimeoutError):
                    await limit(calls[0], 0.01)
                self.assertRegex(str(errors[0]), "cancelled")

                other.may_end.set()
                await calls[1]
                await lock.to_thread(lock.check)

        asyncio.run(main(asyncio.wait_for))
        if sys.version_info >= (3, 11):
            asyncio.run(main(with_timeout))

    def test_release_stops_all_threads_and_waits_for_them(self) -> None:
        steps = [Step(), Step()]
        locks: list[aio.Lock] = []

        async def fail() -> None:
            for step in steps:
                await step.started()
            raise OSError

        async def hold() -> None:
            async with aio.lock("several") as lock:
                locks.append(lock)
                # This leaves the other calls running.
                await asyncio.gather(fail(), *map(lock.to_thread, steps))

        async def main() -> None:
            holder = asyncio.create_task(hold())
            await steps[0].started()
            await asyncio.to_thread(wait_for_loss, locks[0])
            for step in steps:
                holder.cancel()
                await self.assert_held("several")
                self.assertFalse(holder.done())
                step.may_end.set()
            await asyncio.wait([holder])
            self.assertTrue(holder.cancelled())
            quorate_client.lock("several", wait=15).release()

        asyncio.run(main())

    def test_lock_is_held_until_thread_ends_when_event_loop_ends(self) -> None:
        def work(lock: aio.Lock) -> None:
            wait_for_loss(lock)
            self.assertRaises(HeldError, quorate_client.lock, "ending", wait=0.2)
            verified.set()

        async def hold() -> None:
            async with aio.lock("ending") as lock:
                step = Step(lambda: work(lock))
                step.may_end.set()
                steps.append(step)
                await lock.to_thread(step)

        async def main() -> asyncio.Task[None]:
            holder = asyncio.create_task(hold())
            await poll_until(lambda: bool(steps), "the lock is held")
            await steps.pop().started()
            return holder

        steps: list[Step] = []
        verified = threading.Event()
        asyncio.run(main())
        self.assertTrue(verified.is_set())
        self.assert_free("ending")

    def test_thread_releases_lock_when_block_could_not_wait(self) -> None:
        step = Step()

        async def main() -> None:
            with self.assertRaises(SystemExit):
                async with aio.lock("left", ttl=30) as lock:
                    call = asyncio.create_task(lock.to_thread(step))
                    await step.started()
                    sys.exit()
            await self.assert_held("left")
            self.assertRaises(LostError, lock.check)

            step.may_end.set()
            await call
            quorate_client.lock("left", wait=15).release()

        asyncio.run(main())

    def test_queued_call_never_starts_after_cancellation_release_or_loss(self) -> None:
        async def cancel(lock: aio.Lock, call: asyncio.Task[Any]) -> None:
            call.cancel()
            await asyncio.wait([call])

        async def release(lock: aio.Lock, call: asyncio.Task[Any]) -> None:
            self.assertTrue(await lock.release())

        async def revoke(lock: aio.Lock, call: asyncio.Task[Any]) -> None:
            command("locks", "revoke", lock.key)
            wait_for_loss(lock)

        async def main(end: Callable[[aio.Lock, asyncio.Task[Any]], Awaitable[None]], error: type[BaseException]) -> None:
            loop = asyncio.get_running_loop()
            loop.set_default_executor(ThreadPoolExecutor(1))
            step = Step()
            busy = loop.run_in_executor(None, step)
            async with aio.lock("queued", ttl=30) as lock:
                call = asyncio.create_task(lock.to_thread(work))
                await asyncio.sleep(0)
                await end(lock, call)
                self.assertFalse(busy.done())

                step.may_end.set()
                with self.assertRaises(error):
                    await call

        work = mock.Mock()
        for end, error in (cancel, asyncio.CancelledError), (release, LostError), (revoke, LostError):
            with self.subTest(end=end.__name__):
                asyncio.run(main(end, error))
                work.assert_not_called()

    def test_call_is_refused_after_release(self) -> None:
        async def main() -> None:
            async with aio.lock("over") as lock:
                pass
            with self.assertRaisesRegex(LostError, "released"):
                await lock.to_thread(self.fail)

        asyncio.run(main())

    def test_exception_of_abandoned_thread_is_logged_unless_check_raised_it(self) -> None:
        def fail(lock: aio.Lock) -> None:
            wait_for_loss(lock)
            raise OSError("the disk is full")

        def stop(lock: aio.Lock) -> None:
            raise wait_for_loss(lock)

        async def abandon(work: Callable[[aio.Lock], None], cancels: bool) -> None:
            async with aio.lock("logged") as lock:
                step = Step(lambda: work(lock))
                step.may_end.set()
                call = asyncio.create_task(lock.to_thread(step))
                await step.started()
                if cancels:
                    call.cancel()
            await asyncio.gather(call, return_exceptions=True)

        with self.assertLogs("quorate_client") as logs:
            for work, cancels in itertools.product([stop, fail], [False, True]):
                asyncio.run(abandon(work, cancels))
        self.assertEqual(len(logs.output), 2, logs.output)
        for line in logs.output:
            self.assertRegex(line, "(?s)'logged'.*Traceback.*the disk is full")

    def test_run_fails_only_after_its_thread_has_ended_when_it_times_out(self) -> None:
        def check_for_ever(lock: aio.Lock) -> None:
            with self.assertRaisesRegex(TimeoutError, "its timeout"):
                while True:
                    with suppress(LostError):
                        lock.check()
                    time.sleep(0.01)
            step()

        async def main() -> None:
            run = asyncio.create_task(aio.once("slow", lambda lock: lock.to_thread(check_for_ever, lock), due=1, timeout=3))
            await step.started()
            await self.assert_held("slow")

            step.may_end.set()
            with self.assertRaisesRegex(TimeoutError, "its timeout"):
                await run

        step = Step()
        asyncio.run(main())
        self.assertRaises(FailedError, quorate_client.once, "slow", Lock.check, due=1)

    def test_run_succeeds_only_when_no_thread_was_abandoned(self) -> None:
        async def start(lock: aio.Lock) -> asyncio.Task[None]:
            step = Step(lambda: wait_for_loss(lock))
            step.may_end.set()
            call = asyncio.create_task(lock.to_thread(step))
            await step.started()
            return call

        async def leaves(lock: aio.Lock) -> None:
            await start(lock)

        async def exits(lock: aio.Lock) -> None:
            await start(lock)
            sys.exit(0)

        async def raises(lock: aio.Lock) -> None:
            await asyncio.wait_for(await start(lock), 0.01)

        async def suppresses(lock: aio.Lock) -> None:
            with suppress(asyncio.TimeoutError):
                await raises(lock)

        async def completes(lock: aio.Lock) -> None:
            with suppress(ZeroDivisionError):
                await lock.to_thread(divmod, 1, 0)
            await asyncio.gather(lock.to_thread(lock.check), lock.to_thread(lock.check))

        for work in leaves, exits, suppresses:
            with self.subTest(work=work.__name__):
                self.assertRaisesRegex(LostError, "to_thread", asyncio.run, aio.once(work.__name__, work, due=1))
                self.assertEqual(outcome(work.__name__), "interrupted")
        self.assertRaises(asyncio.TimeoutError, asyncio.run, aio.once("raises", raises, due=1))
        self.assertEqual(outcome("raises"), "failed")
        self.assertTrue(asyncio.run(aio.once("completes", completes, due=1)))
        self.assertEqual(outcome("completes"), "succeeded")

    def test_cancelled_run_is_repeated_only_after_its_thread_has_ended(self) -> None:
        async def main() -> None:
            step = Step()
            first = asyncio.create_task(aio.once("handed", lambda lock: lock.to_thread(step), due=1))
            await step.started()
            second = asyncio.create_task(aio.once("handed", mock.AsyncMock(), due=1))
            for _ in range(3):
                first.cancel()
                await self.assert_held("handed")
            self.assertFalse(second.done())

            step.may_end.set()
            self.assertTrue(await second)
            await asyncio.wait([first])
            self.assertTrue(first.cancelled())

        asyncio.run(main())


if __name__ == "__main__":
    unittest.main()
