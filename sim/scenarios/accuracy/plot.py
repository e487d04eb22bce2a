"""Plots predicted against measured throughput for the documentation. See check.py."""

from matplotlib import pyplot, ticker

# Each model has both a colour and a marker, so that the plot also works without colour vision.
STYLES = [("#0072b2", "o"), ("#e69f00", "s"), ("#009e73", "^"), ("#d55e00", "D"), ("#cc79a7", "v")]
AXIS_RANGE = (100, 30_000)
BAND = 0.2


def draw(panels, path):
    """Writes an SVG file with one scatter plot for each title and list of comparisons in `panels`."""
    # A fixed salt and no date make the SVG reproducible.
    pyplot.rcParams.update({"svg.fonttype": "none", "svg.hashsalt": "covey", "font.size": 10})
    figure, all_axes = pyplot.subplots(ncols=len(panels), figsize=(9, 4.4), sharey=True, layout="constrained")

    for axes, (title, comparisons) in zip(all_axes, panels.items()):
        draw_panel(axes, comparisons)
        axes.set_title(f"{title}, {len(comparisons)} points", loc="left", fontsize=11)

    all_axes[0].set_ylabel("predicted output tokens per second")
    figure.savefig(path, metadata={"Date": None, "Creator": None})


def draw_panel(axes, comparisons):
    lower = [(1 - BAND) * value for value in AXIS_RANGE]
    upper = [(1 + BAND) * value for value in AXIS_RANGE]
    axes.fill_between(AXIS_RANGE, lower, upper, color="#e8e8e8", label=f"within {BAND:.0%}")
    axes.plot(AXIS_RANGE, AXIS_RANGE, color="#777777", linewidth=0.8)

    points_by_model = {}
    for comparison in comparisons:
        measured = comparison.measured
        tokens = measured.load.mean(measured.load.output_tokens)
        point = (measured.throughput * tokens, comparison.throughput * tokens)
        points_by_model.setdefault(measured.deployment.model, []).append(point)

    for (model, points), (color, marker) in zip(sorted(points_by_model.items()), STYLES):
        axes.plot(*zip(*points), marker, color=color, markersize=3.5, markeredgewidth=0, alpha=0.8, label=model)

    axes.set(xscale="log", yscale="log", xlabel="measured output tokens per second")
    for axis in (axes.xaxis, axes.yaxis):
        axis.set_major_formatter(ticker.StrMethodFormatter("{x:,.0f}"))
    axes.spines[["top", "right"]].set_visible(False)
    axes.legend(frameon=False, loc="upper left", markerscale=1.6)
