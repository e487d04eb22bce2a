"""Checks Covey inside real SMG, and behind real LiteLLM and Envoy. `litellm` and `envoy` must be on the PATH."""

import argparse
import asyncio
import os
import shutil
import sys
import tempfile
import time
import traceback
from pathlib import Path

import faults
import hit_rate
import operation
import overload
import tenants
import vllm_grpc
from lab import Lab
from report import Report
from rig.expectations import CheckFailure
from rig.processes import cancel_on_signals

DEFAULT_PARTS = {
    "http": hit_rate.over_http,
    "grpc": hit_rate.over_grpc,
    "system": hit_rate.with_system_prompt,
    "prefill": hit_rate.on_prefill_workers,
    "restart": faults.restart,
    "partition": faults.partition,
    "placements": faults.placements,
    "cancel": faults.cancel,
    "workers": operation.changing_workers,
    "off": operation.mesh_mode_off,
    "dashboard": operation.dashboard,
    "overload": overload.throughput,
    "fairness": tenants.fairness,
    "spoofing": tenants.spoofing,
}
PARTS = {**DEFAULT_PARTS, "vllm-grpc": vllm_grpc.real_engines}


def parse_arguments():
    listing = "\n".join(f"  {name:12}{part.__doc__}" for name, part in PARTS.items())
    parser = argparse.ArgumentParser(
        description=__doc__, epilog=f"parts:\n{listing}", formatter_class=argparse.RawTextHelpFormatter
    )
    parser.add_argument("parts", nargs="*", metavar="PART", help="parts to run (default: all except vllm-grpc)")
    parser.add_argument("--smg", type=program, required=True, help="SMG with Covey")
    parser.add_argument("--stock-smg", type=program, required=True, help="SMG from PyPI")
    parser.add_argument("--covey", type=program, required=True)
    parser.add_argument("--covey-sim", type=program, required=True)
    parser.add_argument(
        "--vllm-python", type=os.path.abspath, help="Python with vLLM and smg-grpc-servicer, for vllm-grpc"
    )
    parser.add_argument("--keep-logs", action="store_true", help="keep the process logs even if all parts pass")

    arguments = parser.parse_intermixed_args()
    if unknown := set(arguments.parts) - set(PARTS):
        parser.error(f"unknown part {', '.join(unknown)}; choose from {', '.join(PARTS)}")
    if "vllm-grpc" in arguments.parts and not arguments.vllm_python:
        parser.error("the part vllm-grpc needs --vllm-python")
    return arguments


def program(name):
    path = shutil.which(name)
    if not path:
        raise argparse.ArgumentTypeError(f"{name} is not an executable file")
    return os.path.abspath(path)


async def run_part(name, programs, logs):
    """Runs a part, prints its results, and returns its problems."""
    report = Report()
    started = time.monotonic()
    try:
        async with Lab(programs, logs / name) as lab:
            await PARTS[name](lab, report)
    except CheckFailure as error:
        report.target(False, str(error))
    except Exception as error:  # noqa: BLE001 - The remaining parts must still run.
        traceback.print_exc()
        report.target(False, repr(error))

    report.print()
    print(f"  ({time.monotonic() - started:.0f} s)")
    return [f"{name}: {problem}" for problem in report.problems()]


async def main(arguments):
    cancel_on_signals()

    logs = Path(tempfile.mkdtemp(prefix="covey-check-smg-"))
    print(f"Process logs: {logs}")
    names = list(dict.fromkeys(arguments.parts or DEFAULT_PARTS))
    problems = []
    for number, name in enumerate(names, 1):
        print(f"\n[{number}/{len(names)}] {name}: {PARTS[name].__doc__}")
        problems += await run_part(name, arguments, logs)

    if problems:
        print("", *(f"FAILED: {problem}" for problem in problems), f"The process logs are in {logs}", sep="\n")
        return 1
    if not arguments.keep_logs:
        shutil.rmtree(logs)
    print("\nAll targets are met.")
    return 0


if __name__ == "__main__":
    sys.stdout.reconfigure(line_buffering=True)
    arguments = parse_arguments()
    if "vllm-grpc" in arguments.parts:
        vllm_grpc.enter_network_namespace()
    try:
        sys.exit(asyncio.run(main(arguments)))
    except (KeyboardInterrupt, asyncio.CancelledError):
        sys.exit("Interrupted.")
