"""Prints the preset table for calibrate.md, with each preset's largest deviation from NVIDIA's estimates for vLLM.

Usage: .ci/install aiconfigurator -- python3 sim/scenarios/engines.py [--points]
"""

import argparse
import itertools
import sys
import tomllib
from pathlib import Path

from aiconfigurator_core.sdk import EngineHandle

VLLM = "0.24.0"
# Each preset's model, GPU type and GPU count. aiconfigurator ships with these models' configurations.
DEPLOYMENTS = {
    "llama-3.1-8b-h100": ("meta-llama/Meta-Llama-3.1-8B", "h100_sxm", 1),
    "qwen3-32b-2xh100": ("Qwen/Qwen3-32B", "h100_sxm", 2),
    "llama-3.1-70b-fp8-4xh200": ("nvidia/Llama-3.1-70B-Instruct-FP8", "h200_sxm", 4),
    "qwen3.5-27b-h200": ("Qwen/Qwen3.5-27B", "h200_sxm", 1),
    "qwen3-30b-a3b-fp8-2xh100": ("Qwen/Qwen3-30B-A3B-FP8", "h100_sxm", 2),
    "gpt-oss-120b-h200": ("openai/gpt-oss-120b", "h200_sxm", 1),
}
# Prompt and context lengths: 512 to 32,768 tokens, the largest power of two that all these models accept.
LENGTHS = [2**power for power in range(9, 16)]
# Decode batch sizes: 1 to 256, the default of `engine.slots`.
BATCHES = [2**power for power in range(9)]
# The default of `engine.chunk_tokens`, which no preset changes.
CHUNK_TOKENS = 8_192


def step_ms(preset):
    return float(preset["decode_step"].removesuffix("ms"))


def prefill_ms(preset, tokens):
    """Returns the simulated prefill time for a prompt on an idle engine, as in sim/engine/src/timing.rs."""
    total = 0
    for first in range(0, tokens, CHUNK_TOKENS):
        count = min(CHUNK_TOKENS, tokens - first)
        attended = count * first + count * (count - 1) / 2
        work = count + attended / preset["attention_tokens"]
        total += max(step_ms(preset), 1000 * work / preset["prefill_tokens_per_s"])
    return total


def decode_ms(preset, batch, tokens):
    """Returns the simulated decode step time for a batch of requests whose context length is `tokens`."""
    return step_ms(preset) + 1000 * batch * tokens / preset["decode_read_tokens_per_s"]


def compare(name, preset):
    """Returns the prefill and decode comparisons, each as a list of (label, simulated ms, estimated ms)."""
    model, gpu, gpus = DEPLOYMENTS[name]
    # The presets have 16-bit caches, even if the weights are quantized.
    engine = EngineHandle.compile(
        model, gpu, "vllm", backend_version=VLLM, tp_size=gpus, moe_tp_size=gpus, kvcache_quant_mode="bfloat16"
    )

    prefill = [
        (f"prefill {tokens}", prefill_ms(preset, tokens), engine.predict_prefill_latency(1, tokens))
        for tokens in LENGTHS
    ]

    # The estimate is for the first decode step, whose context is the prompt plus one token.
    decode = [
        (f"decode {size} x {tokens}", decode_ms(preset, size, tokens), engine.predict_decode_latency(size, tokens - 1))
        for size, tokens in itertools.product(BATCHES, LENGTHS)
        if size * tokens <= preset["cache_tokens"]
    ]
    return prefill, decode


def largest_error(points):
    return f"{100 * max(abs(simulated / estimated - 1) for _, simulated, estimated in points):.0f} %"


def main():
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("--points", action="store_true", help="also print each comparison, to standard error")
    options = parser.parse_args()
    presets = tomllib.loads(Path(__file__).with_name("engines.toml").read_text(encoding="utf-8"))

    print("| preset | cache, tokens | prefill, tokens/s | decode step | error of prefill | error of decoding |")
    print("|---|---|---|---|---|---|")
    for name, preset in presets.items():
        prefill, decode = compare(name, preset)
        if options.points:
            for label, simulated, estimated in prefill + decode:
                difference = f"{100 * (simulated / estimated - 1):+.1f} %"
                print(f"{name} {label}: {simulated:.2f} ms, estimate {estimated:.2f} ms, {difference}", file=sys.stderr)

        print(
            f"| `{name}` | {preset['cache_tokens']:,} | {preset['prefill_tokens_per_s']:,} | {step_ms(preset)} ms "
            f"| {largest_error(prefill)} | {largest_error(decode)} |"
        )


if __name__ == "__main__":
    main()
