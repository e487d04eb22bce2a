"""Draws the README's chart from a JSON sweep over throughput.toml, and prints the values. See `make chart`."""

import json
import sys

from matplotlib import pyplot

# Different dash patterns keep the lines distinguishable wherever methods tie.
LINES = {
    "covey": {"label": "Covey", "color": "#0072b2", "linewidth": 3, "marker": "o", "markersize": 5},
    "stick-table": {"label": "stick table", "color": "#e69f00", "linestyle": "--", "linewidth": 2},
    "llm-d": {"label": "llm-d's routing rule", "color": "#009e73", "linestyle": ":", "linewidth": 2},
    "no-mesh": {"label": "Covey without the mesh", "color": "#777777", "linewidth": 1},
}

points = json.load(sys.stdin)["sweep"]
clients = [point["set"]["workload.clients"] for point in points]
results = [{method["method"]: method["mean"]["whole"] for method in point["methods"]} for point in points]

print("agents  method       req/s  goodput  TTFT p50, s  TTFT p99, s")
for count, methods in zip(clients, results):
    for name, metrics in methods.items():
        print(
            f"{count:6}  {name:11} {metrics['throughput_per_s']:6.1f} {metrics['goodput_ratio']:8.1%}"
            f" {metrics['ttft_median_s']:12.2f} {metrics['ttft_p99_s']:12.1f}"
        )

# A fixed salt and no date make the SVG reproducible.
pyplot.rcParams.update({"svg.fonttype": "none", "svg.hashsalt": "covey", "font.size": 10})
figure, axes = pyplot.subplots(figsize=(8, 3.3), layout="constrained")
figure.get_layout_engine().set(h_pad=0.12, w_pad=0.12)
for name, style in LINES.items():
    axes.plot(clients, [methods[name]["throughput_per_s"] for methods in results], **style)

axes.set_title(f"Coding agents, Qwen3-32B on {points[0]['workers']} workers with 2 H100 each (simulated best case)", loc="left")
axes.set(xlabel="agents at a time", ylabel="requests per second", xlim=0, ylim=(0, None))
axes.locator_params(axis="y", nbins=5, integer=True)
axes.spines[["top", "right"]].set_visible(False)
axes.grid(axis="y", color="#eeeeee")
axes.legend(frameon=False, loc=(0.66, 0.38))
figure.savefig(sys.argv[1], metadata={"Date": None, "Creator": None})
