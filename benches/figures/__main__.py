"""Regenerates the simulated results in the README and the documentation. See `make figures`.

The simulator is deterministic, so the output changes only if the code or a scenario does. No file is written until
every simulation has succeeded.
"""

import argparse
import os
import sys
from concurrent.futures import ThreadPoolExecutor, as_completed
from pathlib import Path

import accuracy
import benchmarks
import pages
import recorded
from simulator import MissingTrace, SimulationError, Simulator

ROOT = Path(__file__).resolve().parents[2]
DOCS = ROOT / "gateway-plugin/docs"
PAGES = [ROOT / "README.md", DOCS / "benchmarks.md", DOCS / "accuracy.md", DOCS / "zones.md"]

# Each figure is a function that takes a `Simulator` and returns a `pages.Figure`.
FIGURES = recorded.FIGURES | benchmarks.FIGURES | accuracy.FIGURES
# These figures take as long as all others together, so they are regenerated only by name.
ON_REQUEST = {"published", "zones"}


def parse_options():
    parser = argparse.ArgumentParser(prog="figures", description=__doc__, epilog=f"Figures: {', '.join(FIGURES)}")
    parser.add_argument("names", nargs="*", help="regenerate only the figures whose name contains one of these strings")
    parser.add_argument("--simulator", default="covey-sim", help="path of covey-sim")
    parser.add_argument("--traces", type=Path, default=Path("traces"), help="folder with the recorded traffic")
    parser.add_argument("--jobs", type=int, default=os.cpu_count(), help="number of simulations to run at a time")
    parser.add_argument("--check", action="store_true", help="write nothing, and fail if a file is out of date")
    options = parser.parse_args()

    for text in options.names:
        if not any(text in name for name in FIGURES):
            parser.error(f"no figure matches {text!r}; the figures are {', '.join(FIGURES)}")
    return options


def generate_or_skip(name, simulator):
    """Returns a figure, or None if its trace is missing."""
    try:
        return FIGURES[name](simulator)
    except MissingTrace as error:
        advice = "download it as gateway-plugin/docs/benchmarks.md describes, and set TRACES to its folder"
        sys.stderr.write(f"Skipping {name}: {error}; {advice}.\n")
        return None


def generate(names, simulator):
    """Returns the figures by name. Each has its own thread, so that all simulations are queued at the start."""
    with ThreadPoolExecutor(len(names)) as executor:
        pending = {executor.submit(generate_or_skip, name, simulator): name for name in names}
        try:
            figures = {pending[future]: future.result() for future in as_completed(pending)}
        finally:
            simulator.close()

    return {name: figure for name, figure in figures.items() if figure}


def outdated_files(figures):
    """Returns the new text of each page and chart that would change."""
    files = {page: pages.render(page, figures, DOCS / "img") for page in PAGES}
    for figure in figures.values():
        if figure.chart:
            files[DOCS / "img" / figure.chart.file_name] = figure.chart.draw()

    return {path: text for path, text in files.items() if not path.exists() or path.read_text(encoding="utf-8") != text}


def write_atomically(path, text):
    temporary = path.with_name(f"{path.name}.tmp")
    temporary.write_text(text, encoding="utf-8")
    temporary.replace(path)


def main():
    options = parse_options()
    names = [name for name in FIGURES if name not in ON_REQUEST]
    if options.names:
        names = [name for name in FIGURES if any(text in name for text in options.names)]
    pages.check_markers(PAGES, known=FIGURES, required=names)

    figures = generate(names, Simulator(options.simulator, options.jobs, options.traces.expanduser()))
    outdated = outdated_files(figures)
    if not outdated:
        print(f"{len(figures)} of {len(names)} figures were checked, and are up to date.")
        return

    listing = ", ".join(sorted(str(path.relative_to(ROOT)) for path in outdated))
    if options.check:
        sys.exit(f"error: run `make figures` to update {listing}")

    for path, text in outdated.items():
        write_atomically(path, text)
    print(f"Updated {listing}. Check that the surrounding text still agrees with the results.")


if __name__ == "__main__":
    try:
        main()
    except (pages.MarkerError, SimulationError, OSError) as error:
        sys.exit(f"error: {error}")
