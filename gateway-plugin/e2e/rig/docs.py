"""Reads code blocks from the documentation, so that the checks run exactly what users copy."""

import re
from pathlib import Path

from rig.expectations import require

DOCS = Path(__file__).resolve().parents[2] / "docs"


def code_blocks(page, language, heading=None):
    """Returns a page's code blocks in one language. A second-level heading limits the search to that section."""
    text = (DOCS / page).read_text()
    if heading:
        _, found, remainder = text.partition(f"\n## {heading}\n")
        require(found, f'{page} has no section "{heading}"')
        text = remainder.split("\n## ")[0]

    return re.findall(rf"^```{language}\n(.*?)^```$", text, re.MULTILINE | re.DOTALL)


def code_block(page, language, heading):
    """Returns a section's only code block in a language. A second block is an error, because it would go untested."""
    blocks = code_blocks(page, language, heading)
    require(len(blocks) == 1, f'expected one {language} block under "{heading}" in {page}, but found {len(blocks)}')
    return blocks[0]
