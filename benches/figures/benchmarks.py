"""The figures of the README and of benchmarks.md.

Each figure starts all of its simulations before it reads a result, so that they run in parallel.
"""

from functools import partial

import charts
from pages import Chart, Figure, duration, percent, rate, seconds, table

HIT_RATE_SCENARIO = "benchmarks/published-agents.toml"
HIT_RATE = "followup_cache_hit_rate"
GATEWAYS = [1, 2, 4, 8]
# By default, the method `hash` weighs the hashed worker against the load. These weights make it all but ignore the
# load, which gave the highest hit rate of the settings that we tried.
STRICT_HASHING = ["tuning.uncached_weight=10000", "tuning.fallback_factor=10000"]

CHAT_SCENARIO = "benchmarks/published-chat.toml"
# Each experiment has a scenario, its settings, and the shared index tier's results from smg-project/smg#2438.
PUBLISHED_EXPERIMENTS = {
    "Agents, 8 gateways": (HIT_RATE_SCENARIO, ["gateways=8"], "95 % hits"),
    "Chat, 30 sessions/s": (CHAT_SCENARIO, ["workload.sessions=30/s"], "94 % hits, 98 % same worker"),
    "Chat, 61 sessions/s": (CHAT_SCENARIO, [], "87 to 88 % hits, variation 0.045"),
    "Chat, 90 sessions/s": (CHAT_SCENARIO, ["workload.sessions=90/s"], ""),
}
COLD_GATEWAY = 'fault=[{ restart = "gw-7", for = "30s" }]'
# These faults are added to the chat scenario, and their rows cover only the time of the fault.
PUBLISHED_FAULTS = {
    # Each gateway drains for up to 30 s, so the restart needs a longer run.
    "Chat, during a rolling restart": (['fault=[{ restart = "gw-0..7" }]', "duration=330s"], ""),
    "Chat, during a partition": (
        ['fault=[{ partition = "gw-0..3", for = "30s" }]'],
        "replicas differed on 24 to 33 of 120 workers",
    ),
}

LOSS_PERCENTAGES = [0, 1, 5, 10]
KV_USAGE_TARGETS = [0.5, 0.6, 0.8]

THROUGHPUT_SCENARIO = "benchmarks/throughput.toml"
THROUGHPUT = "throughput_per_s"
AGENTS = [20, 40, 80, 100, 120, 160, 200]
OVERLOAD_AGENTS = 160

# With long outputs, requests wait for longer than the default measurement window.
LONG_OUTPUTS = ["workload.output_tokens=2000", "warmup=20m", "duration=60m"]
OFFLOADING = "engine.host_tokens=1_000_000"
WORKLOADS = {
    "As in the chart": [],
    "Mean pause of 8 s": ["workload.pause.mean=8s"],
    "500 output tokens": ["workload.output_tokens=500"],
    "2,000 output tokens": LONG_OUTPUTS,
    "CPU offloading that loads 80,000 tokens/s": [OFFLOADING, "engine.host_tokens_per_s=80_000"],
    "CPU offloading that loads 300,000 tokens/s": [OFFLOADING, "engine.host_tokens_per_s=300_000"],
}


class Comparison:
    """Covey and a baseline in the same scenario."""

    def __init__(self, simulator, scenario, *settings, baseline="stick-table"):
        self.covey = simulator.run(scenario, "covey", *settings)
        self.baseline = simulator.run(scenario, baseline, *settings)

    @property
    def gain(self):
        return self.covey[THROUGHPUT] / self.baseline[THROUGHPUT]

    def cells(self, columns, workload=None):
        """Formats each column as "Covey / baseline", for one workload or else for all requests."""
        runs = [self.covey, self.baseline]
        if workload:
            runs = [run.workload(workload) for run in runs]
        return [" / ".join(COLUMNS[name](run) for run in runs) for name in columns]


COLUMNS = {
    "Requests/s": lambda run: rate(run[THROUGHPUT]),
    "Goodput": lambda run: percent(run["goodput_ratio"]),
    "Median TTFT": lambda run: seconds(run["ttft_median_s"]),
    "p99 TTFT": lambda run: seconds(run["ttft_p99_s"]),
    "Task time": lambda run: duration(run["task_time_median_s"]),
    "Failed requests": lambda run: percent(run["errors"] / run["requests"]),
}


def run_gateways(simulator, method, *settings, gateways=GATEWAYS[-1]):
    return simulator.run(HIT_RATE_SCENARIO, method, f"gateways={gateways}", *settings)


def hit_rate_chart(simulator):
    def sweep(*arguments):
        return [run_gateways(simulator, *arguments, gateways=count) for count in GATEWAYS]

    sweeps = [sweep("covey"), sweep("hash", *STRICT_HASHING), sweep("no-mesh")]
    mesh, hashing, no_mesh = ([run[HIT_RATE] for run in runs] for runs in sweeps)

    alt_text = (
        f"Simulated cache hit rate as gateways are added. With {GATEWAYS[-1]} gateways, it is {percent(mesh[-1])} with "
        f"the mesh, {percent(hashing[-1])} with prefix hashing, and {percent(no_mesh[-1])} without the mesh"
    )
    return Chart("hit-rate.svg", alt_text, partial(charts.hit_rate, GATEWAYS, mesh, hashing, no_mesh))


def readme_loss(simulator):
    runs = {loss: simulator.run("network/loss.toml", "covey", f"network.loss={loss}%") for loss in LOSS_PERCENTAGES}

    def delays_ms(percentile):
        return {loss: 1_000 * run.results["mean"]["mesh"][f"propagation_{percentile}_s"] for loss, run in runs.items()}

    median = delays_ms("p50")
    p99 = delays_ms("p99")
    draw = partial(charts.propagation, LOSS_PERCENTAGES, list(median.values()), list(p99.values()))
    chart = Chart("packet-loss.svg", "Simulated propagation delay as the packet loss increases", draw)

    text = (
        f"At 5 % loss, 99 % of the cache updates reach a peer within {p99[5]:.0f} ms instead of {p99[0]:.0f} ms.\n"
        f"The hit rate of follow-up turns is {percent(runs[5][HIT_RATE], 1)}, against {percent(runs[0][HIT_RATE], 1)} "
        f"without loss."
    )
    return Figure(text, chart)


def hit_rate(simulator):
    session_ids = "workload.session_ids=true"
    methods = [
        ("**Covey mesh**", "no", run_gateways(simulator, "covey")),
        ("No mesh", "no", run_gateways(simulator, "no-mesh")),
        ("Prefix hashing that ignores load, as in the chart", "no", run_gateways(simulator, "hash", *STRICT_HASHING)),
        ("Prefix hashing that also considers load", "no", run_gateways(simulator, "hash")),
        ("llm-d's algorithm with its peer syncer", "no", run_gateways(simulator, "llm-d-syncer")),
        ("Hashing the session ID", "yes", run_gateways(simulator, "sticky", session_ids)),
        ("Stick table", "yes", run_gateways(simulator, "stick-table", session_ids)),
    ]
    chart = hit_rate_chart(simulator)

    header = [f"With {GATEWAYS[-1]} gateways", "Session IDs", "Follow-up hit rate", "Mean TTFT"]
    rows = [
        [name, has_ids, percent(run[HIT_RATE], digits=1), seconds(run["ttft_mean_s"])] for name, has_ids, run in methods
    ]
    return Figure(table(header, rows), chart)


def published(simulator):
    def run(scenario, *settings):
        return [simulator.run(scenario, method, *settings) for method in ("covey", "covey-events")]

    def cells(periods):
        formats = {
            HIT_RATE: partial(percent, digits=1),
            "followup_same_worker_ratio": percent,
            "load_variation": "{:.2f}".format,
        }
        return [" / ".join(show(period[metric]) for period in periods) for metric, show in formats.items()]

    steady = {name: run(scenario, *settings) for name, (scenario, settings, _) in PUBLISHED_EXPERIMENTS.items()}
    cold = run(CHAT_SCENARIO, COLD_GATEWAY)
    faulty = {name: run(CHAT_SCENARIO, *settings) for name, (settings, _) in PUBLISHED_FAULTS.items()}
    faults = {name: [run.fault for run in runs] for name, runs in faulty.items()}

    rows = [[name, *cells(runs), PUBLISHED_EXPERIMENTS[name][-1]] for name, runs in steady.items()]
    rows.append(["Chat, cold gateway", *cells(cold), "the fleet's hit rate at once"])
    rows += [[name, *cells(periods), PUBLISHED_FAULTS[name][-1]] for name, periods in faults.items()]
    header = ["Experiment", "Follow-up hit rate", "Same worker", "Load variation", "Published for the index tier"]

    cold_hit_rate = cold[0].fault["restarted_cache_hit_rate"]
    fleet_hit_rate = cold[0]["cache_hit_rate"]
    converge_s = max(fault["converge_s"] for fault in faults["Chat, during a partition"])
    text = (
        f"In its first 5 s, the cold gateway has a hit rate of {percent(cold_hit_rate)} over all turns, against the "
        f"fleet's {percent(fleet_hit_rate)}. After the partition, all replicas agree within {converge_s:.1f} s.\n"
    )
    return Figure(f"{table(header, rows)}\n{text}")


def compare_agents(simulator, agents, *settings):
    return Comparison(simulator, THROUGHPUT_SCENARIO, f"workload.clients={agents}", *settings)


def compare_workloads(simulator):
    return {name: compare_agents(simulator, OVERLOAD_AGENTS, *settings) for name, settings in WORKLOADS.items()}


def throughput_chart(simulator):
    def sweep(method):
        return [simulator.run(THROUGHPUT_SCENARIO, method, f"workload.clients={count}") for count in AGENTS]

    sweeps = [sweep("covey"), sweep("stick-table"), sweep("llm-d")]
    covey, stick_table, llm_d = ([run[THROUGHPUT] for run in runs] for runs in sweeps)

    alt_text = (
        f"Simulated throughput as load increases. With {AGENTS[-1]} agents, Covey serves {rate(covey[-1])} requests "
        f"per second, a stick table {rate(stick_table[-1])}, and llm-d's routing algorithm {rate(llm_d[-1])}"
    )
    return Chart("throughput.svg", alt_text, partial(charts.throughput, AGENTS, covey, stick_table, llm_d))


def readme_overload(simulator):
    comparison = compare_agents(simulator, OVERLOAD_AGENTS)

    columns = {
        "Requests per second": lambda run: f"{run[THROUGHPUT]:#.3g}",
        "Median time to first token": lambda run: duration(run["ttft_median_s"]),
        "p99": lambda run: duration(run["ttft_p99_s"]),
        "Median time to finish a task": COLUMNS["Task time"],
    }
    runs = {"Covey with admission control": comparison.covey, "Stick table": comparison.baseline}
    rows = [[name, *(show(run) for show in columns.values())] for name, run in runs.items()]
    return Figure(table(["", *columns], rows))


def overload(simulator):
    chart = throughput_chart(simulator)

    columns = ["Requests/s", "Goodput", "Median TTFT", "p99 TTFT", "Task time"]
    rows = [[agents, *compare_agents(simulator, agents).cells(columns)] for agents in (80, 100, 120, OVERLOAD_AGENTS)]
    return Figure(table(["Agents", *columns], rows), chart)


def overload_workloads(simulator):
    columns = ["Requests/s", "Goodput", "p99 TTFT", "Task time"]
    rows = [
        [name, f"{comparison.gain:.1f}×", *comparison.cells(columns)]
        for name, comparison in compare_workloads(simulator).items()
    ]
    return Figure(table(["Workload", "Throughput gain", *columns], rows))


def workers_needed(simulator):
    # A few fixed fleet sizes take much less time than a search with `covey-sim plan`.
    sizes = [12, 18, 24]
    methods = {"Covey": "covey", "Stick table": "stick-table", "llm-d's algorithm": "llm-d"}
    sweeps = {
        name: [simulator.run("benchmarks/workers-saved.toml", method, f"workers={size}") for size in sizes]
        for name, method in methods.items()
    }

    rows = [[name, *map(COLUMNS["Goodput"], runs)] for name, runs in sweeps.items()]
    return Figure(table(["Goodput", *(f"{size} workers" for size in sizes)], rows))


def autoscaling(simulator):
    def run(*settings):
        return [
            simulator.run("questions/autoscaling.toml", "covey", f"admission_control={is_on}", *settings)
            for is_on in ("false", "true")
        ]

    policies = {"Covey's estimate": run()}
    for target in KV_USAGE_TARGETS:
        settings = ["autoscaler.metric=kv-cache-usage", f"autoscaler.threshold={target}"]
        policies[f"KV cache usage, target {percent(target)}"] = run(*settings)
    policies["The engines' queue length"] = run("autoscaler.metric=engine-waiting")

    columns = {
        "GPU-hours": lambda run: f"{run.results['mean']['autoscaling']['gpu_hours']:.1f}",
        "Peak workers": lambda run: f"{run.results['mean']['autoscaling']['peak_workers']:.0f}",
        "Goodput": lambda run: percent(run["goodput_ratio"], digits=1),
    }
    rows = [[name, *(" / ".join(map(show, runs)) for show in columns.values())] for name, runs in policies.items()]
    return Figure(table(["Scaling on", *columns], rows))


SEPARATE_ZONES = [f"zone.{zone}.lists={zone}" for zone in ["us", "eu", "asia"]]


def zones(simulator):
    setups = {
        "Separate zones": SEPARATE_ZONES,
        "Zones with spillover": [],
        "One pool that ignores zones": ["ignore_zones=true"],
    }
    fleets = [("offset", 27), ("offset", 33), ("offset", 36), ("equal", 33), ("equal", 36)]
    return zones_figure(simulator, setups, fleets)


def zones_without_admission(simulator):
    setups = {
        "Separate zones": ["admission_control=false", *SEPARATE_ZONES],
        "Zones with spillover": ["admission_control=false"],
    }
    return zones_figure(simulator, setups, [("offset", size) for size in [27, 30, 33, 36, 39]])


def zones_figure(simulator, setups, fleets):
    """Tabulates the worst zone's goodput, with a row for each setup and a column for each fleet."""
    sweeps = {
        name: [
            simulator.run(f"zones/{peaks}-peaks.toml", "covey", f"workers={size}", *settings) for peaks, size in fleets
        ]
        for name, settings in setups.items()
    }

    def cell(run):
        goodput = min(workload["goodput_ratio"] for workload in run.results["mean"]["workloads"])
        return f"{percent(goodput)} ({percent(run['spillover_ratio'])})"

    header = ["Goodput (spillover)", *(f"{peaks.capitalize()} peaks, {size} workers" for peaks, size in fleets)]
    return Figure(table(header, [[name, *map(cell, runs)] for name, runs in sweeps.items()]))


def fairness(simulator):
    session_ids = ["workload.flood.session_ids=true", "workload.light.session_ids=true"]
    floods = {
        "Compute, with single requests": Comparison(simulator, "benchmarks/keys/flood.toml", *session_ids),
        "The KV caches, with agents": Comparison(simulator, "benchmarks/keys/flood-of-agents.toml", *session_ids),
    }

    rows = []
    for name, comparison in floods.items():
        light_tenant = comparison.cells(["Goodput", "p99 TTFT"], workload="light")
        rows.append([name, *light_tenant, *comparison.cells(["Requests/s"])])

    header = ["The flood saturates", "Light tenant's goodput", "Light tenant's p99 TTFT", "Total requests/s"]
    return Figure(table(header, rows))


def losses(simulator):
    def compare(scenario, *settings, baseline="stick-table"):
        return Comparison(simulator, scenario, "seeds=3", "workload.session_ids=true", *settings, baseline=baseline)

    impatient = "admission/impatient-clients.toml"
    cases = {
        "All batch slots full, admission control off": compare(CHAT_SCENARIO, "workload.sessions=90/s"),
        "Rollouts, against admission control off": compare("admission/rollout-groups.toml", baseline="no-admission"),
        "External KV store": compare("admission/external-kv-store.toml"),
        "Impatient clients, default `queue_timeout`": compare(impatient, "limits.queue_timeout=9m"),
        "Impatient clients, `queue_timeout` of 5 s": compare(impatient, "limits.queue_timeout=5s"),
    }

    columns = ["Requests/s", "Goodput", "p99 TTFT", "Task time", "Failed requests"]
    rows = [[name, len(case.covey.results["runs"]), *case.cells(columns)] for name, case in cases.items()]
    return Figure(table(["Case", "Seeds", *columns], rows))


FIGURES = {
    "readme-loss": readme_loss,
    "readme-overload": readme_overload,
    "hit-rate": hit_rate,
    "published": published,
    "overload": overload,
    "overload-workloads": overload_workloads,
    "workers-needed": workers_needed,
    "autoscaling": autoscaling,
    "zones": zones,
    "zones-without-admission": zones_without_admission,
    "fairness": fairness,
    "losses": losses,
}
