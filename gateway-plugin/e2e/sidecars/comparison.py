"""Sends the same conversations through each gateway setup. Each run starts new simulated workers with empty caches."""

import asyncio
import json
import subprocess
from dataclasses import replace

from fleet import HOSTS, LITELLM, MODEL, NGINX, NGINX_COMMAND, NGINX_MAIN, SMG, START_TIMEOUT_S, Fleet, documented, get
from rig.expectations import require, wait_until

WORKERS = [f"http://10.0.0.{10 + number}:8000" for number in range(6)]
# The same engine settings as in `make benchmark`.
ENGINE = f"covey-sim worker --model {MODEL} --cache-tokens 240000 --prefill-tokens-per-s 16000 --decode-step-ms 10"


async def covey(fleet):
    return await fleet.start_gateways()


async def smg(fleet, options):
    """Starts SMG without sidecars. `options` maps each host to its additional flags."""
    for host, more in options.items():
        fleet.start(
            SMG.name,
            host,
            f"smg launch --host 10.0.0.{host} --port {SMG.port} --prometheus-host 127.0.0.{host} --policy cache_aware "
            f"--disable-tokenizer-autoload --worker-startup-check-interval 1 --load-monitor-interval 1 "
            f"{more} --worker-urls {' '.join(WORKERS)}",
        )
    urls = await ready(fleet, SMG, options)

    async def has_loads():
        pages = [json.loads((await get(f"{url}/workers"))[1]) for url in urls]
        return all(worker.get("engine_load") for page in pages for worker in page["workers"])

    await wait_until(has_loads, "SMG to read the load of all workers", START_TIMEOUT_S)
    return urls


async def smg_with_mesh(fleet):
    mesh = "--enable-mesh --mesh-server-name smg-{0} --mesh-host 10.0.0.{0} --mesh-peer-urls 10.0.0.{1}:39527"
    return await smg(fleet, {host: mesh.format(host, 3 - host) for host in HOSTS})


async def smg_with_sessions(fleet):
    return await smg(fleet, {1: "--sticky-sessions"})


async def litellm(fleet):
    models = [
        {"model_name": MODEL, "litellm_params": {"model": f"hosted_vllm/{MODEL}", "api_base": f"{url}/v1"}}
        for url in WORKERS
    ]
    settings = {"model_list": models, "router_settings": {"optional_pre_call_checks": ["session_affinity"]}}
    # Several instances would need Redis to share their sessions.
    fleet.start(LITELLM.name, 1, documented(LITELLM, 1)[0], {"litellm.yaml": json.dumps(settings)})
    return await ready(fleet, LITELLM, [1])


async def nginx(fleet):
    servers = "hash $http_x_session_id consistent;" + "".join(
        f"server {url.removeprefix('http://')};" for url in WORKERS
    )
    for host in HOSTS:
        settings = documented(NGINX, host)[1]["covey.conf"].replace(f"server 127.0.0.{host}:8080 max_fails=0;", servers)
        fleet.start(NGINX.name, host, NGINX_COMMAND, {"nginx.conf": NGINX_MAIN, "covey.conf": settings})
    return await ready(fleet, replace(NGINX, ready_path="/health"))


# The baselines without sidecars. Each entry has a function that starts the proxy, followed by load generator flags.
ALONE = {
    SMG: {
        "cache_aware and its own mesh": [smg_with_mesh],
        "one instance, sessions": [smg_with_sessions, "--session-header=x-smg-routing-key"],
    },
    LITELLM: {"one instance, sessions": [litellm, "--session-header=x-litellm-session-id"]},
    NGINX: {"sessions": [nginx, "--session-header=x-session-id"]},
}


async def ready(fleet, proxy, hosts=HOSTS):
    urls = [f"http://10.0.0.{host}:{proxy.port}" for host in hosts]
    for url in urls:
        await fleet.serving(proxy, url, len(WORKERS))
    return urls


async def measure(start, directory, arguments):
    """Returns the results of `covey-sim live send`. `start` starts the gateways of a fleet and returns their URLs."""
    with Fleet(directory, WORKERS) as fleet:
        for number, url in enumerate(WORKERS):
            fleet.start(f"w{number}", 1, f"{ENGINE} --id w{number} --listen {url.removeprefix('http://')}")
        for url in WORKERS:
            await fleet.ready(f"{url}/health")

        gateways = [f"--gateway={url}" for url in await start(fleet)]
        client = await asyncio.create_subprocess_exec(
            "covey-sim",
            "live",
            "send",
            "--json",
            f"--model={MODEL}",
            f"--api-key={fleet.key}",
            *gateways,
            *arguments,
            stdout=subprocess.PIPE,
            stderr=subprocess.PIPE,
        )
        results, text = await client.communicate()
        require(results, f"covey-sim has no results: {text.decode()}")
        fleet.check()
        return json.loads(results)["runs"][0]
