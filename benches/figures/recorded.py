"""The figures that replay recorded traffic. The traces are not in the repository, so these figures can be skipped."""

from dataclasses import dataclass
from functools import partial

import charts
from benchmarks import STRICT_HASHING, THROUGHPUT
from pages import Chart, Figure, duration, percent, table
from simulator import Run, Simulator

HIT_RATE = "cache_hit_rate"
MEAN_TTFT = "ttft_mean_s"
SESSION_IDS = "workload.session_ids=true"


@dataclass(frozen=True)
class Workload:
    scenario: str
    # The names that the trace can have in the folder of traces.
    trace_names: tuple[str, ...]
    # The settings for each load.
    loads: dict[str, list[str]]


CLAUDE_CODE = Workload(
    "benchmarks/claude-code.toml",
    ("weka_claude_code", "weka_claude_code.tar.zst"),
    {"Light": ["workload.clients=12"], "Busy": [], "Overloaded": ["workload.clients=48"]},
)
MEMORY = Workload(
    "benchmarks/claude-code-memory.toml",
    CLAUDE_CODE.trace_names,
    {
        "GPU memory only": [],
        "Host memory": ["engine.host_tokens=2_000_000", "engine.host_tokens_per_s=200_000"],
        "Shared store": ["engine.external_store_tokens=16_000_000", "engine.external_store_tokens_per_s=200_000"],
    },
)
MOONCAKE = Workload(
    "benchmarks/capacity/conversations.toml",
    ("conversation_trace.jsonl", "mooncake_conversation.jsonl.zst"),
    {
        "Light": ["seeds=3", "workload.speed=1"],
        "Busy": ["seeds=3", "workload.speed=1.5"],
        "Overloaded": ["seeds=3", "workload.speed=2"],
    },
)

# Each row has a method and its settings.
METHODS = {
    "**Covey**": ["covey"],
    "Covey with admission control": ["covey", "admission_control=true"],
    "llm-d with its peer syncer": ["llm-d-syncer"],
    "llm-d with an exact index": ["llm-d"],
    "Stick table, with session IDs": ["stick-table", SESSION_IDS],
    "Prefix hashing": ["hash"],
    "Prefix hashing that ignores load": ["hash", *STRICT_HASHING],
    "Covey without the mesh": ["no-mesh"],
    "Least connections": ["least-connections"],
}
# Mooncake's trace does not say which requests belong to a conversation.
METHODS_WITHOUT_SESSIONS = {name: method for name, method in METHODS.items() if SESSION_IDS not in method}

CHART_LABELS = {
    "**Covey**": "Covey",
    "llm-d with its peer syncer": "llm-d's algorithm",
    "Stick table, with session IDs": "Stick table (needs session IDs)",
    "Prefix hashing": "Prefix hashing",
    "Covey without the mesh": "Covey without the mesh",
    "Least connections": "Least connections",
}


def replay(simulator, workload, load, methods):
    """Starts a simulation for each method, and returns them by name. Raises MissingTrace if there is no trace."""
    trace = simulator.find_trace(workload.trace_names)
    return {
        name: simulator.run(workload.scenario, *method, *workload.loads[load], trace=trace)
        for name, method in methods.items()
    }


def readme_recorded(simulator):
    methods = {label: METHODS[name] for name, label in CHART_LABELS.items()}
    runs = replay(simulator, CLAUDE_CODE, "Busy", methods)

    ttfts_s = [run[MEAN_TTFT] for run in runs.values()]
    hit_rates = [run[HIT_RATE] for run in runs.values()]
    results = [f"{label}: {duration(run[MEAN_TTFT])}, {percent(run[HIT_RATE], 1)}" for label, run in runs.items()]

    alt_text = f"Mean time to first token and cache hit rate on recorded Claude Code sessions. {'. '.join(results)}"
    return Figure("", Chart("claude-code.svg", alt_text, partial(charts.methods, list(runs), ttfts_s, hit_rates)))


def load_table(runs_by_load, describe):
    """Returns a table with a row for each method, and a column for each load."""
    methods = next(iter(runs_by_load.values()))
    rows = [[name, *(describe(runs[name]) for runs in runs_by_load.values())] for name in methods]
    return table(["", *runs_by_load], rows)


def claude_code(simulator):
    runs_by_load = {load: replay(simulator, CLAUDE_CODE, load, METHODS) for load in CLAUDE_CODE.loads}

    def describe(run):
        return f"{percent(run[HIT_RATE])}, {duration(run[MEAN_TTFT])}"

    def seed_range(name):
        ttfts_s = runs_by_load["Busy"][name].by_seed(MEAN_TTFT)
        return f"{duration(min(ttfts_s))} to {duration(max(ttfts_s))}"

    text = (
        f"On the busy fleet, a single seed's mean TTFT ranges from {seed_range('**Covey**')} with Covey, from "
        f"{seed_range('llm-d with its peer syncer')} with llm-d's syncer, and from "
        f"{seed_range('Stick table, with session IDs')} with the stick table.\n"
    )
    return Figure(f"{load_table(runs_by_load, describe)}\n{text}")


def claude_code_overload(simulator):
    names = ["**Covey**", "Covey with admission control", "llm-d with its peer syncer", "Stick table, with session IDs"]
    runs = replay(simulator, CLAUDE_CODE, "Overloaded", {name: METHODS[name] for name in names})

    columns = {
        "Requests/min": lambda run: f"{60 * run['throughput_per_s']:.0f}",
        "Median TTFT": lambda run: duration(run["ttft_median_s"]),
        "p99 TTFT": lambda run: duration(run["ttft_p99_s"]),
        "Task time": lambda run: duration(run["task_time_median_s"]),
        "Failed requests": lambda run: percent(run["errors"] / run["requests"], 1),
    }
    rows = [[name, *(show(run) for show in columns.values())] for name, run in runs.items()]
    return Figure(table(["Overloaded", *columns], rows))


def memory(simulator: Simulator) -> Figure:
    methods = {name: METHODS[name] for name in ["**Covey**", "llm-d with an exact index", "Least connections"]}
    runs_by_memory = {memory: replay(simulator, MEMORY, memory, methods) for memory in MEMORY.loads}

    def describe(run: Run) -> str:
        return f"{60 * run[THROUGHPUT]:.0f}, {duration(run[MEAN_TTFT])}"

    def gain(memory: str, method: str, base_memory: str) -> str:
        base = runs_by_memory[base_memory]["Least connections"]
        return f"{runs_by_memory[memory][method][THROUGHPUT] / base[THROUGHPUT]:.1f}×"

    rows = [
        ["From memory", *(gain(memory, "Least connections", "GPU memory only") for memory in MEMORY.loads)],
        ["From Covey's routing", *(gain(memory, "**Covey**", memory) for memory in MEMORY.loads)],
    ]
    text = (
        "The next table splits the gain in throughput. Its first row compares least connections with and without the "
        "memory, and its second row compares Covey with least connections on the same engines.\n"
    )
    return Figure(f"{load_table(runs_by_memory, describe)}\n{text}\n{table(['Gain', *MEMORY.loads], rows)}")


def mooncake(simulator):
    runs_by_load = {load: replay(simulator, MOONCAKE, load, METHODS_WITHOUT_SESSIONS) for load in MOONCAKE.loads}

    def describe(run):
        return f"{percent(run['goodput_ratio'])}, {duration(run[MEAN_TTFT])}"

    return Figure(load_table(runs_by_load, describe))


FIGURES = {
    "readme-recorded": readme_recorded,
    "recorded-claude-code": claude_code,
    "recorded-overload": claude_code_overload,
    "recorded-memory": memory,
    "recorded-mooncake": mooncake,
}
