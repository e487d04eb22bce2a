"""The processes of a run: two proxies, with or without sidecars, or two gateways of Covey."""

import asyncio
import contextlib
import json
import os
import shutil
import signal
import subprocess
import time
from dataclasses import dataclass

import aiohttp

from page import block, blocks, on_host

HOSTS = (1, 2)
MODEL, OTHER_MODEL = "my-model", "org/other-model"
# LiteLLM needs most of a minute to start on a busy machine.
PATIENCE_S = 300
SIDECAR = "The sidecar"
# The part of nginx's configuration that a distribution provides, without paths outside the directory.
NGINX_MAIN = """daemon off; master_process off; user root; pid nginx.pid; error_log stderr; events { worker_connections 4096; }
http { access_log off; client_body_temp_path body; proxy_temp_path proxy; fastcgi_temp_path fastcgi; uwsgi_temp_path uwsgi;
       scgi_temp_path scgi; include covey.conf; }"""
NGINX_COMMAND = 'nginx -e stderr -p "$PWD" -c nginx.conf'


class Failed(Exception):
    """A check has failed."""


def expect(condition, problem):
    if not condition:
        raise Failed(problem)


async def until(description, holds, patience_s=PATIENCE_S):
    started = time.monotonic()
    while not await holds():
        expect(time.monotonic() - started < patience_s, f"still waiting after {patience_s} s: {description}")
        await asyncio.sleep(0.1)


async def get(url, key=None):
    """Returns the status and the text of a response. The status is 0 if there is none."""
    headers = {"authorization": f"Bearer {key}"} if key else {}
    try:
        async with aiohttp.request("GET", url, headers=headers, timeout=aiohttp.ClientTimeout(30)) as response:
            return response.status, await response.text()
    except (aiohttp.ClientError, TimeoutError):
        return 0, ""


async def covey(*arguments):
    """Returns the output of a command for operators."""
    command = await asyncio.create_subprocess_exec(
        "covey", *arguments, stdout=subprocess.PIPE, stderr=subprocess.STDOUT
    )
    return (await command.communicate())[0].decode()


@dataclass(frozen=True)
class Proxy:
    """A proxy. Its name is the heading of its section."""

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
    """Returns the command and the files of a proxy in front of its sidecar."""
    if proxy is NGINX:
        return NGINX_COMMAND, {"nginx.conf": NGINX_MAIN, "covey.conf": on_host(block(proxy.name, "nginx"), host)}
    file, language = ("smg.json", "json") if proxy is SMG else ("litellm.yaml", "yaml")
    return on_host(block(proxy.name, "sh"), host), {file: on_host(block(proxy.name, language), host)}


class Process:
    """A shell command in its own process group."""

    def __init__(self, name, command, directory, environment=None):
        self.log = directory / f"{name}.log"
        self.arguments = (command, directory, {**os.environ, "HOME": str(directory), **(environment or {})})
        self.start()

    def start(self):
        command, directory, environment = self.arguments
        with self.log.open("a") as log:
            self.child = subprocess.Popen(
                ["bash", "-ec", command],
                cwd=directory,
                env=environment,
                stdin=subprocess.DEVNULL,
                stdout=log,
                stderr=log,
                start_new_session=True,
            )

    def kill(self):
        with contextlib.suppress(ProcessLookupError):
            os.killpg(self.child.pid, signal.SIGKILL)
        self.child.wait()
        # If the shell has started the program as a child, this process inherits it.
        with contextlib.suppress(ChildProcessError):
            while True:
                os.waitpid(-self.child.pid, 0)

    def check(self):
        expect(self.child.poll() is None, f"a program has ended with exit code {self.child.returncode}; see {self.log}")


class Fleet(contextlib.AbstractContextManager):
    """The directories and processes of two hosts. Leaving the context ends the processes."""

    def __init__(self, directory, workers):
        self.directory, self.workers = directory, workers
        self.processes, self.sidecars = [], {}
        shutil.rmtree(directory, ignore_errors=True)
        directory.mkdir(parents=True)
        secrets, self.sidecar_command = blocks(SIDECAR, "sh")
        subprocess.run(["bash", "-ec", secrets], cwd=self.home(1, is_new=True), check=True)
        shutil.copytree(self.home(1), self.home(2))
        self.key, self.worker_key = ((self.home(1) / name).read_text().strip() for name in ("client.key", "worker.key"))

    def __exit__(self, *_):
        for process in self.processes:
            process.kill()

    def home(self, host, is_new=False):
        path = self.directory / f"host-{host}"
        if is_new:
            path.mkdir()
        return path

    def start(self, name, host, command, files=None, environment=None):
        for file, text in (files or {}).items():
            (self.home(host) / file).write_text(text)
        self.processes.append(Process(name, command, self.home(host), environment))
        return self.processes[-1]

    def check(self):
        for process in self.processes:
            process.check()

    async def ready(self, url):
        async def holds():
            self.check()
            return (await get(url, self.key))[0] == 200

        await until(f"{url} answers 200", holds)

    async def start_gateways(self, additions=""):
        """Starts Covey's gateways. Returns their URLs."""
        for host in HOSTS:
            settings = block(SIDECAR, "toml").replace("127.0.0.1", f"127.0.0.{host}") + additions
            command, workers = on_host(self.sidecar_command, host), {"COVEY_WORKER": ",".join(self.workers)}
            self.sidecars[host] = self.start("covey", host, command, {"covey.toml": settings}, workers)
        await self.converged()
        return [f"http://127.0.0.{host}:8080" for host in HOSTS]

    async def converged(self):
        """Waits until both sidecars are ready, and have the same coverage."""
        for host in HOSTS:
            await self.ready(f"http://127.0.0.{host}:8080/readyz")

        async def holds():
            if "2 gateways agree" not in await covey("status", "--admin", "127.0.0.1:9080"):
                return False
            pages = [json.loads((await get(f"http://127.0.0.{host}:9080/mesh"))[1]) for host in HOSTS]
            first, second = (page["status"]["digest"] for page in pages)
            return first is not None and first == second

        await until("the sidecars agree", holds)

    async def start_with_sidecars(self, proxy):
        """Starts the proxies before their sidecars, which is the harder order. Returns the URLs for clients."""
        for host in HOSTS:
            self.start(proxy.name, host, *documented(proxy, host))
        urls = [f"http://10.0.0.{host}:{proxy.port}" for host in HOSTS]

        async def listen():
            self.check()
            return all([(await get(url + proxy.ready_path))[0] for url in urls])

        await until(f"{proxy.name} listens", listen)
        await self.start_gateways("".join(blocks(proxy.name, "toml")))
        for url in urls:
            await self.serving(proxy, url)
        return urls

    async def serving(self, proxy, url, backends=len((MODEL, OTHER_MODEL))):
        """Waits until a proxy uses all its backends."""
        await self.ready(url + proxy.ready_path)

        async def has_all():
            workers = json.loads((await get(f"{url}/workers", self.key))[1])["workers"]
            return sum(worker["is_healthy"] for worker in workers) == backends

        # SMG is ready with the first one.
        if proxy is SMG:
            await until("SMG uses all its workers", has_all)
