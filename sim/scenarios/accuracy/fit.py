"""Fits the roofline model's constants and the presets' speeds to published measurements. See `make fit-engines`.

The roofline model sees only the training models. Each preset is then fitted to its own deployment and engine. The
optimizer needs thousands of evaluations, so it uses a closed-form approximation of the simulator. check.py measures
the errors with the real simulator.
"""

import json
import math
import subprocess
import sys
from collections import Counter
from dataclasses import asdict, replace
from pathlib import Path

import numpy
from scipy.optimize import least_squares

from measurements import PREFILL_RATES, PREFILL_TOKENS, TRAINING_MODELS, load_measurements, measured_presets

SIM = Path(__file__).resolve().parents[2]
HEADER = "# Written by `make fit-engines`. Do not edit.\n"
# The default of `engine.chunk_tokens`.
CHUNK_TOKENS = 8_192
# Plausible values, from which the fit starts. sim/roofline/src/constants.rs explains each one.
INITIAL_CONSTANTS = {
    "weight_read_efficiency": 0.8,
    "expert_read_efficiency": 0.7,
    "cache_read_efficiency": 0.8,
    "dense_compute_efficiency": 0.65,
    "expert_compute_efficiency": 0.4,
    "context_token_ns": 0.1,
    "all_reduce_efficiency": 0.7,
    "activation_passes": 20,
    "layer_us": 40,
    "expert_layer_us": 30,
    "compressed_layer_us": 30,
    "sparse_layer_us": 50,
    "sparse_token_us": 0.5,
    "all_reduce_us": 8,
    "output_token_us": 15,
}
# Throughput alone cannot separate prefill from decoding, so a prefill rate counts as much as many other points.
PREFILL_WEIGHT = 3
# Errors beyond this size have a linear instead of a quadratic loss, so that outliers do not dominate.
OUTLIER_ERROR = 0.1


class Roofline:
    """Evaluates the Rust implementation of the roofline model, through its `derive` example."""

    def __init__(self, program):
        self.process = subprocess.Popen([program], stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True)

    def derive(self, constants, deployments):
        """Returns the cache size and the speeds of each deployment."""
        keys = [{**asdict(deployment), "memory_utilization": 0.9} for deployment in deployments]
        print(json.dumps({"constants": constants, "deployments": keys}), file=self.process.stdin, flush=True)
        return dict(zip(deployments, json.loads(self.process.stdout.readline())))


def step_s(speeds, requests, context_tokens, prefill_s=0, prefill_tokens=0):
    """Returns the duration of a step, as in sim/engine/src/timing.rs."""
    experts = 1 - (1 - speeds["active_experts"]) ** (requests + prefill_tokens)
    fixed_us = speeds["step_overhead_us"] + experts * speeds["expert_read_us"]
    request_s = speeds["decode_per_request_us"] / 1e6 + context_tokens / speeds["decode_read_tokens_per_s"]
    return fixed_us / 1e6 + max(speeds["decode_step_us"] / 1e6, prefill_s) + requests * request_s


def prefill_step_s(speeds, tokens, requests=0, context_tokens=0):
    """Returns the duration of a step that prefills one whole prompt, while other requests decode."""
    assert tokens <= CHUNK_TOKENS
    work = tokens + tokens**2 / 2 / speeds["attention_tokens"]
    return step_s(speeds, requests, context_tokens, work / speeds["prefill_tokens_per_s"], tokens)


def approximate_throughput(engine, load):
    """Returns the requests per second of a closed loop in its steady state."""
    speeds = engine["speeds"]
    prompt, output = load.mean(load.input_tokens), load.mean(load.output_tokens)
    context = prompt + output / 2
    running = load.clients

    # While one response is generated, every running request is replaced once.
    decode_s = step_s(speeds, running, context)
    prefill_delay_s = prefill_step_s(speeds, prompt, running, context) - decode_s
    return running / (speeds["request_overhead_us"] / 1e6 + output * decode_s + running * prefill_delay_s)


def approximate_ttft_s(speeds, load):
    """Returns the mean TTFT of a run for which `has_usable_ttft` is true."""
    prompt = load.mean(load.input_tokens)
    others = load.clients - 1

    # A client sends ten requests. The first one waits for the prefills of half of the other clients.
    prefill_s = (1 + others / 2 / 10) * prefill_step_s(speeds, prompt, others, prompt)
    return speeds["request_overhead_us"] / 1e6 + step_s(speeds, others, prompt) / 2 + prefill_s


def has_usable_ttft(point):
    """TTFT depends mostly on how the clients start, unless there are few of them and their load is known."""
    return point.load.clients <= 4 and point.load.shortest < 1


def fits_in_cache(engine, load):
    """The approximations ignore preemption, so they would mistake a full cache for slow steps."""
    return load.clients * load.mean(load.input_tokens + load.output_tokens) <= 0.9 * engine["cache_tokens"]


def robust(error):
    """Returns the residual whose square is the pseudo-Huber loss of `error`."""
    loss = 2 * OUTLIER_ERROR * (math.hypot(OUTLIER_ERROR, error) - OUTLIER_ERROR)
    return math.copysign(math.sqrt(loss), error)


def log_errors(engines, points):
    """Returns the residuals for the given measurements, and for the prefill rates of their deployments."""
    points = [point for point in points if fits_in_cache(engines[point.deployment], point.load)]

    # Every model has the same total weight, regardless of how often it was measured.
    counts = Counter(point.deployment.model for point in points)
    errors = []
    for point in points:
        error = math.log(approximate_throughput(engines[point.deployment], point.load) / point.throughput)
        weight = len(points) / len(counts) / counts[point.deployment.model]
        errors.append(math.sqrt(weight) * robust(error))

    for deployment, rate in PREFILL_RATES.items():
        if deployment in engines:
            errors.append(PREFILL_WEIGHT * prefill_log_error(engines[deployment]["speeds"], rate))
    return errors


def prefill_log_error(speeds, published_rate):
    ttft_s = speeds["request_overhead_us"] / 1e6 + prefill_step_s(speeds, PREFILL_TOKENS)
    return math.log(PREFILL_TOKENS / ttft_s / published_rate)


def minimize(initial, residuals, regularization):
    """Runs a ridge regression on logarithms: values that the data does not determine stay close to `initial`."""
    is_fraction = [name.endswith(("efficiency", "experts")) for name in initial]
    start = numpy.log(list(initial.values()))

    def values(logarithms):
        return dict(zip(initial, numpy.exp(logarithms).tolist()))

    def loss(logarithms):
        return [*residuals(values(logarithms)), *(regularization * (logarithms - start))]

    upper_bounds = numpy.where(is_fraction, 0, numpy.inf)
    return values(least_squares(loss, start, bounds=(-numpy.inf, upper_bounds), ftol=1e-5).x)


def request_overhead_us(engines, points):
    """Returns the median part of the TTFT that steps do not explain, in vLLM's runs with the fewest clients."""
    remainders = []
    for point in points:
        if point.engine == "vLLM" and has_usable_ttft(point):
            speeds = engines[point.deployment]["speeds"] | {"request_overhead_us": 0}
            remainders.append(point.ttft_s - approximate_ttft_s(speeds, point.load))
    return 1e6 * float(numpy.median(remainders))


def fit_constants(roofline, points):
    deployments = sorted({point.deployment for point in points} | set(PREFILL_RATES))
    overhead = {"request_overhead_us": 0}

    def residuals(constants):
        return log_errors(roofline.derive(constants | overhead, deployments), points)

    # The overhead and the other constants depend on each other only weakly, so a few alternations are enough.
    for _ in range(3):
        constants = minimize(INITIAL_CONSTANTS, residuals, regularization=0.5)
        engines = roofline.derive(constants | overhead, deployments)
        overhead["request_overhead_us"] = request_overhead_us(engines, points)
    return constants | overhead


def fit_preset(roofline, constants, points):
    """Adjusts the roofline model's speeds to the measurements of one deployment."""
    deployment = points[0].deployment
    engine = roofline.derive(constants, [deployment])[deployment]
    # The benchmarks have no long prompts, so they say little about attention. They also cannot tell the time to read
    # the weights from the step overhead.
    fixed = ("attention_tokens", "decode_step_us", "request_overhead_us")
    initial = {name: value for name, value in engine["speeds"].items() if value > 0 and name not in fixed}

    def residuals(adjusted):
        speeds = engine["speeds"] | adjusted
        errors = log_errors({deployment: engine | {"speeds": speeds}}, points)
        # Like a prefill rate, TTFT separates the cost of computing a prompt from the cost of reading it while decoding.
        # There are too few such measurements to identify an outlier, so their loss is not robust.
        for point in filter(has_usable_ttft, points):
            errors.append(math.log(approximate_ttft_s(speeds, point.load) / point.ttft_s))

        # An H200 computes as fast as an H100, so a rate from an H100 counts as one more measurement.
        if deployment.gpu == "H200" and (rate := PREFILL_RATES.get(replace(deployment, gpu="H100"))):
            errors.append(prefill_log_error(speeds, rate))
        return errors

    return engine["speeds"] | minimize(initial, residuals, regularization=0.1)


def to_toml(values):
    return "".join(f"{name} = {float(f'{value:.3g}'):_}\n" for name, value in values.items())


def main():
    roofline = Roofline(sys.argv[1])
    points = load_measurements()

    training = [point for point in points if point.deployment.model in TRAINING_MODELS]
    print(f"fitting the roofline model to {len(training)} measurements")
    constants = fit_constants(roofline, training)
    (SIM / "roofline/data/constants.toml").write_text(HEADER + to_toml(constants), encoding="utf-8")

    tables = []
    for name, (deployment, engine) in measured_presets().items():
        own = [point for point in points if point.deployment == deployment and point.engine == engine]
        print(f"fitting {name} to {len(own)} measurements of {engine}")
        tables.append(f'\n["{name}"]\n' + to_toml(fit_preset(roofline, constants, own)))
    (SIM / "scenarios/engine-speeds.toml").write_text(HEADER + "".join(tables), encoding="utf-8")


if __name__ == "__main__":
    main()
