"""Starts the processes for one run: two proxies with or without sidecars, or two standalone Covey gateways."""

import contextlib
import json
import os
import shutil
import subprocess
from dataclasses import dataclass

import aiohttp

from page import block, blocks, on_host
from rig.expectations import wait_until
from rig.processes import Process, output_of

HOSTS = (1, 2)
MODEL = "my-model"
OTHER_MODEL = "org/other-model"
# SMG registers its sidecar once for each model.
SIDECAR_BACKENDS = 2
# LiteLLM needs most of a minute to start on a busy machine.
START_TIMEOUT_S = 300
SIDECAR = "The sidecar"
# Replaces the main nginx.conf that a distribution would provide. All paths stay inside the working directory.
NGINX_MAIN = """
daemon off;
master_process off;
user root;
pid nginx.pid;
error_log stderr;
events { worker_connections 4096; }
http {
    access_log off;
    client_body_temp_path body;
    proxy_temp_path proxy;
    fastcgi_temp_path fastcgi;
    uwsgi_temp_path uwsgi;
    scgi_temp_path scgi;
    include covey.conf;
}
"""
NGINX_COMMAND = 'nginx -e stderr -p "$PWD" -c nginx.conf'


async def get(url, key=None):
    """Returns the response's status and body, or status 0 if the request fails."""
    headers = {"authorization": f"Bearer {key}"} if key else {}
    try:
        async with aiohttp.request("GET", url, headers=headers, timeout=aiohttp.ClientTimeout(30)) as response:
            return response.status, await response.text()
    except (aiohttp.ClientError, TimeoutError):
        return 0, ""


@dataclass(frozen=True)
class Proxy:
    """A proxy under test. Its name is also its section heading in the guide."""

    name: str
    port: int
    ready_path: str
    follows_sidecar: bool
    session_headers: tuple


AGENT_HEADERS = ("x-session-id", "x-claude-code-session-id")
SMG = Proxy("SMG", 30000, "/readiness", True, ("x-smg-routing-key",))
LITELLM = Proxy("LiteLLM", 4000, "/health/readiness", False, AGENT_HEADERS)
NGINX = Proxy("nginx", 8000, "/readyz", True, AGENT_HEADERS + ("session-id", "session_id"))


def documented(proxy, host):
    """Returns the guide's command and configuration files for running a proxy in front of its sidecar."""
    if proxy is NGINX:
        return NGINX_COMMAND, {"nginx.conf": NGINX_MAIN, "covey.conf": on_host(block(proxy.name, "nginx"), host)}
    file, language = ("smg.json", "json") if proxy is SMG else ("litellm.yaml", "yaml")
    return on_host(block(proxy.name, "sh"), host), {file: on_host(block(proxy.name, language), host)}


class Fleet(contextlib.AbstractContextManager):
    """The directories and processes of two hosts. Leaving the context ends the processes."""

    def __init__(self, directory, workers):
        self.directory = directory
        self.workers = workers
        self.processes = []
        self.sidecars = {}

        shutil.rmtree(directory, ignore_errors=True)
        self.home(1).mkdir(parents=True)

        secrets, self.sidecar_command = blocks(SIDECAR, "sh")
        subprocess.run(["bash", "-ec", secrets], cwd=self.home(1), check=True)
        shutil.copytree(self.home(1), self.home(2))
        self.key, self.worker_key = ((self.home(1) / name).read_text().strip() for name in ("client.key", "worker.key"))

    def __exit__(self, *_):
        for process in self.processes:
            process.kill()

    def home(self, host):
        return self.directory / f"host-{host}"

    def start(self, name, host, command, files=None, environment=None):
        for file, text in (files or {}).items():
            (self.home(host) / file).write_text(text)

        home = self.home(host)
        variables = {**os.environ, "HOME": str(home), **(environment or {})}
        process = Process(["bash", "-ec", command], home / f"{name}.log", variables)
        self.processes.append(process)
        return process

    def check(self):
        for process in self.processes:
            process.check()

    async def ready(self, url):
        async def responds():
            self.check()
            return (await get(url, self.key))[0] == 200

        await wait_until(responds, f"{url} to return 200", START_TIMEOUT_S)

    async def start_gateways(self, additions=""):
        """Starts Covey's gateways. Returns their URLs."""
        for host in HOSTS:
            settings = block(SIDECAR, "toml").replace("127.0.0.1", f"127.0.0.{host}") + additions
            command = on_host(self.sidecar_command, host)
            workers = {"COVEY_WORKER": ",".join(self.workers)}
            self.sidecars[host] = self.start("covey", host, command, {"covey.toml": settings}, workers)
        await self.converged()
        return [f"http://127.0.0.{host}:8080" for host in HOSTS]

    async def converged(self):
        """Waits until both sidecars are ready, and have the same coverage."""
        for host in HOSTS:
            await self.ready(f"http://127.0.0.{host}:8080/readyz")

        async def agree():
            if "2 gateways agree" not in await output_of("covey", "status", "--admin", "127.0.0.1:9080"):
                return False
            pages = [json.loads((await get(f"http://127.0.0.{host}:9080/mesh"))[1]) for host in HOSTS]
            first, second = (page["status"]["digest"] for page in pages)
            return first is not None and first == second

        await wait_until(agree, "the sidecars to agree", START_TIMEOUT_S)

    async def start_with_sidecars(self, proxy):
        """Starts the proxies before their sidecars, which is the harder order. Returns the URLs for clients."""
        for host in HOSTS:
            self.start(proxy.name, host, *documented(proxy, host))
        urls = [f"http://10.0.0.{host}:{proxy.port}" for host in HOSTS]

        async def listen():
            self.check()
            return all([(await get(url + proxy.ready_path))[0] for url in urls])

        await wait_until(listen, f"{proxy.name} to listen", START_TIMEOUT_S)
        await self.start_gateways("".join(blocks(proxy.name, "toml")))
        for url in urls:
            await self.serving(proxy, url)
        return urls

    async def serving(self, proxy, url, backends=SIDECAR_BACKENDS):
        """Waits until a proxy uses all its backends."""
        await self.ready(url + proxy.ready_path)

        async def has_all():
            workers = json.loads((await get(f"{url}/workers", self.key))[1])["workers"]
            return sum(worker["is_healthy"] for worker in workers) == backends

        # SMG reports readiness as soon as its first backend is healthy.
        if proxy is SMG:
            await wait_until(has_all, "SMG to use all its workers", START_TIMEOUT_S)
