"""Prints the licences of all code in the static binaries. cargo-about would cover neither glibc nor npm packages.

Usage, from the repository root: licenses.py TARGET FEATURES
"""

import html
import json
import re
import subprocess
import sys
from collections import defaultdict
from dataclasses import dataclass
from pathlib import Path

LICENSE_FILE = re.compile(r"(licen[cs]e|unlicense|copying|copyright|notice)(?!.*\.(rs|py|sh|js)$)", re.IGNORECASE)
DASHBOARD = Path("gateway-plugin/dashboard")
INTRODUCTION = """\
Covey is licensed under Apache-2.0 (see LICENSE). Its programs also contain the components below.

The GNU C Library is linked statically, under the LGPL. To link Covey with another version of it, run
`make dist` in Covey's sources on a system with that version. `covey --version` shows the commit.
"""


@dataclass
class Component:
    name: str
    license: str
    source: str
    files: list[Path]


def run(*command):
    return subprocess.run(command, check=True, stdout=subprocess.PIPE, text=True).stdout


def license_files(folder):
    # Search subfolders too, because some crates bundle C libraries.
    return sorted(path for path in folder.rglob("*") if LICENSE_FILE.match(path.name) and path.is_file())


def crates(target, features):
    # `cargo metadata` alone would include the dependencies of tests and of unused features.
    selection = ["--locked", "--features", features]
    tree = run(
        "cargo",
        "tree",
        *selection,
        "--target",
        target,
        "-p",
        "covey-gateway",
        "-p",
        "covey-simulator-cli",
        "--edges",
        "normal,no-proc-macro",
        "--prefix",
        "none",
    )
    linked = set(re.findall(r"^(\S+) v(\S+)", tree, re.MULTILINE))

    metadata = run("cargo", "metadata", *selection, "--filter-platform", target, "--format-version", "1")
    for package in json.loads(metadata)["packages"]:
        name = package["name"]
        version = package["version"]
        if package["source"] and (name, version) in linked:
            files = license_files(Path(package["manifest_path"]).parent)
            source = f"https://crates.io/crates/{name}/{version}"
            if not files and package["authors"]:
                source += ", by " + ", ".join(package["authors"])
            yield Component(f"{name} {version}", package["license"] or "see its text", source, files)


def npm_packages():
    for path, package in json.loads((DASHBOARD / "package-lock.json").read_text())["packages"].items():
        if path and not package.get("dev"):
            name = path.rpartition("node_modules/")[2]
            version = package["version"]
            source = f"https://www.npmjs.com/package/{name}/v/{version}"
            license_file = DASHBOARD / f"server/dist/assets/{name}-license.txt"
            yield Component(f"{name} {version}", package["license"], source, [license_file])


def first_files(component, *alternatives):
    """Returns the first list of files that all exist. Distributions keep licences in different places."""
    for files in alternatives:
        if all(Path(file).is_file() for file in files):
            return [Path(file) for file in files]
    sys.exit(f"the licence of {component} is missing: expected {' or '.join(str(files[0]) for files in alternatives)}")


def toolchain():
    rust = Path(run("rustc", "--print", "sysroot").strip(), "share/doc/rust/COPYRIGHT-library.html")
    yield Component(
        f"Rust standard library {run('rustc', '--version').split()[1]}",
        "MIT OR Apache-2.0",
        "https://github.com/rust-lang/rust",
        first_files("Rust", [rust]),
    )

    debian = ["/usr/share/doc/libc6/copyright", "/usr/share/common-licenses/LGPL-2.1"]
    fedora = ["/usr/share/licenses/glibc/LICENSES", "/usr/share/licenses/glibc/COPYING.LIB"]
    yield Component(
        run("getconf", "GNU_LIBC_VERSION").strip(),
        "LGPL-2.1-or-later",
        "https://sourceware.org/glibc/",
        first_files("glibc", debian, fedora),
    )

    # The GCC Runtime Library Exception permits distribution without a notice.
    yield Component("GCC runtime library", "GPL-3.0-or-later WITH GCC-exception-3.1", "https://gcc.gnu.org/", [])


def text_of(path):
    text = path.read_text(encoding="utf-8", errors="replace")
    if path.suffix == ".html":
        text = re.sub(r"\n\s*\n", "\n\n", html.unescape(re.sub(r"<[^>]*>", "", text)))
    return text.strip()


def main():
    components = [*toolchain(), *npm_packages(), *crates(*sys.argv[1:])]
    sys.stdout.reconfigure(encoding="utf-8")
    print(INTRODUCTION)

    users = defaultdict(list)
    for component in components:
        remark = "" if component.files else " (no licence file; the standard text applies)"
        print(f"{component.name}: {component.license}{remark}\n    {component.source}")
        for text in dict.fromkeys(map(text_of, component.files)):
            users[text].append(component.name)

    for text, names in users.items():
        print(f"\n{'=' * 100}\n{', '.join(names)}\n{'=' * 100}\n\n{text}")


main()
