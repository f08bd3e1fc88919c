"""Imports between the rooms of marble run downwards only: read from the sources, so that a lazy import counts like any other."""

from __future__ import annotations

import ast
import graphlib
import re
from pathlib import Path

ROOT = Path(__file__).resolve().parents[1]

ROOMS = (
    "types errors memory",
    "_core/threads",
    "model runtime",
    "_core",
    "sql",
    "raft logstore lsm config",
    "router",
    "database",
    "transport/security",
    "transport/wire",
    "transport/link",
    "transport/port",
    "transport replica client web",
    "placement",
    "backup",
    "node",
    "server testing",
    "aio kafka",
    "commands",
)
"""From bottom to top. What stands in one line does not know each other, but for the shared words at the bottom."""

FLOOR = {room: floor for floor, rooms in enumerate(ROOMS) for room in rooms.split()}

PATHS = {
    ".".join(path.relative_to(ROOT).with_suffix("").parts).removesuffix(".__init__"): path
    for path in sorted((ROOT / "marble").rglob("*.py*"))
    if path.suffix in (".py", ".pyx")
}

PURE = {"__future__", "bisect", "collections", "collections.abc", "dataclasses", "enum", "itertools", "typing"} | {
    "marble.types", "marble.errors", "marble._core.replication"
}  # fmt: skip
"""All that the Raft core may import: no time, no chance, no files, no threads, no Arrow."""

WORLD = r"asyncio|io|multiprocessing|os|posix.*|random|select|shutil|signal|socket|subprocess|tempfile|threading|time|libc\.(stdio|time)"
"""What the computing modules of `_core` must not import."""


def imports(path: Path) -> set[str]:
    """All modules that `path` imports or cimports, wherever in it. Of ``from a import b`` that is ``a.b`` if it is a module."""
    text = path.read_text()
    if path.suffix == ".py":
        nodes = list(ast.walk(ast.parse(text)))
        found = {name.name for node in nodes if isinstance(node, ast.Import) for name in node.names}
        named = [node for node in nodes if isinstance(node, ast.ImportFrom)]
        froms = [(node.module or "", [name.name for name in node.names]) for node in named]
    else:  # Cython: the same words, which Python's parser does not take
        found = set(re.findall(r"(?m)^[ \t]*c?import +([\w.]+)", text))
        lines = re.findall(r"(?m)^[ \t]*from +([\w.]+) +c?import +(\([^)]*\)|.+)", text)
        froms = [(module, re.findall(r"(\w+)(?: +as +\w+)?", names)) for module, names in lines]
    inner = {(module, f"{module}.{name}") for module, names in froms for name in names}
    return found | {name if name in PATHS else module for module, name in inner}


def room_of(module: str) -> str:
    if module == "marble._core.client":  # The native half of that package.
        return "transport/link"
    first, second = (*module.split(".")[1:], "", "")[:2]
    return f"{first}/{second}" if f"{first}/{second}" in FLOOR else first


def may_import(room: str, other: str) -> bool:
    """Whether `other` stands below `room`, or is the same; shared words know each other."""
    return FLOOR.get(other, 99) < FLOOR[room] or room == other or FLOOR[room] == FLOOR.get(other) == 0


MODULES = {module: imports(path) for module, path in PATHS.items()}


def test_imports_run_downwards_only() -> None:
    rooms = [name for name in MODULES if name != "marble"]
    arrows = [(name, used) for name in rooms for used in MODULES[name] if used.startswith("marble.")]
    assert len(arrows) > 500, "the imports were not found"
    above = [f"{name} imports {used}" for name, used in arrows if not may_import(room_of(name), room_of(used))]
    assert above == []


def test_no_module_imports_itself_in_a_circle() -> None:
    # A package runs before its modules: that it gathers their names is no circle.
    graph = {name: {used for used in used if not name.startswith(f"{used}.")} for name, used in MODULES.items()}
    assert list(graphlib.TopologicalSorter(graph).static_order())


def test_decisions_are_pure_and_kernels_compute() -> None:
    raft = {used for name, all_used in MODULES.items() if room_of(name) == "raft" for used in all_used}
    assert {used for used in raft - PURE if room_of(used) != "raft"} == set()
    core = {
        used for name in ("rows", "lsm", "raft", "apply", "replication") for used in MODULES[f"marble._core.{name}"]
    }
    assert {used for used in core if re.fullmatch(WORLD, used)} == set()


def test_the_pictures_show_these_rooms() -> None:
    for page in ("marble/__init__.py", "docs/design/architecture.md"):
        rows = [re.split("  +", line.strip())[0] for line in (ROOT / page).read_text().splitlines()]
        assert [row for row in rows if row in ROOMS] == list(reversed(ROOMS)), page
