"""Loads published closed-loop benchmarks of single engines from the PyPI package `aiconfigurator-core` (Apache-2.0).

The package's file merges several overlapping exports, so it needs cleaning. No rule here looks at whether a result
agrees with the simulator, and no outliers are dropped.
"""

import csv
import re
import tomllib
from dataclasses import dataclass
from importlib.metadata import distribution
from operator import itemgetter
from pathlib import Path

# The roofline model is fitted to these models. The others are only used to test it.
TRAINING_MODELS = {"DeepSeek-R1", "GLM-5", "gpt-oss-120b", "Qwen3-32B", "Qwen3.5-397B-A17B"}
MODELS = {
    # One export lists the DeepSeek-R1 runs under the name of V3, which has the same shape.
    "deepseek-ai/DeepSeek-V3": "DeepSeek-R1",
    "zhipuai/GLM-5": "GLM-5",
    "openai/gpt-oss-120b": "gpt-oss-120b",
    "Qwen/Qwen3-32B": "Qwen3-32B",
    "Qwen/Qwen3.5-397B-A17B": "Qwen3.5-397B-A17B",
    "meta-llama/Llama-3.1-8B-Instruct": "Llama-3.1-8B",
    "meta-llama/Llama-3.1-70B": "Llama-3.1-70B",
    "Qwen/Qwen3-235B-A22B-FP8": "Qwen3-235B-A22B",
    "moonshotai/Kimi-K2.5": "Kimi-K2.5",
    "MiniMaxAI/MiniMax-M2.5": "MiniMax-M2.5",
}
GPUS = {"h100_sxm": "H100", "h200_sxm": "H200", "b200_sxm": "B200"}
ENGINES = {"vllm": "vLLM", "sglang": "SGLang", "trtllm": "TensorRT-LLM"}


@dataclass(frozen=True, order=True)
class Deployment:
    model: str
    gpu: str
    tensor_parallel: int
    weights: str
    kv_cache: str


@dataclass(frozen=True)
class Load:
    """A closed loop with random prompts, whose lengths are uniform between `shortest` and 1 times the stated values."""

    clients: int
    input_tokens: int
    output_tokens: int
    shortest: float

    def mean(self, tokens):
        return tokens * (1 + self.shortest) / 2

    def throughput(self, ttft_s, tpot_s):
        """Returns requests per second, by Little's law."""
        return self.clients / (ttft_s + (self.mean(self.output_tokens) - 1) * tpot_s)


@dataclass(frozen=True)
class Measurement:
    deployment: Deployment
    engine: str
    load: Load
    ttft_s: float
    tpot_s: float

    @property
    def throughput(self):
        return self.load.throughput(self.ttft_s, self.tpot_s)


# Prefill rates in tokens per second for one prompt on an idle vLLM, from
# https://github.com/llm-d/llm-d/blob/main/guides/recipes/router/calibration/configuration-matrix.md
PREFILL_TOKENS = 8_192
PREFILL_RATES = {
    Deployment("Qwen3-32B", "H100", 2, "bf16", "bf16"): 15_928,
    Deployment("gpt-oss-120b", "H100", 1, "fp4", "bf16"): 39_065,
}


def measured_presets():
    """Returns the deployment and the engine of each preset that is fitted to measurements."""
    presets = tomllib.loads((Path(__file__).resolve().parents[1] / "engines.toml").read_text(encoding="utf-8"))
    return {
        name: (Deployment(**preset["deployment"]), preset["fitted_to"])
        for name, preset in presets.items()
        if "fitted_to" in preset
    }


def load_measurements():
    """Returns all usable measurements, without duplicates."""
    path = distribution("aiconfigurator-core").locate_file("aiconfigurator_core/systems/silicon_sample.csv")
    with open(path, encoding="utf-8") as file:
        rows = [row for row in csv.DictReader(file) if is_usable(row)]

    # Exports repeat each other's runs. For each model, GPU and precision, use only the newest export that has them.
    # This also drops some older DeepSeek and Qwen3.5 runs that appear to include speculative decoding.
    series = itemgetter("model_path", "system", "precision")
    newest = {series(row): export_date(row) for row in sorted(rows, key=export_date)}
    return [parse(row) for row in rows if export_date(row) == newest[series(row)]]


def export_date(row):
    """Returns the date of the April 2026 export that a row comes from, or an empty string for any other source."""
    date = re.match(r"(?:db-dump/|source_file=)(2026-04-\d\d)", row["silicon_data_source"])
    return date[1] if date else ""


def count(row, column):
    return int(float(row[column] or 1))


def is_from_nvidia(row):
    """Tells NVIDIA's own runs from those of the InferenceX benchmark."""
    return "aic-auto-gap-analysis" in row["silicon_data_source"]


def is_usable(row):
    """Selects the runs of a single engine whose load is known, without data or pipeline parallelism."""
    source = row["silicon_data_source"]
    if row["mode"] != "agg" or row["model_path"] not in MODELS or row["system"] not in GPUS:
        return False
    if count(row, "pp_size") > 1 or count(row, "attention_dp_size") > 1:
        return False
    clients = re.search(r"silicon_concurrency=(\d+)", source)
    if not clients or int(clients[1]) != count(row, "batch_size"):
        return False

    if is_from_nvidia(row):
        return row["system"] == "h100_sxm" and count(row, "osl") != 256 and "dynamo" not in source

    # The April 2026 exports supersede the earlier ones.
    return bool(export_date(row)) and count(row, "osl") != 8_192


def parse(row):
    model = MODELS[row["model_path"]]
    gpu = GPUS[row["system"]]
    weights = row["precision"] or "bf16"

    # InferenceX exports multiply tensor parallelism by expert parallelism, although both use the same GPUs.
    tensor_parallel = count(row, "tp_size")
    if tensor_parallel == count(row, "moe_ep_size") ** 2 and not is_from_nvidia(row):
        tensor_parallel = count(row, "moe_ep_size")

    kv_cache = "fp8" if has_fp8_cache(model, gpu, weights, row["backend"]) else "bf16"
    # NVIDIA has not published its load, so we assume fixed lengths.
    shortest = 1.0 if is_from_nvidia(row) else 0.8
    return Measurement(
        deployment=Deployment(model, gpu, tensor_parallel, weights, kv_cache),
        engine=ENGINES[row["backend"]],
        load=Load(count(row, "batch_size"), count(row, "isl"), count(row, "osl"), shortest),
        ttft_s=float(row["silicon_ttft_ms"]) / 1e3,
        tpot_s=float(row["silicon_tpot_ms"]) / 1e3,
    )


def has_fp8_cache(model, gpu, weights, backend):
    """The file omits the KV cache format. These rules follow InferenceX's launch scripts, or else the weights."""
    if model in ("gpt-oss-120b", "MiniMax-M2.5"):
        return gpu == "B200"
    if model == "GLM-5":
        return gpu == "B200" and weights == "fp8"
    if model == "DeepSeek-R1":
        return gpu == "B200" or backend == "trtllm"
    return weights in ("fp8", "fp4")
