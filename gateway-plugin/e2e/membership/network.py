"""A private network with a name server, on which every gateway has its own host name and network namespace."""

import asyncio
import json
import os
import signal
import subprocess
import time
from pathlib import Path

from dnslib import AAAA, QTYPE, RCODE, RR, A, DNSRecord

from rig.expectations import CheckFailure, eventually, require
from rig.processes import Process, output_of

SEED = "covey.internal"
MESH_PORT = 7080
# The host number of the check itself, which runs the name server and the worker.
HUB = 1
VERDICT_TIMEOUT_S = 60


def shell(script):
    subprocess.run(["sh", "-ec", script], check=True, stdout=subprocess.DEVNULL)


class NameServer(asyncio.DatagramProtocol):
    def __init__(self):
        # The addresses of each name.
        self.records = {}

    def connection_made(self, transport):
        self.transport = transport

    def datagram_received(self, data, client):
        query = DNSRecord.parse(data)
        reply = query.reply()
        addresses = self.records.get(str(query.q.qname).rstrip("."), [])
        if not addresses:
            reply.header.rcode = RCODE.NXDOMAIN

        for address in addresses:
            kind, record = (QTYPE.AAAA, AAAA) if ":" in address else (QTYPE.A, A)
            if query.q.qtype == kind:
                reply.add_answer(RR(query.q.qname, kind, rdata=record(address), ttl=1))
        self.transport.sendto(reply.pack(), client)


class Gateway:
    def __init__(self, name, host, files, flags):
        self.name = name
        self.host = host
        self.on_host = ["nsenter", f"--net=/run/netns/{host}"]
        # The hosts share a file system, but real ones would not share their saved state.
        command = f"hostname {name}; exec covey gateway --config {files}/covey.toml --state-dir {name}.state {flags}"
        self.process = Process([*self.on_host, "unshare", "--uts", "sh", "-c", command], Path(f"{name}.log"))

    async def status(self, *flags):
        self.process.check()
        return await output_of(*self.on_host, "covey", "status", *flags)

    async def report(self):
        """Returns the output of `covey status --json`, which is empty while the gateway starts."""
        try:
            return json.loads(await self.status("--json"))
        except ValueError:
            return {}

    async def stop(self, signal_number=signal.SIGTERM):
        self.process.child.send_signal(signal_number)
        await asyncio.to_thread(self.process.child.wait)

    async def expect_text(self, text):
        async def is_shown():
            await asyncio.sleep(1)
            return text in await self.status()

        is_met = await eventually(is_shown, VERDICT_TIMEOUT_S)
        require(is_met, f"{self.name} never showed {text!r}:\n{await self.status()}")


class Network:
    """Must be created inside private network, mount and PID namespaces, whose end cleans everything up."""

    def __init__(self, is_ipv6):
        self.is_ipv6 = is_ipv6
        self.dns = NameServer()
        self.started = 0

    async def start(self):
        Path("resolv.conf").write_text(f"nameserver {self.address(HUB)}\n")
        shell(f"""
            mount --bind resolv.conf /etc/resolv.conf
            mkdir -p /run/netns
            mount -t tmpfs none /run/netns
            ip link set lo up
            ip link add hub address 02:00:00:00:00:01 type bridge
            ip address add dev hub {self.interface_address(HUB)}
            ip link set hub up
        """)
        await self.listen(self.dns, HUB, 53)

        self.dns.records["worker.internal"] = [self.address(HUB)]
        self.worker = f"[{self.address(HUB)}]:8000" if self.is_ipv6 else f"{self.address(HUB)}:8000"
        Process(["covey-sim", "worker", "--listen", self.worker], Path("worker.log"))
        self.init("production", SEED)

    def address(self, host):
        return f"fd00::{host}" if self.is_ipv6 else f"10.0.0.{host}"

    def interface_address(self, host):
        return self.address(host) + ("/64 nodad" if self.is_ipv6 else "/24")

    async def listen(self, protocol, host, port):
        """Serves a UDP port. The hub takes on the address of `host` for this."""
        shell(f"ip address replace dev hub {self.interface_address(host)}")
        await asyncio.get_running_loop().create_datagram_endpoint(lambda: protocol, (self.address(host), port))

    def init(self, files, seed):
        shell(f"covey init {files} --seed {seed} --worker 'http://{self.worker}'")

    def publish(self, gateways, name=SEED):
        self.dns.records[name] = [self.address(gateway.host) for gateway in gateways]

    def set_link(self, host, state):
        """Connects a host to the network ("up"), or drops all its packets ("down")."""
        shell(f"ip link set host{host} {'master hub' if state == 'up' else 'nomaster'}")

    def gateway(self, host=None, files="production", flags=""):
        """Starts a gateway under a new name, by default on a new host."""
        self.started += 1
        host = host or 10 + self.started
        if not os.path.exists(f"/run/netns/{host}"):
            shell(f"""
                ip netns add {host}
                ip link add host{host} type veth peer eth0 netns {host}
                ip link set host{host} master hub up
                ip -n {host} link set lo up
                ip -n {host} address add dev eth0 {self.interface_address(host)}
                ip -n {host} link set eth0 up
            """)
        return Gateway(f"gateway-{self.started}", host, files, flags)


async def is_converged(gateways):
    """Returns whether each gateway is linked with exactly the others, and reports `converged` without any incident."""
    for gateway in gateways:
        report = await gateway.report()
        if report.get("verdict") != "converged" or report["incidents"]:
            return False

        # The verdict lags behind a change, so also look at whom the gateway expects.
        expected = [peer for peer in report["status"]["peers"] if not peer["left"] and not peer["dropped_from_dns"]]
        if {peer["name"] for peer in expected} != {other.name for other in gateways if other is not gateway}:
            return False
        if not all(peer["linked"] for peer in expected):
            return False
    return True


async def expect_converged(gateways, change):
    started = time.monotonic()
    while not await is_converged(gateways):
        if time.monotonic() - started > VERDICT_TIMEOUT_S:
            statuses = [await gateway.status() for gateway in gateways]
            raise CheckFailure(f"{change}: the mesh did not converge\n" + "\n".join(statuses))
        await asyncio.sleep(1)
    print(f"  {change}: converged after {time.monotonic() - started:.0f} s")


async def expect_undisturbed(meshes, seconds):
    for _ in range(seconds // 2):
        await asyncio.sleep(2)
        for gateways in meshes:
            if not await is_converged(gateways):
                raise CheckFailure(f"the mesh was disturbed:\n{await gateways[0].status()}")
