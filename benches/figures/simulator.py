"""Runs simulations in parallel. A simulation that several figures need runs only once."""

import json
import shlex
import subprocess
import sys
import threading
from concurrent.futures import Future, ThreadPoolExecutor
from dataclasses import dataclass
from pathlib import Path

SCENARIOS = Path(__file__).resolve().parents[2] / "sim/scenarios"


class SimulationError(Exception):
    """A simulation could not run, or its results must not be published."""


class MissingTrace(Exception):
    """A figure needs a trace that the user has not downloaded."""


@dataclass
class Run:
    """A simulation of one routing method. Reading a result waits until the simulation has finished."""

    future: Future

    @property
    def results(self):
        return self.future.result()["methods"][0]

    def __getitem__(self, metric):
        """Returns a metric of the whole run, as the mean over the seeds."""
        return self.results["mean"]["whole"][metric]

    def by_seed(self, metric):
        """Returns a metric of the whole run for each seed."""
        return [run["whole"][metric] for run in self.results["runs"]]

    @property
    def fault(self):
        """The metrics for the time of the scenario's only fault."""
        (fault,) = self.results["mean"]["faults"]
        return fault

    def workload(self, name):
        return next(workload for workload in self.results["mean"]["workloads"] if workload["name"] == name)


class Simulator:
    def __init__(self, program, jobs, traces):
        self.program = program
        self.traces = traces
        self.executor = ThreadPoolExecutor(jobs)
        self.lock = threading.Lock()
        self.futures = {}
        self.finished = 0

    def find_trace(self, names):
        """Returns the first of these paths that exists in the folder of traces."""
        for name in names:
            if (self.traces / name).exists():
                return self.traces / name
        raise MissingTrace(f"{self.traces / names[0]} does not exist")

    def run(self, scenario, method, *settings, trace=None):
        """Starts `covey-sim run`. Each setting has the form KEY=VALUE."""
        options = [f"--set={setting}" for setting in (f"compare={method}", *settings)]
        if trace:
            options.append(f"--trace={trace}")

        command = (self.program, "run", str(SCENARIOS / scenario), *options, "--json")
        return Run(self._start(command, " ".join([scenario, method, *settings])))

    def accuracy(self):
        """Waits for the comparison with published GPU measurements, and returns its results."""
        command = (sys.executable, "-B", str(SCENARIOS / "accuracy/check.py"), "--simulator", self.program, "--json")
        return self._start(command, "published GPU measurements").result()

    def close(self):
        """Cancels the simulations that have not started, and waits for the others."""
        self.executor.shutdown(cancel_futures=True)

    def _start(self, command, label):
        with self.lock:
            if command not in self.futures:
                self.futures[command] = self.executor.submit(self._execute, command, label)
            return self.futures[command]

    def _execute(self, command, label):
        process = subprocess.run(command, capture_output=True, text=True, check=False)
        # Status 1 with results can mean a missed [expect] table, which does not apply to other methods and settings.
        if process.returncode not in (0, 1) or not process.stdout:
            raise SimulationError(f"`{shlex.join(command)}` exited with status {process.returncode}\n{process.stderr}")

        results = json.loads(process.stdout)
        if results.get("violations"):
            raise SimulationError(f"`{shlex.join(command)}` violated invariants: {results['violations']}")

        with self.lock:
            self.finished += 1
            print(f"[{self.finished}/{len(self.futures)}] {label}", file=sys.stderr)
        return results
