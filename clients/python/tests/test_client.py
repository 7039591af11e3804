"""Tests against real agents.

`QUORATE` is the path of the command:

    cargo build -p quorate-cli
    QUORATE=../../target/debug/quorate python3 -m unittest discover tests
"""

from __future__ import annotations

import os
import pickle
import re
import subprocess
import sys
import tempfile
import time
import unittest
import warnings
from contextlib import closing
from pathlib import Path
from typing import Callable

PACKAGE = Path(__file__).parent.parent
sys.path.insert(0, str(PACKAGE))

import quorate_client  # noqa: E402
from quorate_client import Agent, Error, HeldError, Lock, LostError, UnavailableError  # noqa: E402

# Seconds. Longer than any step takes on a busy machine.
TIMEOUT = 60


class RunningAgent:
    """An agent in a process of its own."""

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


def wait_for_loss(lock: Lock) -> LostError:
    """Calls `check` until it raises."""
    end = time.monotonic() + TIMEOUT
    while time.monotonic() < end:
        try:
            lock.check()
        except LostError as error:
            return error
        time.sleep(0.01)
    raise TimeoutError("the loss of the lock")


def start_client(socket: str, work: str) -> subprocess.Popen[str]:
    """Starts a process that takes the lock `k` and works under it."""
    script = f"import os, time, quorate_client\nwith quorate_client.lock('k', ttl=30) as lock:\n  {work}"
    environment = {**os.environ, "PYTHONPATH": str(PACKAGE), "PYTHONWARNINGS": "ignore", "QUORATE_SOCKET": socket}
    return subprocess.Popen([sys.executable, "-c", script], env=environment, stdout=subprocess.PIPE, text=True)


class ClientTest(unittest.TestCase):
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
        address = re.search("http://(.*)/", cls.agent.log.read_text())
        assert address
        cls.tcp = Agent(address=address[1], token="secret\n")

    @classmethod
    def start(cls, name: str, *args: str) -> RunningAgent:
        agent = RunningAgent(cls.folder, name, *args)
        cls.addClassCleanup(agent.kill)
        return agent

    def setUp(self) -> None:
        # Each lock of a `--dev` agent has a warning.
        filters = warnings.catch_warnings()
        filters.__enter__()
        self.addCleanup(filters.__exit__, None, None, None)
        warnings.simplefilter("ignore", UserWarning)
        warnings.simplefilter("ignore", DeprecationWarning)
        os.environ["QUORATE_SOCKET"] = self.agent.socket

    def revoke(self, lock: Lock) -> None:
        with closing(Agent()._connect(TIMEOUT)) as connection:
            Agent()._send(connection, "DELETE", f"/v1/locks/{lock.key}?token={lock.token}")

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

    def test_release_is_unconfirmed_when_agent_ends_after_work(self) -> None:
        agent = self.start("ended", "--dev")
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
            # The release was in time, so the next holder need not wait for the end of the lease.
            quorate_client.lock("revoked", wait=15).release()

    def test_late_renewal_is_not_a_loss(self) -> None:
        with quorate_client.lock("late") as lock:
            # As if the thread that reads the reports had not run since the last deadline.
            lock._deadline_ms = 0
            lock.check()

    def test_forked_process_can_check_but_not_release(self) -> None:
        with quorate_client.lock("forked") as lock:
            child = os.fork()
            if child == 0:
                with lock:
                    lock.check()
                os._exit(0)
            self.assertEqual(os.waitpid(child, 0)[1], 0)
            self.assertRaises(HeldError, quorate_client.lock, "forked", wait=0)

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
                # Pools of processes pickle errors.
                error = pickle.loads(pickle.dumps(caught.exception))
                self.assertEqual((error.kind, error.holder.token), ("held", lock.token))

    def test_each_error_has_its_class(self) -> None:
        key = self.folder / "key"
        key.write_text("11" * 32)
        options = ["--voter", "--cluster-size", "3", "--bind", "127.0.0.1:0", "--key-file", str(key)]
        lonely = Agent(self.start("lonely", *options).socket)
        assert self.tcp.address
        for agent, options_of_lock, error, kind in (
            (Agent(str(self.folder / "none")), {}, UnavailableError, "no-agent"),
            (Agent(address="127.0.0.1:1"), {}, UnavailableError, "no-agent"),
            (lonely, {"wait": 0}, UnavailableError, "no-quorum"),
            (Agent(address=self.tcp.address, token="wrong"), {}, Error, "unauthorized"),
            (Agent(), {"ttl": 0.5}, Error, "bad-request"),
            (Agent(), {"wait": -1}, Error, "bad-request"),
        ):
            with self.subTest(agent=agent, **options_of_lock), self.assertRaises(error) as caught:
                quorate_client.lock("k", agent=agent, **options_of_lock)
            self.assertEqual((type(caught.exception), caught.exception.kind), (error, kind))

    def test_limits_of_agent_are_warnings(self) -> None:
        with self.assertWarnsRegex(UserWarning, "this machine only"):
            quorate_client.lock("warned").release()


if __name__ == "__main__":
    unittest.main()
