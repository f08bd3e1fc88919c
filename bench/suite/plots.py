"""Draws the ratios of a group of benchmarks."""

from __future__ import annotations

from collections.abc import Sequence
from pathlib import Path

import matplotlib as mpl
from matplotlib.figure import Figure

from suite.harness import Row


def draw(rows: Sequence[Row], path: Path) -> None:
    """A bar from 1 to each median, and a line over the range of the rounds."""
    rows = sorted(rows, key=lambda row: row.ratio)
    figure = Figure(figsize=(9, 0.9 + 0.23 * len(rows)), layout="constrained")
    axes = figure.add_subplot(xscale="log", xlabel="marble's time / the other's time (left of 1: marble is faster)")
    places, colors = range(len(rows)), ["tab:blue" if row.ratio <= 1 else "tab:orange" for row in rows]
    axes.barh(places, [row.ratio - 1 for row in rows], left=1, color=colors)
    axes.hlines(
        places, [min(row.ratios) for row in rows], [max(row.ratios) for row in rows], color="black", linewidth=1
    )
    repeats = len({row.operation for row in rows}) < len(rows)
    labels = [f"{row.operation}{f' ({row.interface})' * repeats} / {row.other}" for row in rows]
    axes.set_yticks(places, labels, fontsize=9)
    axes.axvline(1, color="black", linewidth=0.8)
    axes.xaxis.set_major_formatter("{x:g}")
    axes.tick_params(axis="x", which="minor", labelbottom=False)
    axes.grid(axis="x", alpha=0.3)
    axes.margins(y=0.01)
    with mpl.rc_context({"svg.fonttype": "none", "svg.hashsalt": "marble"}):
        figure.savefig(path, metadata={"Date": None})
