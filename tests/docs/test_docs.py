"""The manual says what is so: its tables are the code's, its examples run, its links lead somewhere."""

from __future__ import annotations

import re
import subprocess
import sys
from pathlib import Path

import pytest
from docs.generated import PAGES, fill

ROOT = Path(__file__).resolve().parents[2]
ALL = [*(ROOT / name for name in ("README.md", "CHANGELOG.md", "CONTRIBUTING.md")), *PAGES]
COLUMNS_MAX = 100

CODE = re.compile(r"(?ms)^```.*?^```$")
EXAMPLES = (
    ("guide/tables",),
    ("guide/partitions",),
    ("guide/sql",),
    ("guide/cluster", "guide/operations", "guide/backups", "guide/lost-nodes", "reference/flight"),
    ("guide/security",),
    ("guide/embedding",),
    ("guide/workers",),
    ("guide/operators",),
    ("guide/testing",),
    ("guide/service",),
    ("design/raft",),
)
"""Pages whose examples build on one another run together."""

NAMED = re.compile(r"(?<![\w/.])(?:marble|tests|bench|docs)/[\w/.-]*\w")
"""A path of the project."""


def anchors(page: Path) -> set[str]:
    """What a link may name behind ``#``, as GitHub makes it of the headings."""
    heads = re.findall(r"(?m)^#+ (.+)$", CODE.sub("", page.read_text()))
    return {re.sub(r"[^\w -]", "", head.lower()).replace(" ", "-") for head in heads}


@pytest.mark.parametrize("page", PAGES, ids=lambda page: page.stem)
def test_tables_are_those_of_the_code(page: Path, request: pytest.FixtureRequest) -> None:
    text = page.read_text()
    now = fill(text)
    if request.config.getoption("--rewrite"):
        page.write_text(now)
        return
    assert now == text, "the code says something else now: run pytest tests/docs --rewrite, and read the difference"


@pytest.mark.long(sample=1)
@pytest.mark.parametrize("pages", EXAMPLES, ids="-".join)
def test_examples_run(pages: tuple[str, ...], tmp_path: Path) -> None:
    # A process of their own: they set up logging and memory, and start nodes that must end with them.
    command = [sys.executable, "-P", str(ROOT / "tests/docs/examples.py")]
    command += [str(ROOT / f"docs/{name}.md") for name in pages]
    done = subprocess.run(command, cwd=tmp_path, capture_output=True, text=True, timeout=280)
    assert done.returncode == 0, done.stdout + done.stderr


def test_every_page_of_the_guide_is_run() -> None:
    run = {f"{name}.md" for pages in EXAMPLES for name in pages}
    assert {f"guide/{page.name}" for page in (ROOT / "docs/guide").glob("*.md")} - run == set()


@pytest.mark.parametrize("page", ALL, ids=lambda page: page.stem)
def test_links_lead_somewhere(page: Path) -> None:
    for target in re.findall(r"\]\(([^)\s]+)\)", CODE.sub("", page.read_text())):
        path, _, anchor = target.partition("#")
        if not path.startswith(("http://", "https://")):
            found = (page.parent / path).resolve() if path else page
            assert found.exists(), f"{page.name}: {target}"
            assert not anchor or anchor in anchors(found), f"{page.name}: {target}"


@pytest.mark.parametrize("page", ALL, ids=lambda page: page.stem)
def test_files_that_are_named_exist(page: Path) -> None:
    assert [name for name in NAMED.findall(page.read_text()) if not (ROOT / name).exists()] == []


def test_pages_that_the_code_names_exist() -> None:
    sources = [path for folder in ("marble", "tests", "bench") for path in (ROOT / folder).rglob("*.*")]
    texts = (path.read_text() for path in sources if path.suffix in (".py", ".pyx", ".pxd", ".hpp", ".cc", ".toml"))
    named = {name for text in texts for name in re.findall(r"docs/[\w/-]+\.md", text)}
    assert "docs/design/raft.md" in named
    assert [name for name in sorted(named) if not (ROOT / name).exists()] == []


@pytest.mark.parametrize("page", ALL, ids=lambda page: page.stem)
def test_lines_are_short(page: Path) -> None:
    """All but rows of tables, which cannot be broken."""
    lines = enumerate(page.read_text().splitlines(), start=1)
    assert [number for number, line in lines if len(line) > COLUMNS_MAX and not line.startswith("|")] == []
