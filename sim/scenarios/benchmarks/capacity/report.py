"""Prints the capacity of each method on the workloads of this folder, as tables for the documentation."""

import argparse
import json
import re
import subprocess
import sys
import tomllib
from pathlib import Path

# A run that is four times as long may change a capacity by this share.
TOLERANCE = 0.03
COVEY = ["mesh", "mesh-events"]


def simulate(program, command, arguments, settings):
    """Returns the results of each method."""
    options = [f"--set={key}={value}" for key, value in settings.items()]
    done = subprocess.run([program, *command, *arguments, "--json", *options], stdout=subprocess.PIPE)
    if not done.stdout:
        sys.exit(done.returncode)
    return json.loads(done.stdout)["methods"]


def load_setting(workload, factor):
    """Returns the key and the value for a multiple of a file's load."""
    if "clients" in workload:
        return {"workload.clients": round(workload["clients"] * factor)}
    if "speed" in workload:
        return {"workload.speed": workload["speed"] * factor}
    return {"workload.sessions": f"{float(workload['sessions'].removesuffix('/s')) * factor}/s"}


def check_longer(program, arguments, workload, answer):
    """Tells whether a capacity, and Covey's cached share at it, hold in runs that are four times as long."""

    def run(factor):
        # A faster trace is shorter.
        seconds = 4 * answer["mean"]["measured_s"] / (factor if "speed" in workload else 1)
        settings = {"compare": answer["method"], "duration": f"{seconds:.0f}s"}
        settings |= load_setting(workload, answer["load"] * factor)
        return simulate(program, ["run"], arguments, settings)[0]["mean"]["workloads"][0]

    def meets(factor):
        results = run(factor)
        return results["goodput_share"] >= 0.9 and results["queue_growth_per_s"] is None

    # The next load above the tolerance is one step of the search higher.
    verdict = "LOWER" if not meets(1 - TOLERANCE) else "HIGHER" if meets(1.01 + TOLERANCE) else "holds"
    if answer["method"] in COVEY:
        verdict += f", {100 * (run(1)['cached'] - answer['mean']['whole']['cached']):+.1f} points"
    return verdict


def print_table(title, results, cell):
    print(f"\n| {title} | {' | '.join(results)} |\n" + "|---" * (len(results) + 1) + "|")
    for answers in zip(*results.values()):
        cells = [cell(answer, others) if answer["is_met"] else "none" for answer, others in zip(answers, results.values())]
        print(f"| {answers[0]['method']} | {' | '.join(cells)} |", flush=True)


def capacity(answer, others):
    """Returns the requests per second, and the load as a multiple of that of the best other method."""
    best = max(other["load"] for other in others if other["method"] not in COVEY)
    return f"{answer['mean']['whole']['throughput_per_s']:#.3g}".rstrip(".") + f" ({answer['load'] / best:.2f})"


def main():
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("program", help="path of covey-sim")
    parser.add_argument("traces", type=Path, help="folder of the traces")
    parser.add_argument("--only", nargs="+", help="names of workloads")
    parser.add_argument("--longer", action="store_true", help="also check each result with runs that are four times as long")
    args, results, inputs = parser.parse_args(), {}, {}
    for file in sorted(Path(__file__).parent.glob("*.toml")):
        trace = re.search(r"--trace (\S+zst)", file.read_text())
        if trace and not (args.traces / trace[1]).exists():
            print(f"SKIPPED: {file.stem} needs {args.traces / trace[1]}", file=sys.stderr)
        elif not args.only or file.stem in args.only:
            print(file.stem, file=sys.stderr)
            arguments = [file, *(["--trace", args.traces / trace[1]] if trace else [])]
            inputs[file.stem] = arguments, tomllib.loads(file.read_text())["workload"]
            results[file.stem] = simulate(args.program, ["plan", "--find=load"], arguments, {})
    print_table("requests/s", results, capacity)
    print_table("cached", results, lambda answer, _: f"{100 * answer['mean']['whole']['cached']:.1f} %")
    if args.longer:
        for name, answers in results.items():
            for answer in answers:
                answer["longer"] = check_longer(args.program, *inputs[name], answer)
        print_table("four times as long", results, lambda answer, _: answer["longer"])


if __name__ == "__main__":
    main()
