"""Queries end when the user or the program wants that."""

from __future__ import annotations

import signal
import subprocess
import sys
from pathlib import Path

import pytest

ENDLESS = "select count(*) from range(3000000) a(k), range(3000000) b(k) where a.k % 7 < b.k % 11"

OPEN = """
import marble, os, pyarrow as pa, signal, sys, threading
db = marble.open(sys.argv[1])
db.create_table("t", pa.schema([("k", pa.int64())]), key=["k"]).write(pa.table({"k": range(1000)}))
db.sql("select 1")
"""

DAEMON = """
asked = threading.Event()
def ask():
    while True:
        db.sql("select max(k) from t")
        asked.set()
for _ in range(3):
    threading.Thread(target=ask, daemon=True).start()
asked.wait()
"""

ENDLESS_DAEMON = f"""
threading.Thread(target=db.sql, args=[{ENDLESS!r}], daemon=True).start()
from marble.sql import calls
while not any(call.own for call in list(calls._calls)):
    pass
"""

INTERRUPTED = f"""
from marble.sql import calls
def interrupt():
    while not any(call.own for call in list(calls._calls)):
        pass
    os.kill(os.getpid(), signal.SIGINT)
threading.Thread(target=interrupt).start()
try:
    db.sql({ENDLESS!r})
except KeyboardInterrupt:
    print(db.sql("select max(k) as k from t").to_pylist())
"""


@pytest.mark.slow
@pytest.mark.parametrize(
    ("program", "says"),
    [(DAEMON, ""), (ENDLESS_DAEMON, ""), (INTERRUPTED, "[{'k': 999}]\n")],
    ids=["daemon threads", "an endless query in one", "ctrl-c"],
)
def test_a_program_ends_while_it_queries(tmp_path: Path, program: str, says: str) -> None:
    done = subprocess.run([sys.executable, "-P", "-c", OPEN + program, tmp_path / "db"], capture_output=True, text=True)
    assert (done.returncode, done.stdout, done.stderr) == (0, says, "")


@pytest.mark.slow
def test_ctrl_c_ends_the_command(tmp_path: Path) -> None:
    subprocess.run([sys.executable, "-P", "-c", OPEN, tmp_path / "db"], check=True)
    begun = (
        "import os, sys, threading, signal\n"
        "from marble.sql import calls\n"
        "from marble.commands.cli import run\n"
        "def interrupt():\n"
        "    while not any(call.own for call in list(calls._calls)): pass\n"
        "    os.kill(os.getpid(), signal.SIGINT)\n"
        "threading.Thread(target=interrupt).start()\n"
        "sys.exit(run())\n"
    )
    command = [sys.executable, "-P", "-c", begun, "query", str(tmp_path / "db"), ENDLESS]
    done = subprocess.run(command, capture_output=True, text=True)
    assert done.returncode in (130, -signal.SIGINT), done.stderr
    assert "Traceback" not in done.stderr
