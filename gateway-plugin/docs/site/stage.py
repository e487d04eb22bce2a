"""Copies the pages to target/site-pages, in the form that MkDocs needs. Their originals are written for GitHub.

Linked source files and folders also become pages, so that the site does not depend on the repository's URL.
"""

import os
import re
import shutil
import subprocess
import sys
from pathlib import Path

DOCS = Path(__file__).resolve().parents[1]
ROOT = DOCS.parents[1]
OUT = ROOT / "target/site-pages"
PAGES = [*DOCS.glob("*.md"), *ROOT.glob("*.md"), ROOT / "mesh/PROTOCOL.md"]
IMAGES = {".png", ".svg"}


def with_list_indents(text):
    """Indents the content of list items by four spaces, and starts lists after an empty line, for Python-Markdown."""
    lines = []
    columns = []
    is_code = False
    has_gap = False
    for line in text.splitlines():
        if not line.strip():
            lines.append("")
            has_gap = True
            continue

        item = not is_code and re.match(r" *(-|\d+\.) ", line)
        if item and (has_gap or not columns):
            lines.append("")

        columns = [column for column in columns if line.startswith(" " * column)]
        lines.append("    " * len(columns) + line[max(columns, default=0) :])
        if item:
            columns.append(item.end())
            has_gap = False
        is_code ^= line.lstrip().startswith("```")
    return "\n".join(lines) + "\n"


def with_staged_links(text, folder, page):
    """Stages the targets of the links, which are relative to `folder`, and makes the links relative to `page`."""

    def replace(link):
        target = (folder / link[0]).resolve()
        if not target.exists():
            sys.exit(f"{page.name} links to {link[0]}, which does not exist")
        return os.path.relpath(stage(target), page.parent)

    return re.sub(r"(?<=\]\()[^:#)\s]+(?=[#)])", replace, text)


def source_names(folder):
    """Lists a folder's entries in order, without those that Git ignores, such as build output."""
    names = {entry.name for entry in folder.iterdir()}

    # This fails and prints no names if nothing is ignored, or if the sources are not in a repository.
    command = ["git", "check-ignore", "--", *names]
    ignored = subprocess.run(command, cwd=folder, capture_output=True, text=True, check=False).stdout

    return sorted(names - set(ignored.splitlines()))


def markdown(path, page):
    if path.suffix == ".md":
        # The comments are for the tests, and can contain code blocks.
        text = re.sub(r"^ *<!--.*?-->", "", path.read_text(), flags=re.MULTILINE | re.DOTALL)
        return with_staged_links(with_list_indents(text), path.parent, page)

    front_matter = "---\nsearch: {exclude: true}\nhide: [toc]\n---\n"
    head = f"{front_matter}# {path.name}\n\n`{path.relative_to(ROOT)}` in the repository:\n\n"
    if path.is_dir():
        entries = "".join(f"- [`{name}`]({name})\n" for name in source_names(path))
        return head + with_staged_links(entries, path, page)
    if b"\0" in path.read_bytes():
        return f"{head}This is a binary file.\n"
    return f"{head}`````{path.suffix[1:]}\n{path.read_text().rstrip()}\n`````\n"


def stage(path):
    """Writes a file or folder and all that it links to. Returns its new path."""
    if path in PAGES:
        staged = OUT / path.name.lower()
    else:
        # MkDocs skips names that start with a dot.
        name = "/".join(part.lstrip(".") for part in path.relative_to(ROOT).parts)
        staged = OUT / "source" / (name if path.suffix in IMAGES else name + ".md")

    if not staged.exists():
        staged.parent.mkdir(parents=True, exist_ok=True)
        staged.touch()  # Mark the page as visited first, because links can form cycles.
        staged.write_bytes(path.read_bytes() if path.suffix in IMAGES else markdown(path, staged).encode())
    return staged


shutil.rmtree(OUT, ignore_errors=True)
for original in PAGES:
    stage(original)
shutil.copy(DOCS / "site/style.css", OUT)
