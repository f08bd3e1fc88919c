"""What pages show of the code: tables of the reference, and the worked example. ``pytest tests/docs --rewrite`` writes it into them.

A page marks the place by ``<!-- generated: NAME -->`` and ``<!-- end -->``; `TABLES` has a function for each NAME.
"""

from __future__ import annotations

import argparse
import inspect
import re
import textwrap
from collections.abc import Callable, Iterable, Sequence
from dataclasses import MISSING, Field, fields
from pathlib import Path
from typing import Any, Final

from marble.commands import cli
from marble.config import (
    HttpConfig,
    RaftClusterConfig,
    SecurityConfig,
    SqlConfig,
    TlsConfig,
    TokensConfig,
    TransportConfig,
)
from marble.config.node import _KEYS, NodeConfig
from marble.config.transport import PROFILES
from marble.errors import ERROR_CODES, LIMITS, LimitError, UsageError
from marble.server.actions import ACTIONS, RIGHTS
from marble.transport.security.tokens import Access
from marble.web.metric_definitions import METRIC_DEFINITIONS

ROOT: Final = Path(__file__).resolve().parents[2]

PLACE: Final = re.compile(r"(?ms)^<!-- generated: ([\w-]+) -->\n.*?^<!-- end -->$")

CLUSTER: Final = {"cluster_id": "c", "node_endpoints": ["127.0.0.1:1"]}


def fill(page: str) -> str:
    """`page` with each marked place as the code says now."""
    return PLACE.sub(lambda place: f"<!-- generated: {place[1]} -->\n{TABLES[place[1]]()}\n<!-- end -->", page)


def table(heads: Sequence[str], rows: Iterable[Sequence[str]]) -> str:
    lines = [heads, ["---"] * len(heads), *rows]
    return "\n".join("| " + " | ".join(cell.replace("|", "\\|") for cell in line) + " |" for line in lines)


# -- configuration -----------------------------------------------------------------------------------------------------


def parameters(kind: type) -> dict[str, str]:
    """The section "Parameters" of a docstring: text by name."""
    text = (inspect.getdoc(kind) or "").partition("Parameters\n----------\n")[2].partition("\n\n")[0]
    found: dict[str, str] = {}
    names: list[str] = []
    for line in text.splitlines():
        if line.startswith(" "):
            for name in names:
                found[name] = f"{found.get(name, '')} {line.strip()}".strip().replace("``", "`")
        else:
            names = line.split(", ")
    return found


def amount(name: str, number: int) -> str:
    """`number` as people read it; what `name` says is in bytes has a unit."""
    if re.search("bytes|size", name) and 1024 <= number < 1 << 50:
        for shift, unit in ((40, "TiB"), (30, "GiB"), (20, "MiB"), (10, "KiB")):
            if number % (1 << shift) == 0:
                return f"{number >> shift:,} {unit}"
    exponent = number.bit_length() - 1
    return f"2^{exponent}" if exponent > 30 and number == 1 << exponent else f"{number:,}"


def bounds(make: Callable[[dict[str, Any]], object], name: str, default: object) -> str:
    """What a key may hold, as the refusal of a wrong number says it."""
    if isinstance(default, bool):
        return "true, false"
    for wrong in (-1, 2**80):
        try:
            make({name: wrong})
        except UsageError as error:
            if found := re.search(r"within (\d+) to (\d+)", str(error)):
                return " to ".join(amount(name, int(number)) for number in found.groups())
    return ""


def default_of(field: Field[Any]) -> str:
    if field.default is MISSING:
        return "required" if field.default_factory is MISSING else ""
    if field.default is None or field.default == ():
        return ""
    if isinstance(field.default, bool):
        return str(field.default).lower()
    return amount(field.name, field.default) if isinstance(field.default, int) else f"`{field.default}`"


def keys(kind: type, make: Callable[[dict[str, Any]], object], leave_out: Sequence[str] = ()) -> str:
    said = parameters(kind)
    rows = [
        (f"`{field.name}`", default_of(field), bounds(make, field.name, field.default), said[field.name])
        for field in fields(kind)
        if field.init and field.name not in leave_out
    ]
    return table(("key", "default", "values", "meaning"), rows)


def cluster_keys() -> str:
    return keys(RaftClusterConfig, lambda given: RaftClusterConfig(**{**CLUSTER, **given}), ("transport",))


def transport_keys() -> str:
    """With the defaults of both profiles."""
    text = keys(TransportConfig, lambda given: TransportConfig(**given))
    for key, number in PROFILES["lan"].items():
        both = f"{amount(key, number)}; {amount(key, PROFILES['wan'][key])}"
        text = text.replace(f"| `{key}` |  |", f"| `{key}` | {both} |")
    return text


def node_keys() -> str:
    """The keys of ``[node]`` are spread over two classes, and one has another name there."""
    said = {**parameters(SecurityConfig), **parameters(NodeConfig)}
    said["endpoint"] = said["joining_endpoint"]
    known = {field.name: field for kind in (SecurityConfig, NodeConfig) for field in fields(kind)}
    known["endpoint"] = known["joining_endpoint"]
    node = {"id": 1, "data_dir": "d", "cluster": RaftClusterConfig(**CLUSTER)}

    def make(given: dict[str, Any]) -> object:
        return NodeConfig(**{**node, **given}) if given.keys() <= parameters(NodeConfig).keys() else None

    rows = [
        (
            f"`{key}`",
            "" if key == "id" else default_of(known[key]),
            bounds(make, key, known[key].default),
            said[key],
        )
        for key in _KEYS
        if key not in ("tls", "tokens", "http", "sql")
    ]
    return table(("key", "default", "values", "meaning"), rows)


# -- commands ----------------------------------------------------------------------------------------------------------


def _parsers() -> dict[str, argparse.ArgumentParser]:
    (commands,) = (each for each in cli._parser()._actions if isinstance(each, argparse._SubParsersAction))
    return commands.choices


def _argument(action: argparse.Action) -> tuple[str, str]:
    choices = "{" + ",".join(map(str, action.choices)) + "}" if action.choices else action.dest.upper()
    value = action.metavar or ("" if action.nargs == 0 else choices)
    name = ", ".join(f"{option} {value}".strip() for option in action.option_strings) or str(value)
    said = [
        (action.help or "") % {"default": action.default},
        "required" * (action.required and bool(action.option_strings)),
    ]
    return f"`{name}`", "; ".join(filter(None, said))


def commands() -> str:
    """A section for each command. What many of them take stands once: options in `shared_options`, addresses in the page."""
    shared = {row[0] for row in _shared()}
    place = dict(_argument(action) for action in _parsers()["tables"]._actions)["`URL|DIR`"]
    sections = []
    for name, parser in _parsers().items():
        rows = [_argument(action) for action in parser._actions if action.dest != "help"]
        own = [(name, said.removeprefix(place).lstrip("; ")) for name, said in rows if name not in shared]
        places = [
            f"[{each.metavar}]" if each.nargs == "?" else str(each.metavar) + " ..." * (each.nargs in ("*", "+"))
            for each in parser._actions
            if not each.option_strings
        ]
        own = [(name, said) for name, said in own if said and name != "`URL`"]
        about = parser.description or next(
            each.help
            for group in cli._parser()._actions
            if isinstance(group, argparse._SubParsersAction)
            for each in group._choices_actions
            if each.dest == name
        )
        about = about[0].upper() + about[1:].rstrip(".") + "."
        sections.append(
            f"### {' '.join(['marble', name, *places])}\n\n{wrapped(about)}"
            + ("\n\n" + table(("argument", "meaning"), own) if own else "")
        )
    return "\n\n".join(sections)


def _shared() -> list[tuple[str, str]]:
    return [_argument(action) for action in _parsers()["members"]._actions if "; or MARBLE_" in (action.help or "")]


def shared_options() -> str:
    return table(("argument", "meaning"), _shared())


def wrapped(text: str, width: int = 100) -> str:
    return "\n".join(textwrap.wrap(text, width, break_long_words=False, break_on_hyphens=False))


# -- the rest ----------------------------------------------------------------------------------------------------------


def metrics() -> str:
    rows = [
        (
            f"`{each.exported}" + (f"{{{', '.join(each.labels)}}}" if each.labels else "") + "`",
            each.kind.value,
            each.meaning,
        )
        for each in METRIC_DEFINITIONS.values()
    ]
    return table(("metric", "kind", "meaning"), rows)


def errors() -> str:
    rows = []
    for kind in (*ERROR_CODES.values(), LimitError):
        text = re.split(r"\n\n(?:Parameters|Attributes)\n-", inspect.getdoc(kind) or "")[0]
        rows.append((f"`{kind.__name__}`", f"`{kind.code}`", " ".join(text.split()).replace("``", "`")))
    return table(("class", "code", "meaning, and what to do"), rows)


def limits() -> str:
    return table(("`limit`", "what it counts"), [(f"`{name}`", counts) for name, counts in LIMITS.items()])


def actions() -> str:
    rows = []
    for name, text in ACTIONS.items():
        access, where = RIGHTS.get(name, (Access.ADMIN, None))
        rows.append((f"`{name}`", access.name.lower() + (", all tables" if where is None else ""), text))
    return table(("action", "access", "body and answer"), rows)


def program(path: str) -> str:
    """The whole program, as a block that `examples.py` makes a file of."""
    source = ROOT / "docs/examples" / path
    return f"```python\n# {source.name}\n{source.read_text()}```"


TABLES: Final[dict[str, Callable[[], str]]] = {
    "cluster": cluster_keys,
    "transport": transport_keys,
    "node": node_keys,
    "tls": lambda: keys(TlsConfig, lambda given: TlsConfig(**{"certificate": "a", "key": "b", "ca": "c", **given})),
    "tokens": lambda: keys(TokensConfig, lambda given: TokensConfig(**{"file": "f", **given})),
    "http": lambda: keys(HttpConfig, lambda given: HttpConfig(**{"endpoint": "127.0.0.1:1", **given})),
    "sql": lambda: keys(SqlConfig, lambda given: SqlConfig(**given)),
    "credentials": shared_options,
    "commands": commands,
    "metrics": metrics,
    "errors": errors,
    "limits": limits,
    "actions": actions,
    "service": lambda: program("service/service.py"),
    "test-service": lambda: program("service/test_service.py"),
}

PAGES: Final = sorted((ROOT / "docs").rglob("*.md"))
