"""Runs four goodput scenarios at three loads. Prints a table for the load in the files, and plots all three.

Usage: report.py TRACES_FOLDER PLOT_FILE COVEY_SIM
"""

import json
import re
import subprocess
import sys
import tempfile
from pathlib import Path

import matplotlib.pyplot as plt

WORKLOADS = ["claude", "conversations", "tool-agents", "hybrid"]
# Multiples of the load in a file.
LOADS = [0.85, 1, 1.15]
COVEY = ["mesh", "mesh-events"]


def run(program, traces, workload, load):
    """Returns the mean results by method; None if the trace is missing."""
    text = Path(__file__).with_name(f"{workload}.toml").read_text()
    options = []
    if trace := re.search(r"--trace (\S+zst)", text):
        if not (traces / trace[1]).exists():
            print(f"SKIPPED: {workload} needs {traces / trace[1]}", file=sys.stderr)
            return None
        options = ["--trace", traces / trace[1]]
    text = re.sub(r'(speed = |sessions = ")([\d.]+)', lambda rate: f"{rate[1]}{float(rate[2]) * load:.4g}", text)
    print(f"{workload} at {load} times its load", file=sys.stderr)
    with tempfile.NamedTemporaryFile("w", suffix=".toml") as file:
        file.write(text)
        file.flush()
        output = subprocess.run([program, "run", file.name, "--json", *options], check=True, stdout=subprocess.PIPE).stdout
    return {method["method"]: method["mean"]["whole"] for method in json.loads(output)["methods"]}


def print_table(results):
    """Prints goodput in requests per second, and its mean ratio to that of the best rival."""
    print(f"| method | {' | '.join(results)} | mean ÷ best rival |")
    print("|---" * (len(results) + 2) + "|")
    goodputs = [{name: it["goodput_per_s"] for name, it in by_load[1].items()} for by_load in results.values()]
    best = [max(value for name, value in by_method.items() if name not in COVEY) for by_method in goodputs]
    for method in dict.fromkeys(name for by_method in reversed(goodputs) for name in by_method):
        cells = [f"{it[method]:.2f} ({it[method] / most:.3f})" if method in it else "" for it, most in zip(goodputs, best)]
        ratios = [it[method] / most for it, most in zip(goodputs, best) if method in it]
        mean = f"{sum(ratios) / len(ratios):.3f}" if all(cells) else ""
        print(f"| {method} | {' | '.join(cells)} | {mean} |")


def plot(results, path):
    """Plots the share of the requests that met the limits over the load."""
    plt.rcParams.update({"svg.fonttype": "none", "svg.hashsalt": "covey"})
    figure, panels = plt.subplots(1, len(results), figsize=(12, 3.6), sharey=True, squeeze=False, layout="constrained")
    for panel, (workload, by_load) in zip(panels[0], results.items()):
        for method in (name for name in by_load[1] if name != "mesh-events"):
            shares = [100 * by_load[load][method]["goodput_share"] for load in LOADS]
            style = {"color": "black", "linewidth": 2.5, "zorder": 3} if method == "mesh" else {"linewidth": 1.2}
            panel.plot(LOADS, shares, marker=".", label="Covey" if method == "mesh" else method, **style)
        panel.set(title=workload, xlabel="load ÷ that of the table", xticks=LOADS, ylim=(0, 102))
        panel.grid(alpha=0.3)
    panels[0][0].set_ylabel("requests within the limits, %")
    figure.legend(*panels[0][0].get_legend_handles_labels(), loc="outside lower center", ncols=8, frameon=False)
    figure.savefig(path, metadata={"Date": None})


def main():
    traces, path, program = sys.argv[1:]
    results = {name: {load: run(program, Path(traces), name, load) for load in LOADS} for name in WORKLOADS}
    results = {name: by_load for name, by_load in results.items() if by_load[1]}
    print_table(results)
    plot(results, path)


if __name__ == "__main__":
    main()
