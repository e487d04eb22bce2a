"""Starts SMG instances, and Covey's own gateways and pickers."""

import json
import math
import re
import secrets

from lab import HOST, free_port

SMG_OPTIONS = [
    f"--host={HOST}",
    f"--prometheus-host={HOST}",
    "--worker-startup-check-interval=1",
    "--load-monitor-interval=1",
    "--health-check-interval-secs=1",
    "--health-success-threshold=1",
]


class Router:
    """A process that selects workers. A router with a `config` is a member of a Covey mesh."""

    def __init__(self, lab, name, workers):
        self.lab = lab
        self.name = name
        self.workers = workers
        self.config = None
        self.port = free_port()
        self.url = f"http://{HOST}:{self.port}"
        self.admin_address = f"{HOST}:{free_port()}"
        self.mesh_port = free_port()
        self.advertised_port = self.mesh_port

    async def admin(self, path):
        return await self.lab.get_json(f"http://{self.admin_address}{path}")

    async def usable_workers(self):
        """Returns the IDs of the workers that Covey may select."""
        status = await self.admin("/mesh")
        return {worker["id"] for worker in status["workers"] if worker["up"] and not worker["ineligible"]}


class Smg(Router):
    def start(self, program, options=()):
        command = [program, "launch", f"--port={self.port}", f"--prometheus-port={free_port()}", *SMG_OPTIONS, *options]
        if self.workers[0].scheme == "http":
            command.append("--disable-tokenizer-autoload")
        if self.workers[0].role:
            command.append("--pd-disaggregation")
            for worker in self.workers:
                command += [f"--{worker.role}", worker.url]
        else:
            command += ["--worker-urls", *(worker.url for worker in self.workers)]

        variables = {"COVEY_CONFIG": self.config} if self.config else {}
        self.process = self.lab.start(self.name, command, **variables)

    async def registry(self):
        return (await self.lab.get_json(f"{self.url}/workers"))["workers"]

    async def until_ready(self):
        """Waits as long as a load balancer would."""
        await self.lab.until_ok(f"{self.url}/readiness")

    async def until_all_workers(self):
        async def has_all():
            return sum(worker["is_healthy"] for worker in await self.registry()) == len(self.workers)

        await self.until_ready()
        await self.lab.until(f"{self.name} has all workers", has_all)

    async def add_worker(self, worker):
        async with self.lab.http.post(f"{self.url}/workers", json={"url": worker.url}) as response:
            response.raise_for_status()

    async def remove_worker(self, worker):
        (entry,) = [entry for entry in await self.registry() if entry["url"] == worker.url]
        async with self.lab.http.delete(f"{self.url}/workers/{entry['id']}") as response:
            response.raise_for_status()


def configure_mesh(lab, members, settings=""):
    secret = lab.write("mesh.secret", secrets.token_hex(32))
    for member in members:
        values = {
            "admin_listen": member.admin_address,
            "mesh.name": member.name,
            "mesh.listen": f"{HOST}:{member.mesh_port}",
            "mesh.advertise": f"{HOST}:{member.advertised_port}",
            "mesh.seeds": [f"{HOST}:{peer.advertised_port}" for peer in members if peer is not member],
            "mesh.secret_file": str(secret),
        }
        lines = [f"{name} = {json.dumps(value)}\n" for name, value in values.items()]
        member.config = lab.write(f"{member.name}.toml", "".join(lines) + settings)


async def replicas_agree(members):
    statuses = [(await member.admin("/mesh"))["status"] for member in members]
    digests = {status["digest"] for status in statuses}
    have_met = all(len(status["peers"]) >= len(members) - 1 for status in statuses)
    return have_met and len(digests) == 1 and None not in digests


async def until_meshed(lab, members):
    for member in members:
        await lab.until_ok(f"http://{member.admin_address}/readyz")
    await lab.until("the replicas agree", lambda: replicas_agree(members))


def smg_instances(lab, workers, count):
    return [Smg(lab, f"smg-{number}", workers) for number in range(count)]


async def start_embedded(lab, workers, count, options=(), network=None, settings=""):
    """Starts SMG in mesh mode. Mesh traffic passes through `network`, if there is one."""
    instances = smg_instances(lab, workers, count)
    if network:
        await network.connect(instances)
    configure_mesh(lab, instances, settings)

    for instance in instances:
        instance.start(lab.programs.smg, options)
    for instance in instances:
        await instance.until_all_workers()
    await until_meshed(lab, instances)
    return instances


async def start_stock(lab, workers, count, own_mesh=False, policy=("--policy=cache_aware",)):
    instances = smg_instances(lab, workers, count)
    for instance in instances:
        options = list(policy)
        if own_mesh:
            options += [
                "--enable-mesh",
                f"--mesh-server-name={instance.name}",
                f"--mesh-host={HOST}",
                f"--mesh-port={instance.mesh_port}",
            ]
            options += ["--mesh-peer-urls", *(f"{HOST}:{peer.mesh_port}" for peer in instances if peer is not instance)]
        instance.start(lab.programs.stock_smg, options)
    for instance in instances:
        await instance.until_all_workers()

    async def all_pairs_sync():
        pairs = set()
        for instance in instances:
            peers = re.findall(r"Sync stream connection to (\S+) established", instance.process.log.read_text())
            pairs.update(frozenset((instance.name, peer)) for peer in peers)
        return len(pairs) == math.comb(count, 2)

    if own_mesh:
        await lab.until("SMG's own mesh connects all instances", all_pairs_sync)
    return instances


async def start_covey(lab, workers, count, kind="gateway", settings="", worker_settings=""):
    members = [Router(lab, f"{kind}-{number}", workers) for number in range(count)]
    tables = "".join(f'\n[[workers]]\nurl = "{worker.url}"\n{worker_settings}' for worker in workers)
    configure_mesh(lab, members, settings + tables)

    for member in members:
        command = [lab.programs.covey, kind, f"--config={member.config}", f"--listen={HOST}:{member.port}"]
        if kind == "picker":
            command.append(f"--grpc-health-port={free_port()}")
        member.process = lab.start(member.name, command)
    await until_meshed(lab, members)
    return members
