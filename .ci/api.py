"""Compares the API of the `covey-llm` library with that of the last release: `make check-api`.

cargo-public-api lists the API. The check fails if a line of `.ci/last-release-api.txt` is gone, unless the changelog
lists its item under "Removed names". Version numbers play no role, so a new minor version excuses nothing.

Most of the library's types are defined in other crates, and rustdoc does not follow such re-exports. This script
therefore lists those crates too, after hiding everything that the library does not re-export.
"""

import argparse
import json
import os
import re
import subprocess
import sys
from pathlib import Path
from typing import Any

# An object in rustdoc's JSON format, such as a crate or an item.
Json = dict[str, Any]

ROOT = Path(__file__).resolve().parents[1]
RELEASED_API = ROOT / ".ci/last-release-api.txt"
OUT = Path(os.environ.get("CARGO_TARGET_DIR", ROOT / "target")).resolve() / "api"

PACKAGES = ["covey-llm", "covey-crdt", "covey-events", "covey-mesh", "covey-mesh-net", "covey-prompt", "covey-router"]
# These markers come and go with the compiler's version, or with private fields that no host depends on.
IGNORED_TRAITS = re.compile(r"impl.* !?core::\S+::(Freeze|StructuralPartialEq|UnsafeUnpin|(Ref)?UnwindSafe) for ")


def build_rustdoc_json() -> None:
    """Documents the packages of the workspace in the current directory, with their default features."""
    # The JSON format is unstable, so a stable compiler writes it only with RUSTC_BOOTSTRAP.
    environment = os.environ | {"RUSTC_BOOTSTRAP": "1", "RUSTDOCFLAGS": "-Z unstable-options --output-format json"}
    packages = [f"--package={package}" for package in PACKAGES]
    command = ["cargo", "doc", "--quiet", "--no-deps", "--lib", f"--target-dir={OUT}", *packages]
    subprocess.run(command, env=environment, check=True)


def read_crate(name: str) -> Json:
    crate: Json = json.loads((OUT / f"doc/{name}.json").read_text())
    return crate


def reexported_paths(library: Json) -> dict[str, list[list[str]]]:
    """Returns the paths at which other crates define the library's re-exports, by crate."""
    paths: dict[str, list[list[str]]] = {}
    for item in library["index"].values():
        reexport = item["inner"].get("use")
        if not reexport or str(reexport["id"]) in library["index"]:
            continue

        path = library["paths"][str(reexport["id"])]["path"]
        paths.setdefault(path[0], []).append(path)
    return paths


def keep_only(crate: Json, paths: list[list[str]]) -> None:
    """Makes the items at these paths the only contents of the crate's root module."""
    ids = {tuple(summary["path"]): int(id_) for id_, summary in crate["paths"].items() if id_ in crate["index"]}
    root = crate["index"][str(crate["root"])]
    root["inner"]["module"]["items"] = [ids[tuple(path)] for path in paths]


def closed_members(crate: Json, item: Json) -> list[Json] | None:
    """Returns the members that a host must spell out in full, or None if adding one breaks no host."""
    if "non_exhaustive" in item["attrs"]:
        return None

    match item["inner"]:
        case {"struct": {"kind": {"plain": {"fields": ids, "has_stripped_fields": False}}}}:
            return [crate["index"][str(id_)] for id_ in ids]
        case {"enum": {"variants": ids, "has_stripped_variants": False}}:
            return [crate["index"][str(id_)] for id_ in ids]
        case {"trait": {"items": ids}}:
            members = [crate["index"][str(id_)] for id_ in ids]
            return [member for member in members if not member["inner"].get("function", {}).get("has_body")]
    return None


def exported_items(crate: Json, id_: int | None) -> list[Json]:
    """Returns the crate's own items that a module or a re-export makes public. Any other item stands for itself."""
    match crate["index"].get(str(id_)):
        case None:
            return []
        case {"inner": {"module": {"items": ids}}}:
            return [item for child in ids for item in exported_items(crate, child)]
        case {"inner": {"use": {"id": target}}}:
            return exported_items(crate, target)
        case item:
            return [item]


def exhaustive_types(crate: Json) -> list[str]:
    """Returns a line for each exhaustive type, so that a new field or variant changes that line."""
    lines = []
    for item in exported_items(crate, crate["root"]):
        members = closed_members(crate, item)
        if members is not None:
            names = ", ".join(sorted(member["name"] for member in members))
            lines.append(f"exhaustive covey::{item['name']} {{ {names} }}")
    return lines


def list_crate(crate: Json) -> list[str]:
    """Returns cargo-public-api's lines, without the crates and modules in which the types happen to be defined."""
    file = OUT / "listed.json"
    file.write_text(json.dumps(crate))
    command = ["cargo", "public-api", "--color=never", "--omit=blanket-impls", f"--rustdoc-json={file}"]
    output = subprocess.run(command, check=True, stdout=subprocess.PIPE, text=True).stdout

    lines = []
    for line in output.splitlines():
        if line.startswith("pub use "):
            lines.append(line)
        elif not line.startswith("pub mod covey_") and not IGNORED_TRAITS.match(line):
            lines.append(re.sub(r"\bcovey\w*(::[a-z_\d]+)*::(?=[A-Z])", "covey::", line))
    return lines


def current_api() -> set[str]:
    build_rustdoc_json()
    library = read_crate("covey")
    lines = list_crate(library) + exhaustive_types(library)

    for name, paths in reexported_paths(library).items():
        crate = read_crate(name)
        keep_only(crate, paths)
        lines += list_crate(crate) + exhaustive_types(crate)
    return set(lines)


def item_of(line: str) -> str:
    """Returns the item that a line is about, such as `Lease::finish`."""
    implementor = line.rpartition(" for ")[2] if line.startswith("impl") else line
    path = re.search(r"\bcovey::(\w+)(?:<[^>]*>)?(::\w+)?", implementor) or re.search(r"\bcovey::(\w+)()", line)
    return path[1] + (path[2] or "") if path else line


def announced_items(released_version: str) -> set[str]:
    """Returns the items that the changelog lists under "Removed names" for the versions after the last release."""
    changelog = (ROOT / "CHANGELOG.md").read_text()
    newer_versions, _ = re.split(rf"(?m)^## {re.escape(released_version)} ", changelog)

    items = set()
    for section in re.findall(r"(?ms)^### Removed names$(.*?)(?=^##|\Z)", newer_versions):
        items.update(re.findall(r"(?m)^\| Rust item `([^`]+)` \| *[^ |]", section))
    return items


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--write", action="store_true", help="record the current API as that of the last release")
    arguments = parser.parse_args()

    release = (ROOT / ".ci/last-release").read_text().strip()
    header = f"# The library's API in {release}. `make record-release` writes this file."
    if arguments.write:
        lines = sorted(current_api(), key=lambda line: (item_of(line), line))
        RELEASED_API.write_text("\n".join([header, *lines]) + "\n")
        return

    recorded_header, *released = RELEASED_API.read_text().splitlines()
    if recorded_header != header:
        sys.exit("FAILED: .ci/last-release-api.txt is from another release than .ci/last-release")

    current = current_api()
    current_items = {item_of(line) for line in current}
    announced = announced_items(release.split()[0])
    # The entry for a removed type covers its members.
    removed_types = announced - current_items

    broken = []
    for line in released:
        item = item_of(line)
        if line not in current and item not in announced and item.split("::")[0] not in removed_types:
            broken.append(f"Rust item `{item}` was: {line}")
    if broken:
        print(*broken, sep="\n", file=sys.stderr)
        sys.exit('FAILED: restore these items, or list them under "Removed names" in CHANGELOG.md')
    print(f"ok: the changelog lists every break in the {len(released)} lines of the last release's API")


if __name__ == "__main__":
    main()
