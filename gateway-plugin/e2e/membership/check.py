"""`make check-membership`: real gateways with identical settings form a mesh, and follow changes in DNS.

Each case runs in its own namespaces, which needs root. `covey` and `covey-sim` must be on the PATH.
"""

import argparse
import asyncio
import shutil
import signal
import subprocess
import sys
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from pathlib import Path

from network import HUB, MESH_PORT, SEED, Network, expect_converged, expect_undisturbed
from rig.expectations import CheckFailure, require

CONCURRENT_CASES = 4


async def start_mesh(network, size, flags=""):
    gateways = [network.gateway(flags=flags) for _ in range(size)]
    network.publish(gateways)
    await expect_converged(gateways, f"start {size}")
    return gateways


async def scaling(signal_number, network):
    gateways = await start_mesh(network, 5)
    for gateway in gateways:
        await gateways[0].expect_text(network.address(gateway.host))

    await asyncio.gather(*(gateway.stop(signal_number) for gateway in gateways[1:]))
    network.publish(gateways[:1])
    await expect_converged(gateways[:1], "scale to 1")

    await gateways[0].stop(signal_number)
    network.publish([])
    await start_mesh(network, 8)


async def one_gateway(network):
    gateways = await start_mesh(network, 1)
    await expect_undisturbed([gateways], 24)
    await gateways[0].expect_text("there is one gateway")


async def advertised_names(network):
    """Only the first gateway is a seed, so the others must find each other at the addresses that they advertise."""
    flags = "--mesh-listen 0.0.0.0:7080 --mesh-advertise $(hostname).internal"
    gateways = [network.gateway(flags=flags) for _ in range(3)]
    network.publish(gateways[:1])
    for gateway in gateways:
        network.publish([gateway], f"{gateway.name}.internal")
    await expect_converged(gateways, "start 3")

    network.dns.records[f"{gateways[2].name}.internal"] = [network.address(99)]
    await gateways[0].expect_text("advertised address is unreachable")
    network.publish([gateways[1]], f"{gateways[2].name}.internal")
    await gateways[0].expect_text("advertised address is duplicated")


class Relay(asyncio.DatagramProtocol):
    def __init__(self, on_datagram):
        self.datagram_received = on_datagram

    def connection_made(self, transport):
        self.send = transport.sendto


async def load_balanced_seed(network):
    first, second = (network.address(11), MESH_PORT), (network.address(12), MESH_PORT)
    backends = {first: first, second: second}
    upstreams = {}
    frontend = Relay(lambda data, client: upstreams[client].send(data, backends[client]))
    await network.listen(frontend, 2, MESH_PORT)
    for client in backends:
        upstreams[client] = Relay(lambda data, _, client=client: frontend.send(data, client))
        await network.listen(upstreams[client], 2, 0)

    network.dns.records[SEED] = [network.address(2)]
    gateways = [network.gateway(11), network.gateway(12)]
    for gateway in gateways:
        await gateway.expect_text("degraded  No other gateway has replied")

    backends[first] = second
    await expect_converged(gateways, "the load balancer picks another gateway")


async def replaced_pods(network):
    gateways = await start_mesh(network, 3)
    for reuses_address in (False, True, False):
        killed = gateways.pop(0)
        await killed.stop(signal.SIGKILL)
        gateways.append(network.gateway(killed.host if reuses_address else None))
        network.publish(gateways)

        await expect_converged(gateways, f"replace {killed.name}")
        await gateways[0].expect_text("no longer in DNS")


async def reused_addresses(signal_number, network):
    """Two addresses go to other meshes. One of these has its own secret, and the other has copied the files."""
    gateways = await start_mesh(network, 4)
    remaining, stopped = gateways[:2], gateways[2:]
    await asyncio.gather(*(gateway.stop(signal_number) for gateway in stopped))
    network.publish(remaining)
    await asyncio.sleep(20)

    network.init("other", "other.internal")
    other = network.gateway(stopped[0].host, files="other")
    staging = network.gateway(stopped[1].host, flags="--mesh-seeds staging.internal:7080")
    network.publish([other], "other.internal")
    network.publish([staging], "staging.internal")

    meshes = [remaining, [other], [staging]]
    for mesh in meshes:
        await expect_converged(mesh, f"the mesh of {mesh[0].name}")
    await expect_undisturbed(meshes, 30)
    if signal_number == signal.SIGTERM:
        require("different mesh secret" not in other.process.log.read_text(), "an address was dialled after a goodbye")


async def firewalled_seed(network):
    """The only seed returns where its peers cannot reach it. It dials nobody, so it has no way to notice."""
    seed, *others = gateways = [network.gateway() for _ in range(3)]
    network.publish([seed])
    await expect_converged(gateways, "start 3")

    await seed.stop()
    network.set_link(seed.host, "down")
    seed = network.gateway(seed.host)
    await expect_converged(others, "stop the seed")
    await expect_undisturbed([others], 30)
    for gateway in others:
        await gateway.expect_text(f"degraded  No gateway answers at {network.address(seed.host)}")

    network.set_link(seed.host, "up")
    await expect_converged([seed, *others], "open the firewall")


async def vanished_zone(network):
    eu, us = ([network.gateway(flags=f"--zone {zone}") for _ in range(2)] for zone in ("eu", "us"))
    network.publish(eu + us)
    await expect_converged(eu + us, "start 4")

    for gateway in us:
        network.set_link(gateway.host, "down")
    network.publish(eu)
    await asyncio.sleep(30)
    for gateway in eu:
        await gateway.expect_text("partitioned  Zone us is cut off from zone eu")

    for gateway in us:
        network.set_link(gateway.host, "up")
    network.publish(eu + us)
    await expect_converged(eu + us, "the zone returns")

    await asyncio.gather(*(gateway.stop() for gateway in us))
    network.publish(eu)
    await expect_converged(eu, "the zone shuts down")
    await expect_undisturbed([eu], 70)


async def dead_name_server(network):
    await network.listen(asyncio.DatagramProtocol(), 2, 53)
    Path("resolv.conf").write_text(f"nameserver {network.address(2)}\nnameserver {network.address(HUB)}\n")

    # The discovery of workers must survive this too.
    config = Path("production/covey.toml")
    config.write_text(config.read_text().replace(f'{network.worker}"', 'worker.internal:8000"\ndiscover = "dns"'))
    gateways = await start_mesh(network, 3)
    await gateways[0].expect_text("served")


CASES = {
    "firewalled-seed": firewalled_seed,
    "vanished-zone": vanished_zone,
    "scaling-sigterm-ipv4": partial(scaling, signal.SIGTERM),
    "scaling-sigkill-ipv4": partial(scaling, signal.SIGKILL),
    "reused-addresses-sigterm": partial(reused_addresses, signal.SIGTERM),
    "reused-addresses-sigkill": partial(reused_addresses, signal.SIGKILL),
    "scaling-sigterm-ipv6": partial(scaling, signal.SIGTERM),
    "scaling-sigkill-ipv6": partial(scaling, signal.SIGKILL),
    "advertised-names": advertised_names,
    "one-gateway": one_gateway,
    "load-balanced-seed": load_balanced_seed,
    "replaced-pods": replaced_pods,
    "dead-name-server": dead_name_server,
}


async def run_case(name):
    network = Network(is_ipv6=name.endswith("ipv6"))
    await network.start()
    await CASES[name](network)


def run_isolated(logs, name):
    """Runs a case in new namespaces, prints its result, and returns whether it has passed."""
    directory = logs / name
    shutil.rmtree(directory, ignore_errors=True)
    directory.mkdir(parents=True)

    isolate = ["unshare", "--net", "--mount-proc", "--pid", "--fork", "--kill-child"]
    command = [*isolate, sys.executable, "-B", Path(__file__).resolve(), "--inside", name]
    result = subprocess.run(command, cwd=directory, capture_output=True, text=True, check=False)

    verdict = "passed" if result.returncode == 0 else f"FAILED; the logs are in {directory}"
    print(f"{name}: {verdict}\n{result.stdout}{result.stderr}", end="", flush=True)
    return result.returncode == 0


def main():
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("filter", nargs="?", default="", help="run only the cases whose names contain this text")
    parser.add_argument("--logs", type=Path, default=Path("target/membership"))
    parser.add_argument("--inside", help=argparse.SUPPRESS)
    arguments = parser.parse_args()
    if arguments.inside:
        asyncio.run(run_case(arguments.inside))
        return

    names = [name for name in CASES if arguments.filter in name]
    require(names, f"no case matches; the cases are {', '.join(CASES)}")
    with ThreadPoolExecutor(CONCURRENT_CASES) as pool:
        results = list(pool.map(partial(run_isolated, arguments.logs), names))
    require(all(results), f"{results.count(False)} of {len(results)} cases failed")


if __name__ == "__main__":
    try:
        main()
    except CheckFailure as failure:
        sys.exit(f"FAILED: {failure}")
