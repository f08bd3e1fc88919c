"""Runs the examples of pages as a reader would: ``python examples.py PAGE...`` in an empty directory.

In the order of a page: a block that begins with ``# name.toml`` or ``# name.py`` becomes that file; other ``toml`` must be valid parts of
a config; lines of ``sh`` are run, and must succeed; ``python`` is executed, and must print the ``text`` block behind it. A `marble serve`
runs until all pages are done, and so does what a line that ends with ``&`` begins. Pages that are given together share it all, as one
reader would who goes from one to the next. At the end of a page its Python runs a second time, and must print the same.
"""

from __future__ import annotations

import contextlib
import io
import os
import random
import re
import socket
import subprocess
import sys
import time
import tomllib
from pathlib import Path
from typing import Any, Final

from marble.commands.demo.processes import NodeProcess, Nodes
from marble.config import parse_config

BLOCK: Final = re.compile(r"(?ms)^```(toml|sh|python|text)\n(.*?)^```$")

MARBLE: Final = (sys.executable, "-P", "-m", "marble.commands.cli")

PATIENCE_S: Final = 60.0
"""For a command that asks nodes which have just started."""


def free_ports() -> dict[str, str]:
    """What takes the place of ports 5001 to 5009 and 9001 to 9009. Ports below 32768 are nobody's outgoing ones."""
    found: list[str] = []
    while len(found) < 2:
        ten = str(random.SystemRandom().randrange(1_500, 3_200))
        with contextlib.ExitStack() as sockets, contextlib.suppress(OSError):
            for last in range(10):
                taken = sockets.enter_context(socket.socket())
                taken.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
                taken.bind(("127.0.0.1", int(ten) * 10 + last))
            found += [ten] * (ten not in found)
    return {":500": f":{found[0]}", ":900": f":{found[1]}"}


def check_part(text: str) -> None:
    """A part of a config must be valid beside what every config has."""
    tables = tomllib.loads(text)
    if not tables.keys() <= {"node", "cluster"}:
        return
    text += '\n[node]\nid = 1\ndata_dir = "d"\n' * ("node" not in tables)
    if "cluster" not in tables:
        text += '\n[cluster]\ncluster_id = "c"\nnode_endpoints = ["127.0.0.1:5001"]\n'
    if "id" not in tomllib.loads(text)["node"]:
        text = 'node.id = 1\nnode.data_dir = "d"\n' + text
    parse_config(text, Path())


def run(line: str) -> None:
    """Run a line of a shell, again while it fails: nodes that have just started may have no leader yet."""
    deadline = time.monotonic() + PATIENCE_S
    while True:
        done = subprocess.run(["bash", "-c", line], capture_output=True, text=True, timeout=PATIENCE_S)
        if done.returncode == 0:
            return
        if time.monotonic() > deadline:
            raise AssertionError(f"{line}\n{done.stdout}{done.stderr}")


def read(page: Path, ports: dict[str, str], nodes: dict[int, NodeProcess], *, only_python: bool = False) -> None:
    """Run the examples of `page`."""
    text = page.read_text()
    for shown, free in ports.items():
        text = text.replace(shown, free)
    names: dict[str, Any] = {"__name__": "__main__"}
    printed, end = None, 0
    for block in BLOCK.finditer(text):
        language, body = block.groups()
        if language == "text" and printed is not None and not text[end : block.start()].strip():
            assert printed == body, f"{page.name} shows\n{body}and it prints\n{printed}"
        printed, end = None, block.end()
        if only_python and language != "python":
            continue
        named = re.match(r"# (\S+\.(?:toml|py))\n", body)
        if named:
            Path(named[1]).write_text(body)
        elif language == "toml":
            check_part(body)
        elif language == "sh":
            started = []
            for line in body.replace("\\\n", "").splitlines():
                if line.startswith("marble serve"):
                    command = [*MARBLE, *line.split()[1:], "--exit-with-parent", str(os.getpid())]
                    started.append(NodeProcess(line, command, Path("nodes.log")))
                    nodes[len(nodes)] = started[-1]
                    started[-1].start()
                elif line.endswith(" &"):
                    command = ["setpriv", "--pdeathsig", "KILL", *line.split()[:-1]]
                    nodes[len(nodes)] = NodeProcess(line, command, Path("programs.log"))
                    nodes[len(nodes) - 1].start()
                else:
                    run(line)
            for node in started:
                node.wait_ready()
        elif language == "python":
            with contextlib.redirect_stdout(io.StringIO()) as out:
                exec(compile(body, page.name, "exec"), names)
            printed = out.getvalue()


def main(pages: list[str]) -> None:
    """Read `pages` in the present directory, from which a reader's Python imports, too."""
    commands = Path("bin").absolute()
    commands.mkdir()
    for name, command in (("marble", MARBLE), ("python", MARBLE[:1])):
        (commands / name).write_text(f'#!/bin/sh\nexec {" ".join(command)} "$@"\n')
        (commands / name).chmod(0o755)
    os.environ["PATH"] = f"{commands}:{os.environ['PATH']}"
    sys.path.insert(0, os.getcwd())
    Path("docs").symlink_to(Path(__file__).resolve().parents[2] / "docs")
    nodes: dict[int, NodeProcess] = {}
    ports = free_ports()
    with Nodes(nodes):
        for page in pages:
            read(Path(page), ports, nodes)
            read(Path(page), ports, nodes, only_python=True)


if __name__ == "__main__":
    main(sys.argv[1:])
