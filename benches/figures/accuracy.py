"""The figures of accuracy.md. They present the results of sim/scenarios/accuracy/check.py."""

from functools import partial

import charts
from pages import Chart, Figure, percent, table

ERROR_COLUMNS = ["Points", "Throughput error, median / p90", "TPOT error, median / p90"]
EXPERIMENTS = {
    "shared-prefixes": "Qwen3-32B on 8 workers, shared prefixes",
    "random-prompts": "gpt-oss-120b on 16 workers, random prompts",
}
PLANS = {
    "plan-gpt-oss.toml": "gpt-oss-120b on H200, TPOT ≤ 20 ms",
    "plan-qwen3-32b.toml": "Qwen3-32B on two H100, TPOT ≤ 26 ms",
}


def signed_percent(ratio):
    sign = "−" if ratio < 0 else "+"
    return sign + percent(abs(ratio))


def error_cells(errors):
    return [errors["points"], *(" / ".join(map(percent, errors[metric])) for metric in ("throughput", "tpot"))]


def summary(simulator):
    results = simulator.accuracy()
    median, p90 = results["held_out"]["all"]["throughput"]
    text = (
        f"**For a model that the simulator was not fitted to, the median throughput error is {percent(median)}. "
        f"One case in ten is off by more than {percent(p90)}.**"
    )

    panels = {
        "Presets (fitted)": results["preset_points"],
        "Roofline model (held-out models)": results["held_out_points"],
    }
    alt_text = f"Predicted against measured throughput. The median error on held-out models is {percent(median)}"
    return Figure(text, Chart("accuracy.svg", alt_text, partial(charts.accuracy, panels)))


def roofline(simulator):
    results = simulator.accuracy()
    held_out = results["held_out"]
    training = results["training"]

    rows = [[model, *error_cells(errors)] for model, errors in held_out["models"].items()]
    rows.append([f"**{cell}**" for cell in ["All held-out models", *error_cells(held_out["all"])]])
    rows.append([f"Training models: {', '.join(training['models'])}", *error_cells(training["all"])])

    errors = " and ".join(f"{signed_percent(error)} for {model}" for model, error in results["prefill"].items())
    prefill = f"The fit also uses prefill rates that llm-d published. Its errors on those are {errors}."
    return Figure(table(["Model", *ERROR_COLUMNS], rows) + "\n" + prefill)


def presets(simulator):
    results = simulator.accuracy()["presets"]
    rows = [[f"`{name}`", errors["engine"], *error_cells(errors)] for name, errors in results.items()]
    return Figure(table(["Preset", "Engine", *ERROR_COLUMNS], rows))


def fleets(simulator):
    rows = []
    for result in simulator.accuracy()["fleets"]:
        factor = f"{result['median_ttft_factor']:.2f}"
        rows.append([EXPERIMENTS[result["experiment"]], result["method"], factor, signed_percent(result["tpot_error"])])
    return Figure(table(["Experiment", "Routing", "TTFT factor", "TPOT error"], rows))


def plans(simulator):
    rows = []
    for scenario, plan in simulator.accuracy()["plans"].items():
        link = f"[{PLANS[scenario]}](../../sim/scenarios/accuracy/{scenario})"
        rows.append([link, "{workers} workers ({fewest} to {most})".format(**plan), f"about {plan['real']}"])
    return Figure(table(["Scenario", "`plan`", "Implied by vLLM's measurements"], rows))


FIGURES = {
    "accuracy-summary": summary,
    "accuracy-roofline": roofline,
    "accuracy-presets": presets,
    "accuracy-fleets": fleets,
    "accuracy-plans": plans,
}
