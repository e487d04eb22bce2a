"""Finds and rewrites the generated blocks of a Markdown page, and formats their content.

A block starts with the line `<!-- figure: NAME -->` and ends with the line `<!-- end of figure -->`.
"""

import os
import re
from collections.abc import Callable
from dataclasses import dataclass

START = re.compile(r"<!-- figure: (\S+) -->")
END = "<!-- end of figure -->"
# Also matches mistyped markers, whose blocks would otherwise go stale unnoticed.
ANY_MARKER = re.compile(r"<!--\s*(end of )?figure", re.IGNORECASE)


class MarkerError(Exception):
    """A page's markers are malformed, or do not match the known figures."""


@dataclass
class Chart:
    file_name: str
    alt_text: str
    # Returns the SVG text. Only the main thread calls it, because matplotlib is not thread-safe.
    draw: Callable[[], str]


@dataclass
class Figure:
    """The content of a block: an optional chart, followed by Markdown."""

    text: str
    chart: Chart | None = None


@dataclass
class Block:
    name: str
    # The lines between the markers.
    content: slice


def find_blocks(page, lines):
    blocks = []
    open_name = None
    first_line = 0

    for index, line in enumerate(lines):
        start = START.fullmatch(line)
        if start and not open_name:
            open_name = start[1]
            first_line = index + 1
        elif line == END and open_name:
            blocks.append(Block(open_name, slice(first_line, index)))
            open_name = None
        elif ANY_MARKER.search(line):
            expected = END if open_name else "<!-- figure: NAME -->"
            raise MarkerError(f"{page}:{index + 1}: expected `{expected}` on a line of its own")

    if open_name:
        raise MarkerError(f"{page}:{first_line}: the figure {open_name} has no `{END}`")
    return blocks


def read_lines(page):
    return page.read_text(encoding="utf-8").split("\n")


def check_markers(pages, known, required):
    """Raises MarkerError unless every block names a known figure, and every required figure has a block."""
    missing = set(required)
    for page in pages:
        for block in find_blocks(page, read_lines(page)):
            if block.name not in known:
                raise MarkerError(f"{page}:{block.content.start}: unknown figure {block.name}")
            missing.discard(block.name)

    if missing:
        raise MarkerError(f"no page has a block for {', '.join(sorted(missing))}")


def render(page, figures, image_folder):
    """Returns the page's text with the given figures. Other blocks keep their content."""
    lines = read_lines(page)

    # Replacing the last block first keeps the positions of the others valid.
    for block in reversed(find_blocks(page, lines)):
        figure = figures.get(block.name)
        if not figure:
            continue

        content = [figure.text] if figure.text else []
        if figure.chart:
            link = os.path.relpath(image_folder / figure.chart.file_name, page.parent)
            content = [f"![{figure.chart.alt_text}]({link})", "", *content]
        lines[block.content] = content

    return "\n".join(lines)


def table(header, rows):
    lines = ["| " + " | ".join(map(str, cells)) + " |" for cells in [header, *rows]]
    lines.insert(1, "|---" * len(header) + "|")
    return "\n".join(lines) + "\n"


def percent(ratio, digits=0):
    return f"{100 * ratio:.{digits}f} %"


def seconds(value):
    if value < 0.1:
        return f"{1_000 * value:.0f} ms"
    return f"{value:.1f} s" if value < 10 else f"{value:.0f} s"


def duration(value):
    """Formats seconds with the same digits as `covey-sim`, so that readers find the number in its output."""
    if value < 0.9995:
        return f"{1_000 * value:.0f} ms"
    if value < 9.995:
        return f"{value:.2f} s"
    return f"{value:.1f} s" if value < 600 else f"{value / 60:.0f} min"


def rate(per_s):
    return f"{per_s:.2f}" if per_s < 1 else f"{per_s:.1f}"
