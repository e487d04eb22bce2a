"""Draws the charts as SVG text. The same data always produces the same bytes."""

import io
from dataclasses import dataclass

import matplotlib
from matplotlib.figure import Figure

from pages import duration, percent, rate

# The palette of the documentation's diagrams, and the replacement for each colour in a dark theme.
PAGE = "#ffffff"
GRID = "#e4e8ed"
INK = "#1f2328"
GREY = "#59636e"
BLUE = "#0b66d0"
ORANGE = "#bc4c00"
GREEN = "#1a7f55"
PURPLE = "#8250df"
DARK = {
    PAGE: "#161b22",
    GRID: "#303842",
    INK: "#e6edf3",
    GREY: "#a3adb9",
    BLUE: "#62aaff",
    ORANGE: "#f79a4d",
    GREEN: "#4cc790",
    PURPLE: "#c297ff",
}

# Ignore the user's matplotlibrc. The layout then depends only on the font that comes with matplotlib.
matplotlib.rcdefaults()
matplotlib.rcParams.update(
    {
        "svg.hashsalt": "covey",
        "svg.fonttype": "none",
        "font.family": "DejaVu Sans",
        "font.size": 10,
        "text.color": INK,
        "axes.edgecolor": GREY,
        "axes.labelcolor": GREY,
        "axes.spines.top": False,
        "axes.spines.right": False,
        "xtick.color": GREY,
        "ytick.color": GREY,
    }
)


@dataclass
class Line:
    name: str
    description: str
    values: list[float]
    color: str
    # Dash patterns keep lines apart where they overlap, and for readers without colour vision.
    dashes: str = "solid"


def to_svg(figure):
    output = io.StringIO()
    figure.savefig(output, format="svg", metadata={"Date": None, "Creator": None})

    rules = ['text { font-family: system-ui, "Segoe UI", Helvetica, Arial, sans-serif !important }']
    rules.append("@media (prefers-color-scheme: dark) {")
    for light, dark in DARK.items():
        rules += [f'[style*="{paint}: {light}"] {{ {paint}: {dark} !important }}' for paint in ("fill", "stroke")]
    rules.append("}")

    svg = output.getvalue().replace("</style>", "\n".join(["", *rules, "</style>"]), 1)
    return "".join(line.rstrip() + "\n" for line in svg.splitlines())


def line_axes(title, subtitle):
    """Returns the axes of an empty line chart, with room for labels on the right."""
    figure = Figure(figsize=(8.4, 3.9))
    figure.text(0.025, 0.915, title, fontsize=13, fontweight="bold")
    figure.text(0.025, 0.85, subtitle, color=GREY)

    axes = figure.add_axes((0.105, 0.14, 0.6, 0.65))
    axes.spines["left"].set_visible(False)
    axes.tick_params(length=0, pad=6)
    axes.grid(axis="y", color=GRID)
    return axes


def draw_lines(axes, positions, lines, format_value):
    """Draws the lines, with the first one on top, and labels each at its right end. Set the y limits first."""
    for line in reversed(lines):
        width = 3 if line is lines[0] else 1.8
        axes.plot(positions, line.values, color=line.color, linestyle=line.dashes, linewidth=width)
        axes.plot(positions, line.values, "o", color=line.color, markersize=width + 2.5)

    # Heights are fractions of the axes' height. A label moves down if it would overlap the one above.
    bottom, top = axes.get_ylim()
    height_max = 1
    for line in sorted(lines, key=lambda line: line.values[-1], reverse=True):
        height = min((line.values[-1] - bottom) / (top - bottom), height_max)
        height_max = height - 0.17

        label = f"{line.name}: {format_value(line.values[-1])}"
        axes.text(1.01, height, label, color=line.color, fontsize=11, fontweight="bold", transform=axes.transAxes)
        axes.text(1.01, height - 0.068, line.description, color=GREY, fontsize=9, transform=axes.transAxes)


def methods(labels, ttfts_s, hit_rates):
    """Draws two bar charts side by side, with a row for each routing method. The first method is highlighted."""
    figure = Figure(figsize=(8.4, 3.6))
    figure.text(0.025, 0.905, "Recorded Claude Code sessions through four gateways", fontsize=13, fontweight="bold")
    subtitle = "Simulated engines: 24 sessions at a time on eight H100 workers. Default settings, mean of five seeds."
    figure.text(0.025, 0.835, subtitle, color=GREY)

    ttft_axes = figure.add_axes((0.3, 0.04, 0.33, 0.66))
    draw_bars(ttft_axes, "Mean time to first token", ttfts_s, duration)
    hit_rate_axes = figure.add_axes((0.66, 0.04, 0.33, 0.66))
    draw_bars(hit_rate_axes, "Cache hit rate", hit_rates, lambda ratio: percent(ratio, 1))

    ttft_axes.set_yticks(range(len(labels)), labels, color=INK)
    ttft_axes.get_yticklabels()[0].set(color=BLUE, fontweight="bold")
    return to_svg(figure)


def draw_bars(axes, title, values, format_value):
    """Draws horizontal bars from top to bottom, and writes each value at the end of its bar."""
    colors = [BLUE] + [GREY] * (len(values) - 1)
    bars = axes.barh(range(len(values)), values, height=0.56, color=colors)
    value_labels = axes.bar_label(bars, [format_value(value) for value in values], padding=5)
    value_labels[0].set(color=BLUE, fontweight="bold")

    axes.set_title(title, loc="left", fontsize=10, fontweight="bold")
    axes.set(xlim=(0, 1.32 * max(values)), xticks=[], yticks=[])
    axes.invert_yaxis()
    axes.spines["bottom"].set_visible(False)
    axes.tick_params(length=0, pad=8)


def hit_rate(gateways, mesh, hashing, no_mesh):
    axes = line_axes(
        "With the mesh, adding gateways costs no cache hits",
        "Simulated, no session IDs. Agents on 24 workers; each request goes to a random gateway.",
    )
    positions = range(len(gateways))
    axes.set_xticks(positions, gateways)
    axes.set(xlabel="Number of gateways", ylabel="Cache hit rate of follow-up turns")
    axes.set_ylim(min(0.5, *mesh, *hashing, *no_mesh), 1)
    axes.yaxis.set_major_formatter(lambda value, _: percent(value))

    lines = [
        Line("Covey mesh", "gateways share what is cached", mesh, BLUE),
        Line("Prefix hashing", "tuned for hits; ignores load", hashing, GREEN, "dotted"),
        Line("No mesh", "each knows only its own requests", no_mesh, ORANGE, "dashed"),
    ]
    draw_lines(axes, positions, lines, percent)
    return to_svg(axes.figure)


def throughput(agents, covey, stick_table, llm_d):
    axes = line_axes(
        "Admission control sustains throughput when the caches are full",
        "Simulated best case, with session IDs. Four gateways and four Qwen3-32B workers.",
    )
    axes.set(xlabel="Concurrent coding agents", ylabel="Requests per second")
    axes.set(xlim=(0, 1.04 * agents[-1]), ylim=(0, 1.1 * max(*covey, *stick_table, *llm_d)))
    axes.locator_params(nbins=6, steps=[4, 10])

    lines = [
        Line("Covey", "queues new conversations", covey, BLUE),
        Line("Stick table", "sticky sessions, as in HAProxy", stick_table, ORANGE, "dashed"),
        Line("llm-d's algorithm", "cache-aware routing only", llm_d, GREEN, "dotted"),
    ]
    draw_lines(axes, agents, lines, rate)
    return to_svg(axes.figure)


def propagation(losses, median_ms, p99_ms):
    axes = line_axes(
        "What packet loss does to cache updates",
        "Simulated. Four gateways that are 40 ms apart, and agents on eight workers.",
    )
    axes.set_xticks(losses, [f"{loss} %" for loss in losses])
    axes.set(xlabel="Packet loss", ylabel="Propagation delay (ms)", ylim=(0, 1.15 * max(p99_ms)))

    lines = [
        Line("Median", "the typical update", median_ms, BLUE),
        Line("p99", "waits for retransmissions", p99_ms, ORANGE, "dashed"),
    ]
    draw_lines(axes, losses, lines, lambda value: f"{value:.0f} ms")
    return to_svg(axes.figure)


def accuracy(panels):
    """Draws one scatter plot for each title in `panels`, from each model's measured and predicted throughputs."""
    figure = Figure(figsize=(9, 4.4))
    margins = {"left": 0.1, "right": 0.98, "bottom": 0.13, "top": 0.9, "wspace": 0.06}
    all_axes = figure.subplots(ncols=len(panels), sharey=True, gridspec_kw=margins)

    for axes, (title, points_by_model) in zip(all_axes, panels.items()):
        draw_scatter(axes, points_by_model)
        count = sum(len(points) for points in points_by_model.values())
        axes.set_title(f"{title}, {count} points", loc="left", fontsize=11)

    all_axes[0].set_ylabel("Predicted output tokens per second")
    return to_svg(figure)


def draw_scatter(axes, points_by_model):
    diagonal = (100, 30_000)
    lower = [0.8 * value for value in diagonal]
    upper = [1.2 * value for value in diagonal]
    axes.fill_between(diagonal, lower, upper, color=GRID, label="within 20 %")
    axes.plot(diagonal, diagonal, color=GREY, linewidth=0.8)

    axes.set_prop_cycle(color=[BLUE, ORANGE, GREEN, PURPLE, GREY], marker=["o", "s", "^", "D", "v"])
    for model, points in sorted(points_by_model.items()):
        axes.plot(*zip(*points), linestyle="none", markersize=3.5, markeredgewidth=0, alpha=0.8, label=model)

    axes.set(xscale="log", yscale="log", xlabel="Measured output tokens per second")
    for axis in (axes.xaxis, axes.yaxis):
        axis.set_major_formatter("{x:,.0f}")
    axes.legend(frameon=False, loc="upper left", markerscale=1.6)
