"""Runs the fencing recipes, as the guide prints them, against real stores. Start it with `.ci/fencing`.

Two holders use a recipe to increment a counter, and the former holder is late in each possible way. Each recipe
also runs with planted mistakes, which shows that the scenarios can fail.
"""

import contextlib
import dataclasses
import json
import os
import pathlib
import re
import signal
import socket
import sqlite3
import subprocess
import tempfile
import time
import types
import uuid
from collections.abc import Callable, Iterator, Sequence
from concurrent import futures
from typing import Any, Protocol

import boto3
import botocore.config
import botocore.exceptions
import psycopg

GUIDE = pathlib.Path(__file__).parent.parent / "docs" / "guide"
# A present-day token, one just below the highest that can be granted, and one whose successor is longer.
TOKENS = [1_800_000_000_000_001, 2**53 - 3, 9]
# How many seconds we wait for something that has to happen, and for something that a recipe may block.
PATIENCE = 60
GLANCE = 0.3
NOBODY = 65534

Pause = Callable[[], object]


class Refused(Exception):
    """The recipe tells its holder to stop."""


class Holder(Protocol):
    def read(self) -> int:
        """Raises the fence, and returns the counter."""

    def write(self, value: int, pause: Pause) -> None:
        """Stores the counter. Calls `pause` just before the step that changes it."""


# Creates a counter at 0 that a recipe protects. Returns a function that gives it a holder with a token.
Store = Callable[[str], Callable[[int], Holder]]


def blocks(page: str, heading: str, language: str) -> list[str]:
    """Returns the code blocks in a section of the guide."""
    section = re.split(r"\n#+ ", (GUIDE / page).read_text().split(f"# {heading}\n")[1])[0]
    return re.findall(rf"```{language}\n(.*?)```", section, re.DOTALL)


# The scenarios. Each returns whether the fence held.


@dataclasses.dataclass
class Rivals:
    former: Holder
    successor: Holder
    # Only reads the final value.
    last: Holder
    # How long the successor gets for its read while the former holder is paused.
    patience: float


def is_accepted(holder: Holder, value: int, pause: Pause = lambda: None) -> bool:
    try:
        holder.write(value, pause)
    except Refused:
        return False
    return True


def handover(rivals: Rivals) -> bool:
    first = rivals.former.read()
    if not (is_accepted(rivals.former, first + 1) and is_accepted(rivals.former, first + 2)):
        return False
    return is_accepted(rivals.successor, rivals.successor.read() + 1) and rivals.last.read() == 3


def late_write(rivals: Rivals) -> bool:
    stale = rivals.former.read()
    fresh = rivals.successor.read()
    if is_accepted(rivals.former, stale + 7):
        return False
    return is_accepted(rivals.successor, fresh + 1) and rivals.last.read() == 1


def late_read(rivals: Rivals) -> bool:
    fresh = rivals.successor.read()
    with contextlib.suppress(Refused):
        rivals.former.read()
        return False
    return is_accepted(rivals.successor, fresh + 1) and rivals.last.read() == 1


def pause_within_write(rivals: Rivals) -> bool:
    """The successor may have to wait for the write. It must see it if, and only if, it is accepted."""
    stale = rivals.former.read()
    with futures.ThreadPoolExecutor() as threads:
        reads: list[futures.Future[int]] = []

        def pause() -> None:
            reads.append(threads.submit(rivals.successor.read))
            futures.wait(reads, rivals.patience)

        expected = stale + 1 if is_accepted(rivals.former, stale + 1, pause) else stale
        return reads[0].result(PATIENCE) == expected and rivals.last.read() == expected


Scenario = Callable[[Rivals], bool]
SCENARIOS: list[Scenario] = [handover, late_write, late_read, pause_within_write]


@dataclasses.dataclass
class Mistake:
    """A replacement in a recipe, and the scenario that has to notice it."""

    pattern: str
    replacement: str
    noticed_by: Scenario


def check(name: str, store: Store, recipe: str, mistakes: Sequence[Mistake], step: int = 1) -> None:
    """Checks a recipe with holders whose tokens are `step` apart."""

    def holds(text: str, scenario: Scenario, token: int, patience: float) -> bool:
        holder = store(text)
        return scenario(Rivals(holder(token), holder(token + step), holder(token + 2), patience))

    # Holders with the same token have no order, so neither of them is late with its read.
    scenarios = [scenario for scenario in SCENARIOS if step > 0 or scenario is not late_read]
    for scenario in scenarios:
        for token in TOKENS:
            assert holds(recipe, scenario, token, GLANCE), f"{name} fails {scenario.__name__} with {token}"

    for mistake in mistakes:
        wrong = re.sub(mistake.pattern, mistake.replacement, recipe)
        assert wrong != recipe, f"{name} does not contain {mistake.pattern}"
        assert not holds(wrong, mistake.noticed_by, TOKENS[0], PATIENCE), f"{name} passes with {mistake}"
    print(f"{name}: the fence holds, and each planted mistake breaks it ({len(mistakes)})")


@contextlib.contextmanager
def server(command: Sequence[str], is_up: Callable[[], bool], **options: Any) -> Iterator[None]:
    process = subprocess.Popen(command, stdout=subprocess.DEVNULL, **options)
    try:
        deadline = time.monotonic() + PATIENCE
        while not is_up():
            assert process.poll() is None and time.monotonic() < deadline, f"{command[0]} did not start"
            time.sleep(0.1)
        yield
    finally:
        process.send_signal(signal.SIGINT)
        process.wait()


def fresh_name() -> str:
    return f"test{uuid.uuid4().hex}"


# SQL


def statements(block: str) -> list[str]:
    return [part.strip() for part in re.sub(r"--.*", "", block).split(";") if part.strip()]


@dataclasses.dataclass
class SqlHolder:
    connection: Any
    token: int
    recipe: list[str]

    def run(self, statement: str, *values: object) -> list[Any]:
        """Returns the statement's first row. Stops, as all recipes say, if it affects none."""
        # The two clients disagree on placeholders, and these values need no escaping.
        cursor = self.connection.execute(re.sub(r"\$(\d)", lambda n: repr(values[int(n[1]) - 1]), statement))
        rows = cursor.fetchall() if cursor.description else []
        if cursor.rowcount == 0:
            self.connection.rollback()
            raise Refused
        return list(rows[0]) if rows else []


class FenceTable(SqlHolder):
    """The counter is the last night that has a result."""

    def end_of_read(self) -> int:
        return 1 + next(index for index, text in enumerate(self.recipe) if text.startswith("select"))

    def read(self) -> int:
        rows = [self.run(statement, self.token) for statement in self.recipe[: self.end_of_read()]]
        return int(rows[-1][0]) - 1

    def write(self, value: int, pause: Pause) -> None:
        for statement in self.recipe[self.end_of_read() :]:
            if statement.startswith("insert"):
                pause()
            self.run(statement, self.token, value)


class SingleRow(SqlHolder):
    def read(self) -> int:
        (balance,) = self.run(self.recipe[0], self.token, 1)
        return int(balance)

    def write(self, value: int, pause: Pause) -> None:
        pause()
        self.run(self.recipe[1], self.token, 1, value)


class Entity(SqlHolder):
    version = 0

    def read(self) -> int:
        self.version, value = self.run(self.recipe[0], "key", self.token)
        return int(value)

    def write(self, value: int, pause: Pause) -> None:
        pause()
        self.run(self.recipe[1], "key", self.version, value)


class ExistingEntity(Entity):
    def read(self) -> int:
        token, self.version, value = self.run(self.recipe[0], "key", self.token)
        if token > self.token:
            raise Refused
        return int(value)


# Creates an empty database, and returns a function that connects to it.
Database = Callable[[], Callable[[], Any]]


def sql_store(database: Database, setup: str, holder: Callable[[Any, int, list[str]], Holder]) -> Store:
    def create(recipe: str) -> Callable[[int], Holder]:
        connect = database()
        with contextlib.closing(connect()) as connection:
            for statement in statements(setup):
                connection.execute(statement)
        return lambda token: holder(connect(), token, statements(recipe))

    return create


def check_locks_in_sql(name: str, database: Database) -> None:
    setup, with_table, single_row = blocks("fencing.md", "In SQL", "sql")

    setup += "create table results (night bigint, total bigint)"
    mistakes = [
        Mistake(r"\Aupdate .*", "", late_write),
        Mistake(r"begin;\nupdate .*", "begin;", late_write),
        Mistake(r" and token <= \$1", "", late_read),
        Mistake(r"begin;|commit;", "", pause_within_write),
        Mistake(r"token <= ", "token < ", handover),
    ]
    check(f"{name}, a fence table", sql_store(database, setup, FenceTable), with_table, mistakes)

    setup = "create table accounts (id int, token bigint, balance int); insert into accounts values (1, 0, 0)"
    mistakes = [Mistake(r" and token = \$1", "", late_write), Mistake(r" and token <= \$1", "", late_read)]
    check(f"{name}, a single row", sql_store(database, setup, SingleRow), single_row, mistakes)


def check_entities(database: Database) -> None:
    (inserting,) = blocks("entities.md", "Fencing", "sql")
    (load,) = blocks("entities.md", "Keys that don't exist", "sql")
    updating = f"{load};\n{statements(inserting)[1]}"

    table = "create table counters (name text primary key, token bigint, version bigint, value int default 0)"
    row = f"{table}; insert into counters values ('key', 0, 0, 0)"
    no_version = Mistake(r" and version = \$2", "", late_write)
    no_token = Mistake(r" where counters.token <= \$2", "", late_read)
    any_version = Mistake(r"\(token <= \$2\)::int", "1", late_read)

    for name, store, recipe, mistake in [
        ("an entity", sql_store(database, table, Entity), inserting, no_token),
        ("an existing entity", sql_store(database, row, ExistingEntity), updating, any_version),
    ]:
        check(f"Postgres, {name}", store, recipe, [no_version, mistake])
        check(f"Postgres, {name} that restarts on its owner", store, recipe, [no_version], step=0)


def check_sqlite(folder: pathlib.Path) -> None:
    def database() -> Callable[[], Any]:
        path = folder / fresh_name()
        return lambda: sqlite3.connect(path, timeout=PATIENCE, isolation_level=None, check_same_thread=False)

    check_locks_in_sql("SQLite", database)


def check_postgres(folder: pathlib.Path) -> None:
    # Postgres refuses to run as root.
    options: dict[str, Any] = {"cwd": folder}
    if os.geteuid() == 0:
        os.chown(folder, NOBODY, NOBODY)
        options |= {"user": NOBODY, "group": NOBODY, "extra_groups": []}
    initdb = ["initdb", "--username=test", "--auth=trust", "--no-sync", "data"]
    subprocess.run(initdb, check=True, stdout=subprocess.DEVNULL, **options)

    def connect(schema: str) -> Any:
        address = f"host={folder} port=5432 user=test dbname=postgres"
        return psycopg.connect(address, autocommit=True, options=f"-c search_path={schema}")

    def database() -> Callable[[], Any]:
        schema = fresh_name()
        with connect(schema) as connection:
            connection.execute(f"create schema {schema}")
        return lambda: connect(schema)

    def is_up() -> bool:
        return subprocess.run(["pg_isready", "--quiet", "-h", folder, "-p", "5432"]).returncode == 0

    # It listens only on a socket in the folder.
    command = ["postgres", "-D", "data", "-h", "", "-k", str(folder), "-p", "5432", "--log_min_messages=panic"]
    with server(command, is_up, **options):
        check_locks_in_sql("Postgres", database)
        check_entities(database)


# Redis


@dataclasses.dataclass
class RedisHolder:
    evaluate: Callable[..., str]
    token: int

    def run(self, *value: int) -> int:
        reply = self.evaluate(self.token, *value)
        if reply.startswith("FENCED"):
            raise Refused
        return int(reply or 0)

    def read(self) -> int:
        return self.run()

    def write(self, value: int, pause: Pause) -> None:
        pause()
        self.run(value)


def check_redis(folder: pathlib.Path) -> None:
    path = str(folder / "socket")

    def call(*command: object) -> str:
        client = ["redis-cli", "-s", path, *map(str, command)]
        return subprocess.run(client, capture_output=True, text=True).stdout.strip()

    def store(script: str) -> Callable[[int], Holder]:
        key = fresh_name()
        return lambda token: RedisHolder(lambda *values: call("EVAL", script, 1, key, *values), token)

    (script,) = blocks("fencing.md", "In Redis", "lua")
    mistakes = [
        Mistake(r"redis.call\('HSET', KEYS\[1\], 'token', token\)", r"if value then \g<0> end", late_write),
        Mistake(r"'token', token\)", "'token', tostring(tonumber(token)))", late_write),
    ]
    command = ["redis-server", "--port", "0", "--unixsocket", path, "--save", "", "--dir", str(folder)]
    with server(command, lambda: call("PING") == "PONG"):
        check("Redis", store, script, mistakes)

        # Any comparison with NaN is false, so storing it would open the fence.
        assert call("EVAL", script, 1, fresh_name(), "NaN").startswith("ERR the token")


# The recipes in Python


def load_module(recipe: str) -> Any:
    module = types.ModuleType("recipe")
    exec(recipe, module.__dict__)
    return module


@dataclasses.dataclass
class ObjectHolder:
    recipe: Any
    s3: Any
    key: str
    token: int
    etag: str = ""

    def read(self) -> int:
        try:
            value, self.etag = self.recipe.load(self.s3, "test", self.key, self.token)
        except RuntimeError as error:
            raise Refused from error
        except botocore.exceptions.ClientError as error:
            assert error.response["Error"]["Code"] == "PreconditionFailed", error
            return self.read()
        return int(value)

    def write(self, value: int, pause: Pause) -> None:
        pause()
        try:
            self.etag = self.recipe.save(self.s3, "test", self.key, self.token, value, self.etag)
        except botocore.exceptions.ClientError as error:
            assert error.response["Error"]["Code"] == "PreconditionFailed", error
            raise Refused from error


def check_object_store(folder: pathlib.Path) -> None:
    with socket.create_server(("127.0.0.1", 0)) as placeholder:
        address = f"127.0.0.1:{placeholder.getsockname()[1]}"
    user = fresh_name()
    password = fresh_name()
    s3 = boto3.client(
        "s3",
        endpoint_url=f"http://{address}",
        aws_access_key_id=user,
        aws_secret_access_key=password,
        region_name="us-east-1",
        config=botocore.config.Config(proxies={}, retries={"total_max_attempts": 1}),
    )

    def create_bucket() -> bool:
        try:
            s3.create_bucket(Bucket="test")
        except (botocore.exceptions.BotoCoreError, botocore.exceptions.ClientError):
            return False
        return True

    def store(recipe: str) -> Callable[[int], Holder]:
        key = fresh_name()
        s3.put_object(Bucket="test", Key=key, Body=json.dumps({"token": 0, "value": 0}))
        return lambda token: ObjectHolder(load_module(recipe), s3, key, token)

    (recipe,) = blocks("fencing.md", "In an object store", "python")
    in_metadata = r'"token": 0, \1Metadata={"token": str(token)}, Body='
    mistakes = [
        Mistake(r'"token": token, (.*\n.*)Body=', in_metadata, late_write),
        Mistake(r", IfMatch=etag", "", late_write),
        Mistake(r"etag = save\(.*", 'etag = found["ETag"]', late_write),
        Mistake(r'stored\["token"\] > token', "False", late_read),
    ]
    settings = {"MINIO_ROOT_USER": user, "MINIO_ROOT_PASSWORD": password, "MINIO_UPDATE": "off", "MINIO_BROWSER": "off"}
    env = {"PATH": os.environ["PATH"], "HOME": str(folder), **settings}
    with server(["minio", "server", "--quiet", "--address", address, str(folder / "data")], create_bucket, env=env):
        check("MinIO", store, recipe, mistakes)


@dataclasses.dataclass
class FileHolder:
    recipe: Any
    folder: pathlib.Path
    token: int

    def read(self) -> int:
        try:
            self.recipe.fence(self.folder, self.token)
        except RuntimeError as error:
            raise Refused from error
        return int((self.folder / "state").read_bytes())

    def write(self, value: int, pause: Pause) -> None:
        def replace(source: pathlib.Path, target: pathlib.Path) -> None:
            pause()
            os.replace(source, target)

        self.recipe.os = types.SimpleNamespace(**{**vars(os), "replace": replace})
        try:
            self.recipe.save(self.folder, self.token, str(value).encode())
        except FileNotFoundError as error:
            raise Refused from error


def check_files(parent: pathlib.Path) -> None:
    def store(recipe: str) -> Callable[[int], Holder]:
        folder = parent / fresh_name()
        folder.mkdir()
        (folder / "state").write_text("0")
        return lambda token: FileHolder(load_module(recipe), folder, token)

    (recipe,) = blocks("fencing.md", "In files", "python")
    temporary = r'temporary = folder / "holders" .*'
    mistakes = [
        Mistake(r"shutil.rmtree\(.*", "pass", late_write),
        Mistake(r"tokens\[-1\] != token", "False", late_read),
        # Checks the fence, but then writes outside the directory.
        Mistake(temporary, r'\g<0>; temporary.parent.stat(); temporary = folder / "new"', pause_within_write),
    ]
    check("Files", store, recipe, mistakes)

    def survives_failed_write(text: str) -> bool:
        module = load_module(text)
        folder = parent / fresh_name()
        module.fence(folder, 1)
        module.save(folder, 1, b"whole")
        with contextlib.suppress(TypeError):
            module.save(folder, 1, None)
        return (folder / "state").read_bytes() == b"whole"

    assert survives_failed_write(recipe)
    assert not survives_failed_write(re.sub(temporary, 'temporary = folder / "state"', recipe))


for check_store in [check_sqlite, check_postgres, check_redis, check_object_store, check_files]:
    with tempfile.TemporaryDirectory() as temporary_folder:
        check_store(pathlib.Path(temporary_folder))
