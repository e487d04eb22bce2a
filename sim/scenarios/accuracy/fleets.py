"""Compares the simulator with two fleet experiments that llm-d ran on real GPUs. No constant is fitted to them.

The published figures are from the llm-d project (Apache-2.0). Each scenario file links to its source.
"""

import argparse
import itertools
import json
import random
import statistics
import subprocess
import tempfile
from pathlib import Path
from typing import NamedTuple

SCENARIOS = Path(__file__).resolve().parent


class Stage(NamedTuple):
    """A period of Poisson arrivals, with the published mean TTFT of each routing method."""

    requests_per_s: int
    duration_s: int
    ttft_s: dict


# The load in shared-prefixes.toml follows guide_precise-prefix-cache-routing_1.yaml.in in llm-d/llm-d-benchmark, at
# commit 8bc9f1dd.
PREFIXES = 150
QUESTIONS_PER_PREFIX = 5
PREFIX_TOKENS = 6_000
PROMPT_TOKENS = 7_200
OUTPUT_TOKENS = 1_000
BLOCK_TOKENS = 64
WARMUP = Stage(15, 50, {})
STAGES = [
    Stage(3, 20, {"random": 0.415, "llm-d": 0.155}),
    Stage(10, 20, {"random": 0.63, "llm-d": 0.15}),
    Stage(15, 20, {"random": 0.881, "llm-d": 0.155}),
    Stage(20, 38, {"random": 18.103, "llm-d": 0.206}),
    Stage(22, 34, {"random": 20.171, "llm-d": 0.152}),
    Stage(25, 30, {"random": 21.842, "llm-d": 0.158}),
    Stage(30, 25, {"random": 24.597, "llm-d": 0.155}),
    Stage(35, 21, {"random": 24.162, "llm-d": 0.157}),
    Stage(40, 38, {"random": 68.673, "llm-d": 0.494}),
    Stage(43, 36, {"random": 72.429, "llm-d": 0.422}),
    Stage(46, 33, {"random": 70.084, "llm-d": 0.257}),
    Stage(49, 30, {"random": 70.659, "llm-d": 0.2}),
    Stage(52, 29, {"random": 74.326, "llm-d": 0.208}),
    Stage(55, 27, {"random": 72.564, "llm-d": 0.199}),
    Stage(57, 26, {"random": 72.329, "llm-d": 0.211}),
    Stage(60, 25, {"random": 75.586, "llm-d": 0.214}),
]
SHARED_PREFIXES_TPOT_S = {"random": 0.044, "llm-d": 0.047}
# The real load generator lets each stage drain. Here, stages start far enough apart to have the same effect.
STAGE_INTERVAL_S = 400

RANDOM_PROMPTS_STAGE = Stage(45, 120, {"random": 0.532})
RANDOM_PROMPTS_TPOT_S = 0.025


def compare(simulator_path):
    """Runs both experiments, and returns one dictionary per experiment and routing method. See `summarize`."""
    return compare_shared_prefixes(simulator_path) + compare_random_prompts(simulator_path)


def compare_shared_prefixes(simulator_path):
    scenario_text = (SCENARIOS / "shared-prefixes.toml").read_text()

    # The simulator reports each fault's period separately, so a surge that leaves the load unchanged marks a stage.
    for number, stage in enumerate(STAGES, start=1):
        scenario_text += f'\n[[fault]]\nsurge = 1\nat = "{number * STAGE_INTERVAL_S}s"\nfor = "{stage.duration_s}s"\n'

    with tempfile.TemporaryDirectory() as folder:
        scenario = Path(folder, "shared-prefixes.toml")
        scenario.write_text(scenario_text)
        trace = Path(folder, "stages.jsonl")
        trace.write_text("".join(json.dumps(request) + "\n" for request in staged_requests()))

        warmup = f"warmup={STAGE_INTERVAL_S}s"
        duration = f"duration={(len(STAGES) + 1) * STAGE_INTERVAL_S}s"
        results = simulate(simulator_path, scenario, "--trace", trace, "--set", warmup, "--set", duration)

    return [
        summarize("shared-prefixes", method, STAGES, results[method]["faults"], tpot_s)
        for method, tpot_s in SHARED_PREFIXES_TPOT_S.items()
    ]


def compare_random_prompts(simulator_path):
    whole = simulate(simulator_path, SCENARIOS / "random-prompts.toml")["random"]["whole"]
    return [summarize("random-prompts", "random", [RANDOM_PROMPTS_STAGE], [whole], RANDOM_PROMPTS_TPOT_S)]


def staged_requests():
    """Yields a Mooncake-format trace, in which every stage starts at the top of the same shuffled list of prompts."""
    generator = random.Random(1)
    prompts = list(prompt_blocks())
    generator.shuffle(prompts)

    for number, stage in enumerate([WARMUP, *STAGES]):
        # Given their count, Poisson arrivals are uniformly distributed. The first request marks the start of the stage.
        count = stage.requests_per_s * stage.duration_s
        offsets_ms = [0, *sorted(generator.randrange(stage.duration_s * 1_000) for _ in range(count - 1))]

        for offset_ms, blocks in zip(offsets_ms, itertools.cycle(prompts)):
            yield {
                "timestamp": number * STAGE_INTERVAL_S * 1_000 + offset_ms,
                "input_length": PROMPT_TOKENS,
                "output_length": OUTPUT_TOKENS,
                "hash_ids": blocks,
            }


def prompt_blocks():
    """Yields the block IDs of each distinct prompt."""
    unused_ids = itertools.count()
    for _ in range(PREFIXES):
        prefix = list(itertools.islice(unused_ids, PREFIX_TOKENS // BLOCK_TOKENS))
        for _ in range(QUESTIONS_PER_PREFIX):
            yield prefix + list(itertools.islice(unused_ids, PROMPT_TOKENS // BLOCK_TOKENS - len(prefix)))


def simulate(simulator_path, scenario, *options):
    """Returns each routing method's mean results. Raises RuntimeError unless every request completes."""
    command = [simulator_path, "run", scenario, "--json", *options]
    process = subprocess.run(command, capture_output=True, text=True, check=False)
    if process.returncode != 0:
        raise RuntimeError(f"{scenario.name}: the simulator exited with {process.returncode}: {process.stderr.strip()}")

    results = {entry["method"]: entry["mean"] for entry in json.loads(process.stdout)["methods"]}
    for method, mean in results.items():
        if mean["whole"]["errors"] or mean["whole"]["unfinished"]:
            raise RuntimeError(
                f"{scenario.name}: requests failed or did not finish with {method}; check the engine preset"
            )
    return results


def summarize(experiment, method, stages, periods, published_tpot_s):
    """Compares published stages with the simulator's results for the same periods.

    All times are means, in seconds. A factor is the larger TTFT divided by the smaller one, so errors in opposite
    directions do not cancel out. `tpot_error` is relative, and negative if the simulator is too fast.
    """
    rows = []
    for stage, period in zip(stages, periods, strict=True):
        published_s = stage.ttft_s[method]
        simulated_s = period["ttft_mean_s"]
        rows.append(
            {
                "requests_per_s": stage.requests_per_s,
                "published_ttft_s": published_s,
                "simulated_ttft_s": simulated_s,
                "factor": max(published_s / simulated_s, simulated_s / published_s),
            }
        )

    request_counts = [period["requests"] for period in periods]
    simulated_tpot_s = statistics.fmean([period["tpot_mean_s"] for period in periods], weights=request_counts)
    return {
        "experiment": experiment,
        "method": method,
        "stages": rows,
        "median_ttft_factor": statistics.median(row["factor"] for row in rows),
        "published_tpot_s": published_tpot_s,
        "simulated_tpot_s": simulated_tpot_s,
        "tpot_error": simulated_tpot_s / published_tpot_s - 1,
    }


def print_result(result):
    print("{experiment}, {method}".format(**result))
    print("  requests/s  published TTFT  simulated TTFT  factor")
    for row in result["stages"]:
        print(
            "  {requests_per_s:10}  {published_ttft_s:12.3f} s  {simulated_ttft_s:12.3f} s  {factor:6.2f}".format(**row)
        )

    print("  median TTFT factor: {median_ttft_factor:.2f}".format(**result))
    print(
        "  TPOT: {published_tpot_s:.3f} s published, {simulated_tpot_s:.3f} s simulated ({tpot_error:+.0%})\n".format(
            **result
        )
    )


def main():
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--simulator", default="covey-sim", help="path of covey-sim")
    for result in compare(parser.parse_args().simulator):
        print_result(result)


if __name__ == "__main__":
    main()
