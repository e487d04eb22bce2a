"""Checks that client libraries assemble the same messages through Covey as they do without it.

Each case first runs directly against a scripted worker, and its result must match the script. The case then runs
through a real gateway under each timing condition, and its result must equal the direct one.
"""

import argparse
import asyncio
import contextlib
import itertools
import json
import resource
import sys
import time
from collections import defaultdict
from functools import partial
from pathlib import Path

from answers import ANSWERS, expected_summary
from conditions import CONDITIONS, Immediate
from formats import ENGINES
from libraries import HERE, LIBRARIES, LIMITATIONS, Case, Driver
from rig.expectations import CheckFailure
from rig.processes import cancel_on_signals
from servers import Gateway, serve

DIRECT = "direct"


def differences(expected, actual, path=""):
    """Describes each field in which two JSON values differ."""
    if isinstance(expected, dict) and isinstance(actual, dict):
        for key in expected | actual:
            field = f"{path}.{key}" if path else key
            yield from differences(expected.get(key, "<absent>"), actual.get(key, "<absent>"), field)
    elif expected != actual:
        yield f"{path}: expected {expected!r:.120}, got {actual!r:.120}"


def compare_with_script(case, result):
    """Returns the problems of a direct result. It must deviate from the script in exactly the known ways."""
    limited_fields = {limitation.field for limitation in LIMITATIONS if limitation.applies_to(case)}
    if "error" in result:
        return [] if "error" in limited_fields else [f"the library failed: {result['error']:.300}"]
    if "error" in limited_fields:
        return ["the library now supports this case; update LIMITATIONS"]

    problems = []
    for field, expected in expected_summary(case.api, ANSWERS[case.content]).items():
        actual = result["summary"].get(field)
        if field not in limited_fields:
            problems += differences(expected, actual, field)
        elif actual == expected:
            problems.append(f"the library now reports {field} correctly; update LIMITATIONS")
    return problems


def compare_with_direct(direct, result):
    if "error" in result:
        return [f"the library failed: {result['error']:.300}"]

    # Differences in the summary are easier to read, so they take precedence.
    problems = list(differences(direct["summary"], result["summary"]))
    return problems or list(differences(direct["message"], result["message"], "message"))


class Check:
    def __init__(self, binary, logs, cases, conditions):
        self.binary = binary
        self.logs = logs
        self.cases = cases
        self.conditions = conditions
        self.concurrency_limit = None
        self.direct_results = {}
        # The problems of each case that has run, by column of the matrix. An empty list means that the case passed.
        self.outcomes = defaultdict(dict)

    async def run(self):
        cancel_on_signals()
        self.logs.mkdir(parents=True, exist_ok=True)

        async with contextlib.AsyncExitStack() as stack:
            drivers = {}
            for library in {case.library for case in self.cases}:
                driver = Driver(library, self.logs / f"{library}.log")
                drivers[library] = await stack.enter_async_context(driver.running())

            runs = [self.run_direct(drivers[case.library], case) for case in self.cases]
            await self.run_column(DIRECT, "The libraries read from the workers, without Covey.", runs)

            for condition_type in self.conditions:
                self.concurrency_limit = asyncio.Semaphore(condition_type.concurrent_cases_max)
                runs = [self.run_with_gateway(driver, condition_type) for driver in drivers.values()]
                await self.run_column(condition_type.name, condition_type.__doc__, runs)

    async def run_column(self, column, description, runs):
        print(f"{column}: {description}", flush=True)
        started = time.monotonic()
        await asyncio.gather(*runs)

        outcomes = list(self.outcomes[column].values())
        print(f"  {outcomes.count([])} of {len(outcomes)} passed in {time.monotonic() - started:.0f} s", flush=True)

    async def run_direct(self, driver, case):
        async with serve(partial(Immediate(case).handle, 0)) as url:
            result = await driver.call(case, url)

        problems = compare_with_script(case, result)
        if problems:
            self.outcomes[DIRECT][case] = problems
        elif "error" not in result:
            self.outcomes[DIRECT][case] = []
            self.direct_results[case] = result

    async def run_with_gateway(self, driver, condition_type):
        """Runs all cases of one library concurrently, through a new gateway."""
        conditions = [condition_type(case) for case in self.direct_results if case.library == driver.library]
        if not conditions:
            return

        config = condition_type.gateway_settings
        async with contextlib.AsyncExitStack() as stack:
            for condition, worker_index in itertools.product(conditions, range(condition_type.worker_count)):
                url = await stack.enter_async_context(serve(partial(condition.handle, worker_index)))
                config += f'[[workers]]\nurl = "{url}"\nmodels = ["{condition.case.model}"]\n'
                config += condition.worker_settings

            directory = self.logs / driver.library / condition_type.name
            async with Gateway(self.binary, directory, config).running() as gateway:
                runs = [self.run_case(driver, gateway, condition, directory) for condition in conditions]
                await asyncio.gather(*runs)

    async def run_case(self, driver, gateway, condition, directory):
        case = condition.case
        direct = self.direct_results[case]
        condition.tap.gateway = gateway

        result = None
        try:
            async with self.concurrency_limit, serve(condition.tap.handle) as url:
                result = await condition.run(partial(driver.call, case, url))

            # If the worker has aborted its script, the library's result is only a consequence of that.
            problems = condition.problems or compare_with_direct(direct, result)
            if not problems:
                await condition.verify()
        except CheckFailure as failure:
            problems = [str(failure)]

        self.outcomes[condition.name][case] = problems
        (directory / f"{case.model}.sse").write_bytes(condition.tap.body)
        (directory / f"{case.model}.json").write_text(json.dumps({"direct": direct, "covey": result}, indent=2))

    def print_limitations(self):
        limitations = [limitation for limitation in LIMITATIONS if any(map(limitation.applies_to, self.cases))]
        unsupported = [limitation for limitation in limitations if limitation.field == "error"]
        partly_supported = [limitation for limitation in limitations if limitation.field != "error"]

        if unsupported:
            print("\nUnsupported even without Covey, and therefore skipped:")
        for limitation in unsupported:
            print(f"  {limitation.pattern}: {limitation.reason}")

        if partly_supported:
            print("\nFields that differ from the script even without Covey. They must still equal the direct result:")
        for limitation in partly_supported:
            print(f"  {limitation.pattern} ({limitation.field}): {limitation.reason}")

    def print_failures(self):
        """Prints one example for each client and kind of failure."""
        groups = defaultdict(list)
        for column, outcomes in self.outcomes.items():
            for case in self.cases:
                if problems := outcomes.get(case):
                    kinds = tuple(problem.split(":")[0] for problem in problems)
                    groups[case.client, kinds].append((case, column, problems))

        for (case, column, problems), *similar in groups.values():
            others = f", and {len(similar)} similar failures with this client" if similar else ""
            print(f"\nFAILED: {case} ({column}){others}")
            for problem in problems:
                print(f"  {problem}")

    def print_matrix(self):
        print(f"\n{'cases passed':26}" + "".join(f"{column:>11}" for column in self.outcomes))

        for client in dict.fromkeys(case.client for case in self.cases):
            row = f"{client:26}"
            for outcomes in self.outcomes.values():
                passed = [not problems for case, problems in outcomes.items() if case.client == client]
                marker = "" if all(passed) else "FAIL "
                row += f"{marker}{sum(passed)}/{len(passed)}".rjust(11)
            print(row)


def parse_arguments():
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("binary", type=Path, help="the path of the covey binary")
    parser.add_argument("--logs", type=Path, default=HERE.parents[2] / "target/clients", help="the output directory")

    filters = {
        "library": list(LIBRARIES),
        "mode": sorted(set(itertools.chain(*LIBRARIES.values()))),
        "engine": ENGINES,
        "content": list(ANSWERS),
        "condition": [condition.name for condition in CONDITIONS],
    }
    for name, choices in filters.items():
        description = "run only some of: " + ", ".join(choices)
        parser.add_argument(f"--{name}", nargs="+", choices=choices, default=choices, metavar="NAME", help=description)

    return parser.parse_args()


def main():
    arguments = parse_arguments()
    combinations = itertools.product(arguments.library, arguments.mode, arguments.engine, arguments.content)
    cases = [case for case in itertools.starmap(Case, combinations) if case.mode in LIBRARIES[case.library]]
    conditions = [condition for condition in CONDITIONS if condition.name in arguments.condition]

    # Each concurrent case needs up to two dozen sockets.
    _, hard_limit = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (min(10240, hard_limit), hard_limit))

    check = Check(arguments.binary.resolve(), arguments.logs.resolve(), cases, conditions)
    try:
        asyncio.run(check.run())
    except (CheckFailure, FileNotFoundError) as failure:
        sys.exit(f"FAILED: {failure}")

    check.print_limitations()
    check.print_failures()
    check.print_matrix()

    outcomes = [problems for column in check.outcomes.values() for problems in column.values()]
    failure_count = len(outcomes) - outcomes.count([])
    print(f"\nLogs, streams and messages are in {arguments.logs}", flush=True)
    if not outcomes:
        sys.exit("FAILED: the filters select no supported case")
    if failure_count:
        sys.exit(f"FAILED: {failure_count} of {len(outcomes)} comparisons")
    print(f"All {len(outcomes)} comparisons passed.")


if __name__ == "__main__":
    main()
