"""The programs that .ci/pods runs inside the cluster.

`clients` and `referee` print one JSON object for each thing that happens to a key. Its outcome is one of:

    ok         a request succeeded, or a worker held its lock
    failed     a request failed, or a worker lost its lock
    rewound    a room's visit count went backwards, so its owner crashed or it has two owners
    violation  a lock had two holders, or a room lost or repeated a confirmed message
"""

import http.client
import json
import signal
import socket
import socketserver
import sys
import threading
import time
import uuid

ROOMS = 8
REFEREE_PORT = 7000
PAUSE = 0.2
TIMEOUT = 30

output = threading.Lock()


def report(key, outcome, detail=""):
    with output:
        event = {"at": time.monotonic(), "key": key, "outcome": outcome, "detail": detail}
        print(json.dumps(event), flush=True)


def request(room, method, path):
    """Returns the number in the response, or None. Each request has its own connection, so it can reach any replica."""
    time.sleep(2 * PAUSE)
    connection = http.client.HTTPConnection("rooms", timeout=TIMEOUT)
    try:
        connection.request(method, f"/rooms/{room}/{path}", body=b"hi")
        response = connection.getresponse()
        body = response.read()
    except (OSError, http.client.HTTPException) as error:
        report(room, "failed", type(error).__name__)
        return None
    finally:
        connection.close()

    if response.status != 200:
        report(room, "failed", f"status {response.status}")
        return None
    report(room, "ok")
    return int(body)


def use_room(room):
    """Alternates posts and visits. The room has no other client, so both numbers are predictable."""
    messages = 0
    visits = 0
    while True:
        # After a failure, this retries the same id.
        number = request(room, "PUT", f"messages/{messages + 1}")
        if number is None:
            continue
        messages += 1
        if number != messages:
            report(room, "violation", f"message {messages} got the number {number}")

        # The database would fence off a second owner's messages, but visits are only counted in memory.
        number = request(room, "POST", "visits")
        if number is None:
            continue
        if number <= visits:
            report(room, "rewound", f"visit {number} followed visit {visits}")
        visits = number


def clients():
    for _ in range(ROOMS):
        threading.Thread(target=use_room, args=[uuid.uuid4().hex[:8]]).start()


def referee():
    """Collects the workers' reports, and answers each with the latest holder of its lock."""
    latest = {}
    mutex = threading.Lock()

    class Handler(socketserver.StreamRequestHandler):
        def handle(self):
            key, outcome, holder, detail = json.loads(self.rfile.readline())
            with mutex:
                if key not in latest or holder["token"] > latest[key]["token"]:
                    latest[key] = holder
                answer = latest[key]

            if outcome != "ok" or answer == holder:
                report(key, outcome, detail)
            self.wfile.write(json.dumps(answer).encode())

    socketserver.ThreadingTCPServer(("", REFEREE_PORT), Handler).serve_forever()


def tell_referee(key, outcome, holder, detail=""):
    with socket.create_connection(("load", REFEREE_PORT), timeout=TIMEOUT) as connection:
        connection.sendall(json.dumps([key, outcome, holder, detail]).encode() + b"\n")
        return json.load(connection.makefile())


def worker():
    """Repeatedly takes and releases one lock, and holds another until SIGTERM."""
    import quorate_client

    stop = threading.Event()
    signal.signal(signal.SIGTERM, lambda *_: stop.set())

    def hold(key, lock, seconds):
        holder = {"token": lock.token, "pod": socket.gethostname()}
        end = time.monotonic() + seconds
        while time.monotonic() < end and not stop.is_set():
            latest = tell_referee(key, "ok", holder)

            # The lease is checked after the answer. If it is still valid, then the other holder really overlapped
            # with this one, however late the report was, and whatever the nodes' clocks say.
            try:
                lock.check()
            except quorate_client.LostError as error:
                tell_referee(key, "failed", holder, str(error))
                return
            if latest != holder:
                tell_referee(key, "violation", holder, f"{holder} still held the lock after {latest} got it")
            stop.wait(PAUSE)

    def compete(key, seconds):
        while not stop.is_set():
            try:
                with quorate_client.lock(key, cancel=stop) as lock:
                    hold(key, lock, seconds)
            except (quorate_client.Error, OSError, ValueError) as error:
                # If no other worker takes over, the referee's output shows a pause.
                print(f"{key}: {error!r}", file=sys.stderr, flush=True)
                stop.wait(1)

    turns = threading.Thread(target=compete, args=["turn", 0.5])
    turns.start()
    compete("leader", float("inf"))
    turns.join()


if __name__ == "__main__":
    {"clients": clients, "referee": referee, "worker": worker}[sys.argv[1]]()
