"""Runs every scenario that has an [expect] table, and fails if one misses its expectations. See `make check-scenarios`."""

import argparse
import json
import os
import subprocess
import sys
import time
import tomllib
from collections import Counter
from enum import Enum
from pathlib import Path

SCENARIOS = Path(__file__).resolve().parent

# Scenarios that replay a trace. The traces are not part of the repository, and have no public download.
TRACES = {
    "benchmarks/no-decoding.toml": "claude_mesh_96u_20min.jsonl.zst",
}

# Expectations that Covey is known to miss. Meeting one fails the check, so that its entry is removed with the fix.
KNOWN_FAILURES = {}


class Outcome(Enum):
    PASSED = "passed"
    FAILED = "FAILED"
    KNOWN_FAILURE = "KNOWN FAILURE"
    NOT_RUN = "NOT RUN"


def discover_scenarios():
    """Returns the scenarios with expectations, by their path relative to this folder."""
    scenarios = {}
    for path in sorted(SCENARIOS.rglob("*.toml")):
        scenario = tomllib.loads(path.read_text())
        if "expect" in scenario:
            scenarios[path.relative_to(SCENARIOS).as_posix()] = scenario
    return scenarios


def run_scenario(name, scenario, args):
    """Returns the outcome of a scenario and an explanation."""
    command = [args.simulator, "run", SCENARIOS / name, "--json"]

    # Expectations apply only to the first routing method.
    if "compare" in scenario:
        command += ["--set", f"compare={scenario['compare'][0]}"]

    if name in TRACES:
        trace = args.traces / TRACES[name]
        if not trace.is_file():
            outcome = Outcome.NOT_RUN if args.allow_missing_traces else Outcome.FAILED
            return outcome, f"the trace {trace} is missing; set TRACES=FOLDER"
        command += ["--trace", trace]

    process = subprocess.run(command, capture_output=True, text=True, check=False)
    # Exit code 1 means that the run finished, but missed an expectation or violated an invariant.
    if process.returncode not in (0, 1):
        return Outcome.FAILED, f"the simulator exited with {process.returncode}: {process.stderr.strip()}"

    return judge(json.loads(process.stdout), KNOWN_FAILURES.get(name, set()))


def judge(results, known_failures):
    """Compares the simulator's results with the failures that are known for the scenario."""
    if results.get("violations"):
        return Outcome.FAILED, f"violated invariants: {results['violations']}"

    missed = {verdict["expected"]: verdict["result"] for verdict in results["expectations"] if not verdict["is_met"]}
    explanation = "; ".join(f"expected {condition}, got {result}" for condition, result in missed.items())
    if missed.keys() - known_failures:
        return Outcome.FAILED, explanation

    fixed = known_failures - missed.keys()
    if fixed:
        return Outcome.FAILED, f"no longer misses {sorted(fixed)}; update KNOWN_FAILURES in sim/scenarios/check.py"

    if missed:
        return Outcome.KNOWN_FAILURE, explanation
    return Outcome.PASSED, ""


def report(name, outcome, explanation, seconds):
    print(f"{outcome.value:13} {seconds:5.0f} s  {name}  {explanation}".rstrip(), flush=True)

    # An annotation appears on the summary page of a workflow run, even if the job succeeds.
    if outcome is not Outcome.PASSED and "GITHUB_ACTIONS" in os.environ:
        level = "error" if outcome is Outcome.FAILED else "warning"
        print(f"::{level} file=sim/scenarios/{name}::{outcome.value}: {explanation}", flush=True)


def main():
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--simulator", required=True, help="path of covey-sim")
    parser.add_argument("--traces", type=Path, required=True, help="folder with the traces")
    parser.add_argument(
        "--allow-missing-traces", action="store_true", help="report their scenarios as not run instead of failing"
    )
    parser.add_argument("filters", nargs="*", help="run only the scenarios whose path contains one of these strings")
    args = parser.parse_args()

    scenarios = discover_scenarios()
    stale_entries = (TRACES.keys() | KNOWN_FAILURES.keys()) - scenarios.keys()
    if stale_entries:
        sys.exit(f"these scenarios no longer exist, or have no [expect] table: {sorted(stale_entries)}")

    selected = [name for name in scenarios if not args.filters or any(text in name for text in args.filters)]
    if not selected:
        sys.exit(f"no scenario matches {args.filters}")

    totals = Counter()
    for name in selected:
        started = time.monotonic()
        outcome, explanation = run_scenario(name, scenarios[name], args)
        report(name, outcome, explanation, time.monotonic() - started)
        totals[outcome] += 1

    print(", ".join(f"{count} {outcome.value}" for outcome, count in totals.items()))
    return 1 if totals[Outcome.FAILED] else 0


if __name__ == "__main__":
    sys.exit(main())
