"""The servers on a request's path: library -> wire tap -> gateway -> scripted worker."""

import contextlib
import re

import aiohttp
from aiohttp import web

from rig.expectations import require, wait_until
from rig.processes import Process


@contextlib.asynccontextmanager
async def serve(handler):
    """Serves HTTP on a free loopback port, and yields the URL."""
    server = web.Server(handler, handler_cancellation=True)
    runner = web.ServerRunner(server, shutdown_timeout=0.1)
    await runner.setup()
    try:
        await web.TCPSite(runner, "127.0.0.1", 0).start()
        yield f"http://127.0.0.1:{runner.addresses[0][1]}"
    finally:
        await runner.cleanup()


class Gateway:
    """A `covey gateway` process. Its configuration and log remain in `directory`."""

    def __init__(self, binary, directory, config):
        self.binary = binary
        self.config_path = directory / "covey.toml"
        self.log_path = directory / "gateway.log"

        directory.mkdir(parents=True, exist_ok=True)
        self.config_path.write_text('listen = "127.0.0.1:0"\nadmin_listen = "127.0.0.1:0"\n' + config)

    @contextlib.asynccontextmanager
    async def running(self):
        # The addresses are read from the log, so it must not contain an earlier run.
        self.log_path.unlink(missing_ok=True)
        process = Process([self.binary, "gateway", "--config", self.config_path], self.log_path, environment={})

        def has_started():
            process.check()
            return self.addresses()

        try:
            await wait_until(has_started, "the gateway to start")
            self.url = self.addresses()["client"]
            self.admin_url = self.addresses()["admin"]

            connector = aiohttp.TCPConnector(limit=0)
            async with aiohttp.ClientSession(connector=connector, auto_decompress=False) as self.session:
                await wait_until(self.is_ready, "the gateway to become ready")
                yield self
        finally:
            process.kill()

    def addresses(self):
        pattern = r"clients (?P<client>http://\S+), admin (?P<admin>http://\S+),"
        return re.search(pattern, self.log_path.read_text())

    async def is_ready(self):
        async with self.session.get(self.admin_url + "/readyz", timeout=aiohttp.ClientTimeout(30)) as response:
            return response.ok

    async def decisions(self, request_id):
        async with self.session.get(f"{self.admin_url}/decisions/{request_id}") as response:
            require(response.ok, "the gateway has no record of the request")
            return await response.json()


class WireTap:
    """A proxy between a library and the gateway. It records the response body and forwards it unchanged."""

    def __init__(self):
        self.gateway = None
        self.request_count = 0
        self.request_id = None
        self.body = b""

    async def handle(self, request):
        self.request_count += 1
        url = self.gateway.url + request.path_qs
        body = await request.read()

        async with self.gateway.session.post(url, data=body, headers=request.headers) as upstream:
            self.request_id = upstream.headers.get("x-request-id")
            response = web.StreamResponse(status=upstream.status, headers=upstream.headers)
            await response.prepare(request)

            try:
                async for data in upstream.content.iter_any():
                    self.body += data
                    await response.write(data)
            except aiohttp.ClientPayloadError:
                # The gateway has cut the stream, so the library must see a broken connection, too.
                request.transport.close()
            except ConnectionError:
                # A library may disconnect as soon as it has seen the last event, or an error.
                pass

            return response

    def events(self):
        """Returns the complete events so far, including comments."""
        return [event + b"\n\n" for event in self.body.split(b"\n\n")[:-1]]
