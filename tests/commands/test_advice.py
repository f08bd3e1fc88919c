"""What messages advise can be done: the commands, options, extras, functions and arguments that they name are there."""

from __future__ import annotations

import argparse
import ast
import functools
import importlib.metadata
import inspect
import re
from collections.abc import Iterator
from pathlib import Path

import pytest

import marble
from marble.commands.cli import _parser

ROOT = Path(__file__).resolve().parents[2]
OPTION = re.compile(r"(?<![\w-])--[a-z][\w-]*\w")


def _messages() -> Iterator[tuple[str, str]]:
    for path in sorted((ROOT / "marble").rglob("*.py")):
        if path.parent.name == "testing":
            continue  # Its programs have options of their own.
        tree = ast.parse(path.read_text())
        inner = {id(part) for node in ast.walk(tree) if isinstance(node, ast.JoinedStr) for part in node.values}
        docs = {id(node.value) for node in ast.walk(tree) if isinstance(node, ast.Expr)}
        for node in ast.walk(tree):
            parts = node.values if isinstance(node, ast.JoinedStr) else [node]
            if id(node) not in inner | docs and all(
                isinstance(part, ast.FormattedValue) or (isinstance(part, ast.Constant) and isinstance(part.value, str))
                for part in parts
            ):
                text = "".join(str(part.value) if isinstance(part, ast.Constant) else "X" for part in parts)
                yield f"{path.relative_to(ROOT)}:{node.lineno}: {text}", text


@functools.cache
def messages() -> list[tuple[str, str]]:
    """Each text of the package that is no docstring, and where it stands. What is filled in is an X."""
    return list(_messages())


def options(parser: argparse.ArgumentParser) -> set[str]:
    return {option for action in parser._actions for option in action.option_strings}


@pytest.mark.long
def test_commands_and_their_options_are_there() -> None:
    parser = _parser()
    (found,) = (action for action in parser._actions if isinstance(action, argparse._SubParsersAction))
    commands = {name: options(command) for name, command in found.choices.items()}
    known = options(parser).union(*commands.values())
    named, wrong = set(), []
    for where, text in messages():
        quoted = re.findall(r"`marble ([\w-]+)([^`]*)`", text)
        plain = [each for each in re.findall(r"marble ([\w-]+)( [^`:;,)]*)", text) if each[0] in commands]
        for command, rest in quoted + plain:
            named.add(command)
            if command not in commands or not set(OPTION.findall(rest)) <= commands[command]:
                wrong.append(where)
        if not set(OPTION.findall(re.sub(r"`(?!marble )[^`]*`", "", text))) <= known:
            wrong.append(where)
    assert wrong == []
    assert {"doctor", "members"} <= named


@pytest.mark.slow
def test_extras_and_what_python_has_are_there() -> None:
    extras = set(importlib.metadata.metadata("marbledb").get_all("Provides-Extra") or ())
    wrong, arguments = [], set()
    for where, text in messages():
        if not set(re.findall(r"marbledb\[(\w+)\]", text)) <= extras:
            wrong.append(where)
        for owner, name in re.findall(r"\b(Database|SecurityConfig|Table)\.([a-z]\w*)", text):
            if not hasattr(getattr(marble, owner), name):
                wrong.append(where)
        for call in re.findall(r"\bconnect\(([^)]*)\)", text):
            arguments |= set(re.findall(r"(\w+)=", call))
    assert wrong == []
    assert "token" in arguments
    assert arguments <= set(inspect.signature(marble.connect).parameters)
