"""The commands and files of docs/sidecar.md."""

import re
from pathlib import Path

PAGE = Path(__file__).resolve().parents[2] / "gateway-plugin/docs/sidecar.md"


def blocks(heading, language):
    """Returns the code blocks of a section that have this language."""
    section = PAGE.read_text().split(f"\n## {heading}\n")[1].split("\n## ")[0]
    return re.findall(rf"^```{language}\n(.*?)^```$", section, re.MULTILINE | re.DOTALL)


def block(heading, language):
    """Returns the only such block. The check fails for a second one, which it would not run."""
    (text,) = blocks(heading, language)
    return text


def on_host(text, host):
    """Returns a text of the page, which describes host 1, for any host. All hosts share one network namespace."""
    return re.sub(r"\b(10|127)\.0\.0\.1\b", rf"\1.0.0.{host}", text)
