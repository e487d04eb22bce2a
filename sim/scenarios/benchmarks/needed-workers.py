"""Checks the dashboard's autoscaling estimate against `covey-sim plan`, at 0.5, 1 and 2 times the capacity of 8 workers."""

import argparse
import json
import math
import re
import statistics
import subprocess
import sys
import tempfile
import urllib.request

FLEET = "gateways = 2\nworkers = 8\nseeds = 1\ncompare = ['covey']\n"
TTFT_LIMIT = "slo.ttft = '1s'\nslo.ttft_per_1000_tokens = '62.5ms'\n"
TPOT_LIMIT = "slo.tpot = '50ms'\n"
# Each workload's scenario keys, and the session rate at which its capacity search starts.
WORKLOADS = {
    "agents": ("workload.kind = 'agents'", 30),
    "coding-agents": ("workload.kind = 'coding-agents'", 3),
    "chat": ("workload.kind = 'chat'", 30),
    "documents": ("workload.kind = 'documents'", 10),
    "small-caches": ("workload.kind = 'coding-agents'\nengine.cache_tokens = 80_000", 2),
    "long-answers": ("workload.output_tokens = '300..900'\nengine.preset = 'qwen3-32b-2xh100'", 6),
    # These workloads were held out when the estimate was tuned.
    "hot-prefix": ("workload.kind = 'hot-prefix'\nslo.tpot = '30ms'", 40),
    "single": ("workload.kind = 'uniform'\nengine.preset = 'qwen3-32b-2xh100'", 60),
}


def plan(command, *options):
    """Runs a capacity search, and returns the first method's result."""
    process = subprocess.run([*command, "--json", "--no-range", *options], stdout=subprocess.PIPE, stderr=subprocess.DEVNULL)
    return json.loads(process.stdout)["methods"][0]


def dashboard_estimate(command):
    """Simulates three minutes of load, and returns the median of the dashboard's needed workers in the last minute."""
    options = ["--set=duration=3m", "--watch", "--every=1s", "--listen=127.0.0.1:0"]
    with subprocess.Popen([*command, *options], stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True) as run:
        url = next(found[0] for line in run.stdout if (found := re.search(r"http://[\d.:]+", line)))
        snapshots = [json.loads(line) for line in urllib.request.urlopen(url + "/api/recording")]
        run.kill()

    start_ms = snapshots[0]["t_ms"]
    last_minute = [snapshot for snapshot in snapshots if 120_000 <= snapshot["t_ms"] - start_ms < 180_000]
    return statistics.median(snapshot["models"][0]["headroom"]["needed_workers"] for snapshot in last_minute)


def compare_workload(program, keys, initial_rate):
    """Yields the estimated and the planned worker count at each of the three loads."""
    with tempfile.NamedTemporaryFile("w", suffix=".toml") as file:
        slo = TTFT_LIMIT if "slo.tpot" in keys else TTFT_LIMIT + TPOT_LIMIT
        print(FLEET + slo + keys, file=file, flush=True)

        def command(verb, rate):
            return [program, verb, file.name, f"--set=workload.sessions={rate:.3f}/s"]

        capacity = initial_rate * plan(command("plan", initial_rate), "--find=load")["load"]
        for rate in [capacity / 2, capacity, 2 * capacity]:
            planned = plan(command("plan", rate))["workers"]
            estimated = math.ceil(dashboard_estimate(command("run", rate)))
            yield estimated, planned


def main():
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("program", help="path to covey-sim")
    parser.add_argument("workloads", nargs="*", default=WORKLOADS)
    arguments = parser.parse_args()

    misses = 0
    print("| workload | 0.5× | 1× | 2× |\n|---|---|---|---|")
    for name in arguments.workloads:
        cells = []
        for estimated, planned in compare_workload(arguments.program, *WORKLOADS[name]):
            cells.append(f"{estimated} ({planned})")
            if abs(estimated - planned) > max(1, 0.2 * planned):
                misses += 1
        print(f"| {name} | {' | '.join(cells)} |", flush=True)

    print(f"Planned sizes are in parentheses. {misses} estimates are off by more than both 20 % and one worker.")
    return int(misses > 0)


if __name__ == "__main__":
    sys.exit(main())
