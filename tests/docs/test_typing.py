"""What the manual shows is typed: a reader's checker has nothing to say about it."""

from __future__ import annotations

import re
import subprocess
import sys
from importlib.util import find_spec
from pathlib import Path

import pytest
from docs.generated import PAGES, ROOT

CHECKERS = {
    "mypy": ("--python-executable", "mypy.ini", "[mypy]\nstrict = true\nignore_missing_imports = true\n"),
    "basedpyright": (
        "--pythonpath",
        "pyrightconfig.json",
        '{"typeCheckingMode": "standard", "reportMissingModuleSource": false}',
    ),
}
"""How each is told of this Python, and its configuration. The second, pyright with its Node.js, is among the tools of developers."""

BLOCK = re.compile(r"(?ms)^```python\n(?:# (\S+)\.py\n)?(.*?)^```$")


@pytest.mark.long
@pytest.mark.parametrize("checker", [name for name in CHECKERS if find_spec(name)])
def test_examples_are_typed(checker: str, tmp_path: Path) -> None:
    found: dict[str, str] = {}
    for page in PAGES:
        for name, body in BLOCK.findall(page.read_text()):
            module = name or page.stem.replace("-", "_")
            found[module] = found.get(module, "") + body
    found["worker"] = (ROOT / "docs/examples/worker/worker.py").read_text()
    assert {"tables", "worker", "service"} <= found.keys()
    if not find_spec("fastapi"):  # An environment from before it was among the tools for tests.
        found = {name: text for name, text in found.items() if "fastapi" not in text}
    for module, text in found.items():
        # pyarrow generates its compute functions at import, so checkers do not know them.
        untyped = text.replace("import pyarrow.compute as pc\n", 'pc = __import__("pyarrow.compute")\n')
        (tmp_path / f"{module}.py").write_text(untyped)
    option, config, text = CHECKERS[checker]
    (tmp_path / config).write_text(text)
    command = [sys.executable, "-P", "-m", checker, option, sys.executable, *(f"{module}.py" for module in found)]
    done = subprocess.run(command, cwd=tmp_path, capture_output=True, text=True, timeout=280)
    assert done.returncode == 0, done.stdout + done.stderr
