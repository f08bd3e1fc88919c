"""Times marble's operations through each interface, each beside a peer or a floor in the same run: ``python bench``."""

from __future__ import annotations

import argparse
import json
import re
import sys
import tempfile
from pathlib import Path

from suite import batches, features, interfaces, plots, transactions
from suite.harness import Bench, Row, table_of

GROUPS = {
    "embedded": interfaces.embedded,
    "client": interfaces.client,
    "worker": interfaces.worker,
    "outside": interfaces.outside,
    "features": features.features,
    "partitions": features.partitions,
    "transactions": transactions.costs,
    "serializable": transactions.beside_postgres,
    "load": batches.loads,
    "megabytes": batches.megabytes,
    "busy-partitions": batches.busy_partitions,
    "long-load": batches.long_load,
}


def main() -> None:
    parser = argparse.ArgumentParser(prog="python bench", description=__doc__)
    parser.add_argument("groups", nargs="*", choices=GROUPS, help="default: all")
    parser.add_argument("--only", default="", metavar="REGEX", help="of the operations to time")
    parser.add_argument("--scale", type=float, default=1.0, help="of all tables and batches")
    parser.add_argument("--rounds", type=int, default=3)
    parser.add_argument("--seconds", type=float, default=0.1, help="the least of one round")
    parser.add_argument("--directory", help="on the disk to measure; default: the temporary directory")
    parser.add_argument("--json", type=Path, help="also write the rows to this file")
    parser.add_argument("--plots", type=Path, metavar="DIRECTORY", help="also draw each group, as GROUP.svg")
    options = parser.parse_args()
    rows: list[Row] = []
    for name in options.groups or GROUPS:
        with tempfile.TemporaryDirectory(prefix="marble-bench-", dir=options.directory) as directory:
            bench = Bench(Path(directory), options.scale, options.rounds, options.seconds, re.compile(options.only))
            with bench.stack:
                GROUPS[name](bench)
        rows += bench.rows
        if options.plots and bench.rows:
            plots.draw(bench.rows, options.plots / f"{name}.svg")
        print(f"{name}: {len(bench.rows)} rows", file=sys.stderr)
    print(table_of(rows))
    if options.json:
        options.json.write_text(json.dumps([row._asdict() for row in rows], indent=1))


if __name__ == "__main__":
    main()
