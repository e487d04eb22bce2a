"""Checks docs/sidecar.md with the real SMG, LiteLLM and nginx. run.sh starts it in a new network namespace."""

import argparse
import asyncio
import socket
import subprocess
import sys
from functools import partial
from pathlib import Path

import comparison
import protocol
from fleet import LITELLM, NGINX, SMG, Fleet
from rig.expectations import CheckFailure

PROXIES = {proxy.name.lower(): proxy for proxy in (SMG, LITELLM, NGINX)}
# How far the cache hit rate with sidecars may fall below that of standalone Covey gateways, in percentage points.
POINTS_MAX = 1.0


def arguments():
    parser = argparse.ArgumentParser(prog="make check-sidecars ARGS=", description=__doc__)
    parser.add_argument("proxies", nargs="*", metavar="PROXY", help=f"{', '.join(PROXIES)} (default: all)")
    parser.add_argument("--only", choices=["protocol", "comparison"], help="run one part (default: both)")
    parser.add_argument("--sessions", default="64", help="conversations of the comparison (default: 64)")
    parser.add_argument("--seed", default="1", help="determines the conversations (default: 1)")
    parser.add_argument("--logs", type=Path, required=True, help="directory for the files and logs of the programs")

    args = parser.parse_args()
    if unknown := set(args.proxies) - set(PROXIES):
        parser.error(f"unknown proxy {', '.join(unknown)}; choose from {', '.join(PROXIES)}")
    args.proxies = [PROXIES[name] for name in args.proxies or PROXIES]
    return args


class Network:
    """Configures the network namespace, and counts attempts to reach the outside."""

    def __init__(self):
        subprocess.run("ip link set lo up && ip address add 10.0.0.0/24 dev lo", shell=True, check=True)
        # DNS queries to a loopback resolver cause no routing errors, so receive and count them separately.
        self.resolver = socket.socket(socket.AF_INET, socket.SOCK_DGRAM)
        self.resolver.bind(("0.0.0.0", 53))
        self.resolver.setblocking(False)

    def attempts(self):
        names, values = (
            line.split() for line in Path("/proc/net/snmp").read_text().splitlines() if line.startswith("Ip:")
        )
        count = int(values[names.index("OutNoRoutes")])
        try:
            while self.resolver.recv(512):
                count += 1
        except BlockingIOError:
            return count


def points(run):
    return 100 * (run["followup_cache_hit_rate"] or 0)


def table(runs):
    lines = [f"{'gateways':<42}{'requests':>9}{'failed':>8}{'hit rate of follow-ups':>28}"]
    lines += [f"{title:<42}{run['requests']:>9}{run['errors']:>8}{points(run):>26.1f} %" for title, run in runs.items()]
    return "\n".join(lines)


async def compare(args):
    """Measures the cache hit rate of each setup and prints a table. Returns the problems found."""
    runs = {}

    async def measure(title, start, *options):
        print(f"{title}: ", end="")
        directory = args.logs / title.lower().replace(",", "").replace(" ", "-")
        runs[title] = await comparison.measure(
            start, directory, [f"--sessions={args.sessions}", f"--seed={args.seed}", *options]
        )
        print(f"{points(runs[title]):.1f} %, {runs[title]['errors']} failed")
        return runs[title]

    own = await measure("Covey", comparison.covey)
    problems = [f"Covey: {problem}" for problem in own["problems"]]
    for proxy in args.proxies:
        title = f"{proxy.name} with sidecars"
        run = await measure(title, partial(Fleet.start_with_sidecars, proxy=proxy))
        problems += [f"{title}: {problem}" for problem in run["problems"]]
        if points(run) < points(own) - POINTS_MAX:
            problems.append(
                f"{title}: {points(run):.1f} % is more than {POINTS_MAX:g} point below Covey's {points(own):.1f} %"
            )

        for routing, setup in comparison.ALONE[proxy].items():
            await measure(f"{proxy.name} alone, {routing}", *setup)
    print(f"\n{table(runs)}\n")
    return problems


async def main():
    args = arguments()
    network = Network()
    problems = []
    try:
        if args.only != "comparison":
            for proxy in args.proxies:
                problems += await protocol.check(proxy, args.logs / f"{proxy.name.lower()}-protocol")
        if args.only != "protocol":
            problems += await compare(args)
    except CheckFailure as error:
        problems.append(str(error))

    if attempts := network.attempts():
        problems.append(f"the programs tried {attempts} times to reach another host or to resolve a name")

    for problem in problems:
        print(f"FAILED: {problem}")
    print(f"The logs are in {args.logs}." if problems else "All checks passed. No program tried to reach another host.")
    return 1 if problems else 0


if __name__ == "__main__":
    sys.exit(asyncio.run(main()))
