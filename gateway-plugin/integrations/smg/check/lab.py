"""Owns the processes, files and connections of an experiment, and releases them when it ends."""

import asyncio
import contextlib
import itertools
import os
import random
import re
import socket

import aiohttp

from rig.expectations import CheckFailure, eventually
from rig.processes import Process

HOST = "127.0.0.1"
# LiteLLM and vLLM need minutes to start on a busy machine.
START_TIMEOUT_S = 300
# These ports are below the ephemeral range, so no outgoing connection takes one before its program has started.
PORTS = itertools.count(random.randrange(20_000, 30_000))


def free_port():
    for port in PORTS:
        with socket.socket() as tcp, socket.socket(type=socket.SOCK_DGRAM) as udp, contextlib.suppress(OSError):
            tcp.bind((HOST, port))
            udp.bind((HOST, port))
            return port


class Lab(contextlib.AsyncExitStack):
    def __init__(self, programs, directory):
        super().__init__()
        self.programs = programs
        self.directory = directory
        self.processes = []
        directory.mkdir(parents=True)

        # A reused connection could belong to a killed process, and fail a request through no fault of the router.
        connector = aiohttp.TCPConnector(limit=0, force_close=True)
        self.http = aiohttp.ClientSession(connector=connector, timeout=aiohttp.ClientTimeout(30))
        self.push_async_callback(self.http.close)

    def arm(self, name):
        """Returns a lab for one arm of a comparison. Use `async with` to end the arm before its parent."""
        folder = re.sub(r"\W+", "-", name.lower())
        arm = Lab(self.programs, self.directory / folder)
        arm.processes = self.processes
        self.push_async_callback(arm.aclose)
        return arm

    def write(self, name, text):
        path = self.directory / name
        path.touch(mode=0o600)
        path.write_text(text)
        return path

    def start(self, name, command, **variables):
        # Do not inherit the user's environment, which can contain API keys, proxies and Covey settings.
        environment = {"PATH": os.environ["PATH"], "HOME": self.directory, "NO_COLOR": "1", **variables}
        process = Process(command, self.directory / f"{name}.log", environment)

        self.processes.append(process)
        self.callback(process.kill)
        self.callback(process.check)
        return process

    def spawn(self, coroutine):
        task = asyncio.create_task(coroutine)
        self.callback(task.cancel)
        return task

    async def get(self, url):
        async with self.http.get(url, raise_for_status=True) as response:
            return await response.text()

    async def get_json(self, url):
        async with self.http.get(url, raise_for_status=True) as response:
            return await response.json()

    async def eventually(self, condition, timeout_s=15):
        """Returns whether an async condition became true in time. An HTTP error counts as false."""

        async def is_met():
            for process in self.processes:
                process.check()

            try:
                return await condition()
            except (aiohttp.ClientError, TimeoutError):
                return False

        return await eventually(is_met, timeout_s)

    async def until(self, description, condition, timeout_s=60):
        if not await self.eventually(condition, timeout_s):
            raise CheckFailure(f"timed out after {timeout_s} s waiting until {description}")

    async def until_ok(self, url, timeout_s=60):
        async def responds():
            await self.get(url)
            return True

        await self.until(f"{url} returns 200", responds, timeout_s)
