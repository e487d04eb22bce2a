"""Simulates published GPU benchmarks, and prints the simulator's errors. See `make check-accuracy`.

Exits with status 1 if an error exceeds its limit, or if the errors that `covey-sim` reports to users are out of date.
"""

import argparse
import json
import os
import subprocess
import sys
import tempfile
from concurrent.futures import ThreadPoolExecutor
from contextlib import redirect_stdout
from dataclasses import asdict, dataclass
from pathlib import Path

import numpy

import fleets
from measurements import (
    PREFILL_RATES,
    PREFILL_TOKENS,
    TRAINING_MODELS,
    Load,
    Measurement,
    load_measurements,
    measured_presets,
)

FOLDER = Path(__file__).resolve().parent
ERRORS_FILE = FOLDER.parent / "engine-errors.toml"

# Limits for the median and the p90 of the throughput error.
PRESET_LIMITS = (0.07, 0.20)
ROOFLINE_LIMITS = (0.15, 0.35)
PREFILL_LIMIT = 0.25
FLEET_TTFT_FACTOR_LIMIT = 2
# The number of vLLM workers that each scenario needs, according to the measurements that the scenario cites.
REAL_FLEET_SIZES = {"plan-gpt-oss.toml": 18, "plan-qwen3-32b.toml": 17}
# As in the InferenceX benchmark.
REQUESTS_PER_CLIENT = 10


@dataclass
class Comparison:
    measured: Measurement
    throughput: float
    tpot_s: float

    @property
    def throughput_ratio(self):
        return self.throughput / self.measured.throughput

    @property
    def tpot_ratio(self):
        return self.tpot_s / self.measured.tpot_s


def run_simulator(simulator, *arguments):
    process = subprocess.run([simulator, *arguments, "--json"], capture_output=True, text=True, check=False)
    if process.returncode != 0:
        sys.exit(f"covey-sim exited with status {process.returncode}: {process.stderr}")
    return json.loads(process.stdout)


def simulate(simulator, engine, load):
    """Runs a closed loop on one worker with the given [engine] keys. Returns the mean TTFT and TPOT in seconds."""
    requests = REQUESTS_PER_CLIENT * load.clients
    engine_keys = "\n".join(f"{key} = {json.dumps(value)}" for key, value in engine.items())
    scenario = f"""
        gateways = 1
        workers = 1
        seeds = 1
        warmup = "0s"
        compare = ["round-robin"]

        [workload]
        kind = "uniform"
        clients = {load.clients}
        total_sessions = {requests}
        prompt_tokens = "{int(load.shortest * load.input_tokens)}..{load.input_tokens}"
        output_tokens = "{int(load.shortest * load.output_tokens)}..{load.output_tokens}"
        streaming = "100%"

        [engine]
        slots = 1_024
        {engine_keys}
    """
    with tempfile.NamedTemporaryFile("w", suffix=".toml") as file:
        print(scenario, file=file, flush=True)
        results = run_simulator(simulator, "run", file.name)["methods"][0]["mean"]["whole"]

    if results["requests"] != requests or results["errors"] or results["unfinished"]:
        sys.exit(f"not all requests completed in this scenario:\n{scenario}")
    return results["ttft_mean_s"], results["tpot_mean_s"]


def compare(simulator, points, preset=None):
    """Simulates each measurement, with a preset or else with the roofline model."""
    # Different engines were often measured with the same setup, which needs to be simulated only once.
    setups = list(dict.fromkeys((point.deployment, point.load) for point in points))

    def simulate_setup(setup):
        deployment, load = setup
        return simulate(simulator, {"preset": preset} if preset else asdict(deployment), load)

    with ThreadPoolExecutor(os.cpu_count()) as executor:
        latencies = dict(zip(setups, executor.map(simulate_setup, setups)))

    comparisons = []
    for point in points:
        ttft_s, tpot_s = latencies[point.deployment, point.load]
        comparisons.append(Comparison(point, point.load.throughput(ttft_s, tpot_s), tpot_s))
    return comparisons


def median_and_p90(ratios):
    return numpy.quantile([abs(ratio - 1) for ratio in ratios], [0.5, 0.9])


def throughput_errors(comparisons):
    return median_and_p90(comparison.throughput_ratio for comparison in comparisons)


def error_table(name, comparisons, all_engines, margin_min=0):
    """Formats one table of engine-errors.toml. The range covers all engines, because the user's engine is unknown."""
    median, p90 = throughput_errors(comparisons)
    # If the simulator's throughput is too high by some factor, real steps take longer by that factor.
    fastest, slowest = numpy.quantile([comparison.throughput_ratio for comparison in all_engines], [0.05, 0.95])
    fastest = min(fastest, 1 - margin_min)
    slowest = max(slowest, 1 + margin_min)

    return (
        f'\n["{name}"]\npoints = {len(comparisons)}\n'
        f"median_percent = {100 * median:.0f}\np90_percent = {100 * p90:.0f}\n"
        f"step_time_range = {{ fastest = {fastest:.2f}, slowest = {slowest:.2f} }}\n"
    )


def token_rates(comparisons):
    """Returns each model's pairs of measured and predicted output tokens per second."""
    rates = {}
    for comparison in comparisons:
        measured = comparison.measured
        tokens = measured.load.mean(measured.load.output_tokens)
        pair = (measured.throughput * tokens, comparison.throughput * tokens)
        rates.setdefault(measured.deployment.model, []).append(pair)
    return rates


class Checker:
    """Runs the checks, prints one line for each, counts the failures, and collects the results for --json."""

    def __init__(self, simulator):
        self.simulator = simulator
        self.points = load_measurements()
        self.failures = 0
        self.results = {"presets": {}, "prefill": {}, "fleets": [], "plans": {}}
        self.errors_toml = "# Written by `make check-accuracy ARGS=--write`. Do not edit.\n"

    def report(self, line, has_passed=True):
        print(line if has_passed else f"{line}  FAILED", flush=True)
        self.failures += not has_passed

    def report_errors(self, name, comparisons, limits=(numpy.inf, numpy.inf)):
        throughput = throughput_errors(comparisons)
        tpot = median_and_p90(comparison.tpot_ratio for comparison in comparisons)
        columns = "".join(f"{error:9.1%}" for error in [*throughput, *tpot])
        self.report(f"  {name:40}{len(comparisons):6}{columns}", all(throughput <= limits))
        return {"points": len(comparisons), "throughput": list(throughput), "tpot": list(tpot)}

    def presets(self, margin_min):
        """Checks each preset against the engine that it was fitted to, and returns those comparisons."""
        print("Presets")
        fitted = []
        for name, (deployment, engine) in measured_presets().items():
            points = [point for point in self.points if point.deployment == deployment]
            all_engines = compare(self.simulator, points, preset=name)
            same_engine = [comparison for comparison in all_engines if comparison.measured.engine == engine]

            errors = self.report_errors(f"{name} ({engine})", same_engine, PRESET_LIMITS)
            self.results["presets"][name] = {"engine": engine, **errors}
            self.errors_toml += error_table(name, same_engine, all_engines, margin_min)
            fitted += same_engine
        return fitted

    def roofline(self, key, title, models):
        """Checks the roofline model on the given models, and returns the comparisons."""
        print(title)
        errors_by_model = {}
        comparisons = []
        for model in sorted(models):
            of_model = compare(self.simulator, [point for point in self.points if point.deployment.model == model])
            errors_by_model[model] = self.report_errors(model, of_model)
            comparisons += of_model

        errors = self.report_errors("all", comparisons, ROOFLINE_LIMITS)
        self.results[key] = {"models": errors_by_model, "all": errors}
        return comparisons

    def prefill_rates(self):
        print(f"Roofline model, prefill of {PREFILL_TOKENS:,} tokens")
        load = Load(clients=1, input_tokens=PREFILL_TOKENS, output_tokens=2, shortest=1)
        for deployment, published in PREFILL_RATES.items():
            ttft_s, _ = simulate(self.simulator, asdict(deployment), load)
            rate = PREFILL_TOKENS / ttft_s
            error = rate / published - 1
            line = f"  {deployment.model}: {rate:,.0f} tokens/s, published {published:,} ({error:+.0%})"
            self.report(line, abs(error) <= PREFILL_LIMIT)
            self.results["prefill"][deployment.model] = error

    def fleet_experiments(self):
        print("Fleet experiments")
        for result in fleets.compare(self.simulator):
            line = (
                "  {experiment}, {method}: TTFT off by a factor of {median_ttft_factor:.2f}, TPOT by {tpot_error:+.0%}"
            )
            self.report(line.format(**result), result["median_ttft_factor"] <= FLEET_TTFT_FACTOR_LIMIT)
            self.results["fleets"].append(result)

    def fleet_sizes(self):
        print("Capacity plans")
        for scenario, real in REAL_FLEET_SIZES.items():
            plan = run_simulator(self.simulator, "plan", FOLDER / scenario)["methods"][0]
            fewest, most = (plan["range"][end]["capacity"]["workers"] for end in ("optimistic", "pessimistic"))
            line = f"  {scenario}: {plan['workers']} workers ({fewest} to {most}), measurements imply {real}"
            self.report(line, fewest <= real <= most <= 2 * fewest)
            self.results["plans"][scenario] = {"workers": plan["workers"], "fewest": fewest, "most": most, "real": real}


def run_checks(checker, should_write):
    test_models = {point.deployment.model for point in checker.points} - TRAINING_MODELS

    print(f"{'':48}{'throughput error':>18}{'TPOT error':>18}")
    print(f"{'':42}points" + "   median      p90" * 2)
    checker.roofline("training", "Roofline model, on the models that it was fitted to", TRAINING_MODELS)
    held_out = checker.roofline("held_out", "Roofline model, on held-out models", test_models)

    # A preset's errors come from the points that it was fitted to, so they understate its error on other workloads. Its
    # range is therefore never narrower than the typical error on held-out data.
    held_out_median, _ = throughput_errors(held_out)
    presets = checker.presets(margin_min=held_out_median)
    errors_toml = checker.errors_toml + error_table("roofline", held_out, held_out)

    checker.results["preset_points"] = token_rates(presets)
    checker.results["held_out_points"] = token_rates(held_out)

    if should_write:
        ERRORS_FILE.write_text(errors_toml, encoding="utf-8")
    elif ERRORS_FILE.read_text(encoding="utf-8") != errors_toml:
        checker.report(f"{ERRORS_FILE.name} is out of date; run `make check-accuracy ARGS=--write`", has_passed=False)

    checker.prefill_rates()
    checker.fleet_experiments()
    checker.fleet_sizes()


def main():
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("--simulator", default="covey-sim", help="path of covey-sim")
    parser.add_argument("--write", action="store_true", help="update engine-errors.toml")
    parser.add_argument("--json", action="store_true", help="if all checks pass, print the results for `make figures`")
    options = parser.parse_args()

    checker = Checker(options.simulator)
    with redirect_stdout(sys.stderr if options.json else sys.stdout):
        run_checks(checker, options.write)

    if checker.failures:
        sys.exit(1)
    if options.json:
        print(json.dumps(checker.results))


if __name__ == "__main__":
    main()
