"""Measures each routing method's capacity on the workloads in this folder, and prints Markdown tables."""

import argparse
import json
import re
import subprocess
import sys
import tomllib
from pathlib import Path

# How much a capacity may change in a run that is four times as long.
TOLERANCE = 0.03
COVEY = ["covey", "covey-events"]


def simulate(program, command, arguments, settings):
    """Runs covey-sim with `settings` as --set options, and returns each method's results."""
    options = [f"--set={key}={value}" for key, value in settings.items()]
    process = subprocess.run([program, *command, *arguments, "--json", *options], stdout=subprocess.PIPE, check=False)
    if not process.stdout:
        sys.exit(process.returncode)
    return json.loads(process.stdout)["methods"]


def load_setting(workload, factor):
    """Returns the setting that multiplies a workload's load by `factor`."""
    if "clients" in workload:
        return {"workload.clients": round(workload["clients"] * factor)}
    if "speed" in workload:
        return {"workload.speed": workload["speed"] * factor}
    return {"workload.sessions": f"{float(workload['sessions'].removesuffix('/s')) * factor}/s"}


def check_longer(program, arguments, workload, sizing):
    """Reports whether a capacity, and Covey's cache hit rate at that load, hold up in runs that are four times as long."""

    def run(factor):
        # Replaying a trace faster shortens each pass.
        seconds = 4 * sizing["mean"]["measured_s"] / (factor if "speed" in workload else 1)
        settings = {"compare": sizing["method"], "duration": f"{seconds:.0f}s"}
        settings |= load_setting(workload, sizing["load"] * factor)
        return simulate(program, ["run"], arguments, settings)[0]["mean"]["workloads"][0]

    def meets_slo(factor):
        results = run(factor)
        return results["goodput_ratio"] >= 0.9 and results["queue_growth_per_s"] is None

    # The capacity search moves in steps of 1 %, so the first load beyond the tolerance is one step higher.
    if not meets_slo(1 - TOLERANCE):
        verdict = "LOWER"
    elif meets_slo(1.01 + TOLERANCE):
        verdict = "HIGHER"
    else:
        verdict = "holds"

    if sizing["method"] in COVEY:
        change = run(1)["cache_hit_rate"] - sizing["mean"]["whole"]["cache_hit_rate"]
        verdict += f", {100 * change:+.1f} points"
    return verdict


def print_table(title, results, cell):
    """Prints a row per method and a column per workload. `cell` formats a result, given all results in its column."""
    print(f"\n| {title} | {' | '.join(results)} |\n" + "|---" * (len(results) + 1) + "|")
    for sizings in zip(*results.values()):
        cells = [
            cell(sizing, others) if sizing["is_met"] else "none" for sizing, others in zip(sizings, results.values())
        ]
        print(f"| {sizings[0]['method']} | {' | '.join(cells)} |", flush=True)


def capacity(sizing, others):
    """Formats the throughput, followed by the load relative to the best baseline."""
    best = max(other["load"] for other in others if other["method"] not in COVEY)
    return f"{sizing['mean']['whole']['throughput_per_s']:#.3g}".rstrip(".") + f" ({sizing['load'] / best:.2f})"


def main():
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("program", help="path of covey-sim")
    parser.add_argument("traces", type=Path, help="folder with the traces")
    parser.add_argument("--only", nargs="+", help="run only these workloads")
    parser.add_argument(
        "--longer", action="store_true", help="also check each result with runs that are four times as long"
    )
    args = parser.parse_args()

    results = {}
    inputs = {}
    for file in sorted(Path(__file__).parent.glob("*.toml")):
        # A scenario that needs a trace says so in its opening comment.
        trace = re.search(r"--trace (\S+zst)", file.read_text())
        if trace and not (args.traces / trace[1]).exists():
            print(f"SKIPPED: {file.stem} needs {args.traces / trace[1]}", file=sys.stderr)
        elif not args.only or file.stem in args.only:
            print(file.stem, file=sys.stderr)
            arguments = [file, *(["--trace", args.traces / trace[1]] if trace else [])]
            inputs[file.stem] = arguments, tomllib.loads(file.read_text())["workload"]
            results[file.stem] = simulate(args.program, ["plan", "--find=load", "--no-range"], arguments, {})

    print_table("requests/s", results, capacity)
    print_table("cache hit rate", results, lambda sizing, _: f"{100 * sizing['mean']['whole']['cache_hit_rate']:.1f} %")

    if args.longer:
        for name, sizings in results.items():
            for sizing in sizings:
                sizing["longer"] = check_longer(args.program, *inputs[name], sizing)
        print_table("four times as long", results, lambda sizing, _: sizing["longer"])


if __name__ == "__main__":
    main()
