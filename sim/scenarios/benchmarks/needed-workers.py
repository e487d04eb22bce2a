"""Compares the needed workers on the dashboard with `covey-sim plan`, at half, once and twice the capacity of 8 workers."""

import argparse
import json
import math
import re
import statistics
import subprocess
import sys
import tempfile
import urllib.request

FLEET = "gateways = 2\nworkers = 8\nseeds = 1\ncompare = ['mesh']\n"
# The keys of each workload, and the sessions per second at which the search for its capacity starts.
WORKLOADS = {
    "agents": ("workload.kind = 'agents'", 30),
    "coding-agents": ("workload.kind = 'coding-agents'", 3),
    "chat": ("workload.kind = 'chat'", 30),
    "documents": ("workload.kind = 'documents'", 10),
    "small-caches": ("workload.kind = 'coding-agents'\nengine.cache_tokens = 80_000", 2),
    "long-answers": ("workload.output_tokens = '300..900'\nengine.preset = 'qwen3-32b-2xh100'", 6),
    # The constants of the estimate were chosen without these.
    "hot-prefix": ("workload.kind = 'hot-prefix'\ngoodput.time_per_output_token = '30ms'", 40),
    "single": ("workload.kind = 'uniform'\nengine.preset = 'qwen3-32b-2xh100'", 60),
}


def plan(command, *options):
    done = subprocess.run([*command, "--json", *options], stdout=subprocess.PIPE, stderr=subprocess.DEVNULL)
    return json.loads(done.stdout)["methods"][0]


def shown(command):
    """Returns the median of the needed workers in the last minute of a run's load."""
    options = ["--set=duration=3m", "--watch", "--every=1s", "--listen=127.0.0.1:0"]
    with subprocess.Popen([*command, *options], stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True) as run:
        url = next(found[0] for line in run.stdout if (found := re.search(r"http://[\d.:]+", line)))
        snapshots = [json.loads(line) for line in urllib.request.urlopen(url + "/api/recording")]
        run.kill()
    minute = [it for it in snapshots if 120_000 <= it["t_ms"] - snapshots[0]["t_ms"] < 180_000]
    return statistics.median(it["models"][0]["headroom"]["needed_workers"] for it in minute)


def main():
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("program", help="path of covey-sim")
    parser.add_argument("workloads", nargs="*", default=WORKLOADS)
    arguments, misses = parser.parse_args(), 0
    print("| workload | half | once | twice |\n|---|---|---|---|")
    for name in arguments.workloads:
        keys, start = WORKLOADS[name]
        with tempfile.NamedTemporaryFile("w", suffix=".toml") as file:
            print(FLEET + keys, file=file, flush=True)

            def command(verb, rate):
                return [arguments.program, verb, file.name, f"--set=workload.sessions={rate:.3f}/s"]

            capacity, cells = start * plan(command("plan", start), "--find=load")["load"], []
            for rate in [capacity / 2, capacity, 2 * capacity]:
                planned, needed = plan(command("plan", rate))["workers"], math.ceil(shown(command("run", rate)))
                misses += abs(needed - planned) > max(1, 0.2 * planned)
                cells.append(f"{needed} ({planned})")
        print(f"| {name} | {' | '.join(cells)} |", flush=True)
    print(f"In brackets: the plan. {misses} differ by more than 20 % and one worker.")
    return int(misses > 0)


if __name__ == "__main__":
    sys.exit(main())
