"""Reads the commands and configuration files from docs/sidecar.md."""

import re

from rig.docs import code_block, code_blocks

PAGE = "sidecar.md"


def blocks(heading, language):
    return code_blocks(PAGE, language, heading)


def block(heading, language):
    return code_block(PAGE, language, heading)


def on_host(text, host):
    """Rewrites the guide's addresses for host 1 to those of another host. All hosts share one network namespace."""
    return re.sub(r"\b(10|127)\.0\.0\.1\b", rf"\1.0.0.{host}", text)
