"""Repositories in an S3 server (moto) that the tests start on loopback."""

from __future__ import annotations

import datetime
import os
import threading
from collections import Counter
from collections.abc import Callable, Iterable, Iterator
from pathlib import Path
from typing import Any, Final

import boto3
import pyarrow as pa
import pytest
from moto.server import create_backend_app
from werkzeug.serving import make_server

import marble
from marble.backup import operations as commands
from marble.backup import repository
from marble.backup.operations import add_backup, backup, restore
from marble.backup.repository import Repository
from marble.commands.cli import main
from marble.errors import CorruptionError

REGION: Final = "us-east-1"
PAGE: Final = 5
"""Keys in one page of a listing, in place of S3's 1,000."""


class S3:
    """A WSGI application that counts the requests to moto, and refuses those that `refuses` picks."""

    def __init__(self) -> None:
        self.requests = Counter[str]()
        self.refuses: Callable[[str], bool] = lambda kind: False
        self.url = self.bucket = ""
        self.client: Any = None
        self._moto = create_backend_app("s3")

    def __call__(self, environ: dict[str, Any], respond: Callable[..., object]) -> Iterable[bytes]:
        query, kind = environ["QUERY_STRING"], environ["REQUEST_METHOD"]
        if "list-type" in query:
            kind = "NEXT PAGE" if "continuation-token" in query else "LIST"
            environ["QUERY_STRING"] = f"max-keys={PAGE}&" + "&".join(
                each for each in query.split("&") if not each.startswith("max-keys")
            )
        elif "HTTP_X_AMZ_COPY_SOURCE" in environ:
            kind = "COPY"
        elif kind == "GET" and "/backups/" in environ["PATH_INFO"]:
            kind = "GET LIST"
        self.requests[kind] += 1
        if self.refuses(kind):
            respond("403 Forbidden", [("Content-Type", "application/xml")])
            return [b"<Error><Code>AccessDenied</Code><Message>Access Denied</Message></Error>"]
        return self._moto(environ, respond)

    def versions(self) -> list[str]:
        """The key of each version of each object."""
        return [each["Key"] for each in self.client.list_object_versions(Bucket=self.bucket)["Versions"]]


@pytest.fixture
def s3(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> Iterator[S3]:
    """A versioned bucket. The clients get all their settings here, so that they ask nothing elsewhere."""
    for name in [name for name in os.environ if name.startswith("AWS_") or name.lower().endswith("_proxy")]:
        monkeypatch.delenv(name)
    for name, value in {
        "ACCESS_KEY_ID": "testing",
        "SECRET_ACCESS_KEY": "testing",
        "DEFAULT_REGION": REGION,
        "EC2_METADATA_DISABLED": "true",
        "CONFIG_FILE": os.devnull,
        "SHARED_CREDENTIALS_FILE": os.devnull,
    }.items():
        monkeypatch.setenv(f"AWS_{name}", value)
    monkeypatch.chdir(tmp_path)
    store = S3()
    server = make_server("127.0.0.1", 0, store, threaded=True)
    thread = threading.Thread(target=server.serve_forever, args=(0.01,))
    thread.start()
    try:
        endpoint, store.bucket = f"127.0.0.1:{server.port}", f"bucket-{os.urandom(4).hex()}"
        store.url = (
            f"s3://testing:testing@{store.bucket}/orders?scheme=http&endpoint_override={endpoint}&region={REGION}"
        )
        store.client = boto3.Session("testing", "testing", region_name=REGION).client(
            "s3", endpoint_url=f"http://{endpoint}"
        )
        store.client.create_bucket(Bucket=store.bucket)
        store.client.put_bucket_versioning(Bucket=store.bucket, VersioningConfiguration={"Status": "Enabled"})
        yield store
        store.client.close()
    finally:
        server.shutdown()
        thread.join()
        server.server_close()


def write(value: str) -> None:
    """Leaves files of the table, too."""
    with marble.open("db") as db:
        table = db.create_table("t", pa.schema({"k": pa.int64(), "v": pa.string()}), ["k"], exist_ok=True)
        table.write(pa.table({"k": range(2000), "v": [value * 100] * 2000}))
        db._router.host.catalog.node.snapshot(0).result(30)


def restored(url: str) -> str:
    restore(url, "restored")
    with marble.open("restored") as db:
        (value,) = set(db.table("t").scan().to_table()["v"].to_pylist())
    return value[0]


def multiply(s3: S3, count: int) -> None:
    """Add `count` older backups, which are copies of the newest."""
    newest = max(key for key in s3.versions() if key.endswith(".json"))
    data = s3.client.get_object(Bucket=s3.bucket, Key=newest)["Body"].read()
    for number in range(count):
        name = f"{datetime.datetime(2020, 1, 1) + datetime.timedelta(minutes=number):%Y%m%dT%H%M%S.%fZ}"
        s3.client.put_object(Bucket=s3.bucket, Key=f"orders/backups/{name}.json", Body=data)


def test_a_backup_writes_each_object_once_and_needs_no_right_to_delete(s3: S3) -> None:
    s3.refuses = lambda kind: kind in ("DELETE", "COPY")
    for value in "aab":
        write(value)
        assert main(["backup", "db", s3.url]) == 0
    assert (s3.requests["DELETE"], s3.requests["COPY"]) == (0, 0)
    assert s3.requests["NEXT PAGE"] > 0
    backups = Repository(s3.url).backups()
    wanted = {f"files/{name}" for each in backups for name in each.stored} | {
        f"backups/{each.name}.json" for each in backups
    }
    assert sorted(s3.versions()) == sorted(f"orders/{path}" for path in wanted)
    assert any(key.endswith(".arrow") for key in wanted)
    assert restored(s3.url) == "b"


@pytest.mark.slow
def test_lists_are_read_once_at_most(s3: S3, monkeypatch: pytest.MonkeyPatch) -> None:
    def lists_read(action: Callable[[], object]) -> int:
        s3.requests.clear()
        action()
        return s3.requests["GET LIST"]

    write("a")
    backup("db", s3.url)
    multiply(s3, 4 * PAGE)
    write("b")
    assert lists_read(lambda: backup("db", s3.url)) == 1
    monkeypatch.setattr(repository, "UNUSED_S", -60)
    assert lists_read(lambda: main(["backup", "db", s3.url, "--keep", str(3 * PAGE)])) == 4 * PAGE + 3
    kept = Repository(s3.url)
    assert len(kept.backups()) == 3 * PAGE
    # As `--every` does.
    assert lists_read(lambda: kept.keep(2, add_backup("db", kept, str)[0])) == 1
    assert kept.store.list("files").keys() == {name for each in kept.backups() for name in each.stored}
    assert lists_read(lambda: restore(s3.url, "once")) == 1
    assert restored(s3.url) == "b"


def test_an_upload_that_breaks_off_spoils_no_other_backup(s3: S3, monkeypatch: pytest.MonkeyPatch) -> None:
    write("a")
    pieces = repository._pieces

    def overtaken(share: Any, path: str, begin: int, end: int, name: str | None) -> Iterator[bytes | memoryview]:
        if name is None:
            yield from pieces(share, path, begin, end, name)
            return
        monkeypatch.setattr(repository, "_pieces", pieces)
        yield b"part"
        backup("plain", s3.url)
        raise KeyboardInterrupt

    backup("db", "plain")
    monkeypatch.setattr(repository, "_pieces", overtaken)
    with pytest.raises(KeyboardInterrupt):
        backup("plain", s3.url)
    assert main(["verify", s3.url]) == 0
    backup("db", s3.url)
    assert restored(s3.url) == "a"


def test_a_corrupt_file_of_a_node_is_not_stored_for_later_backups(s3: S3, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("marble.backup.cluster_backup.TRIES_MAX", 1)
    write("a")
    file = next(Path("db/tables").glob("*.arrow"))
    sound = file.read_bytes()
    file.write_bytes(sound[:100] + b"damage" + sound[106:])
    with pytest.raises((CorruptionError, marble.UnavailableError), match="not what its name says"):
        backup("db", s3.url)
    file.write_bytes(sound)
    backup("db", s3.url)
    assert restored(s3.url) == "a"


@pytest.mark.slow(sample=1)
@pytest.mark.parametrize("refused", ["LIST", "NEXT PAGE", "GET LIST", "PUT", "POST", "DELETE"])
def test_every_goes_on_after_errors_of_the_store(
    s3: S3, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str], refused: str
) -> None:
    write("a")
    backup("db", s3.url)
    multiply(s3, PAGE)
    write("b")
    rounds: list[None] = []

    def counted(*given: Any) -> object:
        rounds.append(None)
        if len(rounds) == 3:
            raise KeyboardInterrupt
        return add_backup(*given)

    monkeypatch.setattr(commands, "add_backup", counted)
    s3.refuses = lambda kind: kind == refused and len(rounds) == 1
    assert main(["backup", "db", s3.url, "--every", "0.001", "--keep", "1"]) == 130
    out, err = capsys.readouterr()
    assert (out.count("a backup of"), err.count(" this time: "), "testing:" in out + err) == (1, 1, False)
    assert len(Repository(s3.url).backups()) == 1
    assert restored(s3.url) == "b"
