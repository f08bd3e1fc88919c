"""SQLite and PostgreSQL with the same rows and durability as marble: each commit is synced, in a cluster on two of three servers."""

from __future__ import annotations

import abc
import io
import os
import shutil
import sqlite3
import subprocess
import tempfile
import threading
from collections.abc import Sequence
from pathlib import Path
from typing import Any

import psycopg
import pyarrow as pa
import pyarrow.csv

from suite.data import DDL, Orders
from suite.harness import Bench

UPSERT = "on conflict (id) do update set customer = excluded.customer, note = excluded.note, amount = excluded.amount"


class SqlPeer(abc.ABC):
    """Each thread has a connection of its own."""

    name: str
    key_type: str

    def __init__(self, bench: Bench) -> None:
        self._stack = bench.stack
        self._threads = threading.local()

    @abc.abstractmethod
    def _connect(self) -> Any: ...

    @property
    def connection(self) -> Any:
        if not hasattr(self._threads, "connection"):
            self._threads.connection = self._connect()
            self._stack.callback(self._threads.connection.close)
        return self._threads.connection

    def run(self, text: str, *parameters: object) -> list[Any]:
        cursor = self.connection.execute(text, parameters)
        return cursor.fetchall() if cursor.description else []

    def fill(self, orders: Orders) -> None:
        self.run(DDL.format("orders", self.key_type))
        self.write(self.prepared(orders.rows))
        self.run("create index by_customer on orders (customer)")
        self.run("analyze")

    @abc.abstractmethod
    def prepared(self, rows: pa.RecordBatch) -> Any:
        """`rows` as `write` takes them most quickly."""

    @abc.abstractmethod
    def write(self, rows: Any) -> None: ...

    def write_one(self, row: dict[str, object]) -> None:
        self.run(f"insert into orders values (?, ?, ?, ?) {UPSERT}", *row.values())

    def get_many(self, keys: Sequence[int]) -> list[Any]:
        return self.run(f"select * from orders where id in ({', '.join('?' * len(keys))})", *keys)


class Sqlite(SqlPeer):
    name = "SQLite"
    key_type = "integer"  # the row id, which is its quickest key

    def __init__(self, bench: Bench) -> None:
        super().__init__(bench)
        self._path = bench.directory / "sqlite.db"

    def _connect(self) -> sqlite3.Connection:
        connection = sqlite3.connect(self._path, autocommit=True, check_same_thread=False)
        connection.executescript("pragma journal_mode = wal; pragma synchronous = full; pragma cache_size = -65536")
        return connection

    def prepared(self, rows: pa.RecordBatch) -> list[tuple[Any, ...]]:
        return [*zip(*rows.to_pydict().values(), strict=True)]

    def write(self, rows: list[tuple[Any, ...]]) -> None:
        self.run("begin")
        self.connection.executemany(f"insert into orders values (?, ?, ?, ?) {UPSERT}", rows)
        self.run("commit")


class Postgres(SqlPeer):
    """A primary and two standbys, of which one must have synced a commit. Its programs are taken from PATH, or else Debian's."""

    name = "PostgreSQL"
    key_type = "bigint"

    def __init__(self, bench: Bench) -> None:
        super().__init__(bench)
        found = shutil.which("initdb") or max(Path("/usr/lib/postgresql").glob("*/bin/initdb"), default=None)
        if found is None:
            raise SystemExit("PostgreSQL is not installed: apt-get install postgresql")
        self.programs = Path(found).resolve().parent
        self._user = "nobody" if os.getuid() == 0 else None  # It refuses to run as root.
        self.directory = bench.stack.enter_context(tempfile.TemporaryDirectory(dir=bench.directory.parent))
        if self._user:
            shutil.chown(self.directory, self._user)
        self._call("initdb", "-D", "1", "-U", "bench", "-A", "trust", "--no-sync", "--locale", "C", "-E", "UTF8")
        self._start(1)
        for number in (2, 3):
            self._call("pg_basebackup", "-D", str(number), "-R", "-N", "-c", "fast", "-d", self.address)
            self._start(number)
        self.run("alter system set synchronous_standby_names = 'any 1 (s2, s3)'")
        self.run("select pg_reload_conf()")

    @property
    def address(self) -> str:
        return f"host={self.directory} port=1 user=bench dbname=postgres"

    def _call(self, program: str, *arguments: str) -> None:
        command = [self.programs / program, *arguments]
        subprocess.run(command, cwd=self.directory, user=self._user, check=True, stdout=subprocess.DEVNULL)

    def _start(self, number: int) -> None:
        settings = f"-p {number} -k {self.directory} -h '' -c cluster_name=s{number} -c shared_buffers=256MB"
        self._call("pg_ctl", "-D", str(number), "-l", f"{number}.log", "-o", settings, "start")
        self._stack.callback(self._call, "pg_ctl", "-D", str(number), "-m", "immediate", "stop")

    def _connect(self) -> psycopg.Connection:
        connection = psycopg.connect(self.address, autocommit=True, prepare_threshold=0)
        connection.isolation_level = psycopg.IsolationLevel.SERIALIZABLE
        return connection

    def run(self, text: str, *parameters: object) -> list[Any]:
        return super().run(text.replace("?", "%s"), *parameters)

    def prepared(self, rows: pa.RecordBatch) -> bytes:
        pyarrow.csv.write_csv(rows, text := io.BytesIO(), pyarrow.csv.WriteOptions(include_header=False))
        return text.getvalue()

    def write(self, rows: bytes) -> None:
        self.run("create temporary table if not exists incoming (like orders) on commit delete rows")
        with self.connection.transaction():
            with self.connection.cursor().copy("copy incoming from stdin csv") as copy:
                copy.write(rows)
            self.run(f"insert into orders select * from incoming {UPSERT}")

    def get_many(self, keys: Sequence[int]) -> list[Any]:
        return self.run("select * from orders where id = any(?)", keys)
