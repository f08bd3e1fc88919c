"""``marble init``: its files start a secured cluster as they are, and bad arguments leave nothing behind."""

from __future__ import annotations

import contextlib
import shlex
import stat
from pathlib import Path

import pyarrow as pa
import pytest
from server.cluster import WAIT_S, eventually, free_endpoints

import marble
from marble.commands.cli import main
from marble.config import load_config
from marble.errors import UnauthenticatedError
from marble.server.server import server_from_config
from marble.transport.security.exposure import Callers, check_exposure
from marble.transport.security.files import read_security


def printed_commands(capsys: pytest.CaptureFixture[str]) -> list[list[str]]:
    return [shlex.split(line) for line in capsys.readouterr().out.splitlines() if line.startswith("  ")]


def test_the_printed_commands_start_a_secured_cluster(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    made = tmp_path / "a cluster"
    assert main(["init", str(made), *free_endpoints(3)]) == 0
    *serves, status, token = printed_commands(capsys)
    for name in ("ca.key", "127.0.0.1.key", "cluster.secret", "tokens.toml", "admin.token"):
        assert stat.S_IMODE((made / name).stat().st_mode) == 0o600, name
    with contextlib.ExitStack() as stack:
        servers = [stack.enter_context(server_from_config(load_config(serve[-1]))) for serve in serves]
        for server in servers:
            server.start()
        with marble.connect(status[2], tls_ca=made / "ca.pem", token_file=made / "admin.token") as db:
            table = db.create_table("t", pa.schema({"id": pa.int64()}), ["id"])
            table.write({"id": 1})
            assert table.get(1) == {"id": 1}
        with pytest.raises(UnauthenticatedError), marble.connect(status[2], tls_ca=made / "ca.pem") as db:
            db.tables()
        eventually(lambda: main(status[1:]) == 0 or None, "a healthy cluster")
        assert main(token[1:]) == 0


def test_a_node_is_not_ready_while_its_tokens_file_cannot_be_read(tmp_path: Path) -> None:
    assert main(["init", str(tmp_path), *free_endpoints(1)]) == 0
    with server_from_config(load_config(tmp_path / "node-1.toml")) as server:
        server.start()
        server.wait_for_leader(WAIT_S)
        (tmp_path / "tokens.toml").rename(tmp_path / "away")
        server.reload()
        check = eventually(lambda: server.get_health_details().get("tokens"), "a failed check")
        assert (check.healthy, check.ready) == (False, True)
        assert "tokens.toml: the file of tokens cannot be read" in check.detail
        (tmp_path / "away").rename(tmp_path / "tokens.toml")
        server.reload()
        eventually(lambda: "tokens" not in server.get_health_details() or None, "health")


def test_each_host_gets_what_it_needs_and_no_more(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    hosts = ["10.0.0.1", "10.0.0.1:5002", "N3.example", "fd00::4", "10.0.0.5,10.1.0.5"]
    assert main(["init", str(tmp_path / "all"), *hosts, "--http-port", "9001", "--data-dir", "/var/lib/marble"]) == 0
    ports = []
    for number, copy in enumerate((each for each in printed_commands(capsys) if each[0] == "scp"), start=1):
        (there := tmp_path / f"host-{number}").mkdir()
        for file in copy[2:-1]:
            Path(file).copy_into(there)
        assert not {"ca.key", "admin.token"} & {path.name for path in there.iterdir()}
        config = load_config(there / f"node-{number}.toml")
        assert (config.id, config.data_dir) == (number, Path(f"/var/lib/marble/node-{number}"))
        security = read_security(config.security)
        assert not check_exposure(config.listen_endpoint, security, Callers.ALL, trusted_network=False).missing
        ports.append((config.endpoint, config.listen_endpoint, config.http.endpoint))
    assert ports == [
        ("10.0.0.1:5001", "10.0.0.1:5001", "10.0.0.1:9001"),
        ("10.0.0.1:5002", "10.0.0.1:5002", "10.0.0.1:9002"),
        ("n3.example:5001", "0.0.0.0:5001", "0.0.0.0:9001"),
        ("[fd00::4]:5001", "[fd00::4]:5001", "[fd00::4]:9001"),
        ("10.0.0.5:5001,10.1.0.5:5001", "0.0.0.0:5001", "0.0.0.0:9001"),
    ]


@pytest.mark.parametrize(
    ("arguments", "words"),
    [
        (["a", "A:5001"], "which number 1 has already"),
        (["a b"], "has no valid host"),
        (["grpc://a"], "without a scheme"),
        (["0.0.0.0"], "use --listen"),
        (["ca"], "the file of two certificates"),
        (["a:1,b:2"], "one port"),
        (["a", "--cluster-id", 'x"'], "cluster_id must be"),
        (["a", "--listen", "a b"], "listen"),
        (["a", "--http-port", "70000"], "not a number from 0 to 65535"),
        (["a", "--http-port", "5001"], "is the port of a node"),
        (["a", "--days", "0"], "--days 0"),
    ],
)
def test_bad_arguments_leave_nothing(
    tmp_path: Path, capsys: pytest.CaptureFixture[str], arguments: list[str], words: str
) -> None:
    assert main(["init", str(tmp_path / "new"), *arguments]) == 2
    assert words in capsys.readouterr().err
    assert list(tmp_path.iterdir()) == []


def test_nothing_is_overwritten(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    assert main(["init", str(tmp_path), "a"]) == 0
    before = {path: path.read_bytes() for path in tmp_path.iterdir()}
    assert main(["init", str(tmp_path), "b", "c"]) == 2
    assert "node-1.toml exists" in capsys.readouterr().err
    assert {path: path.read_bytes() for path in tmp_path.iterdir()} == before
