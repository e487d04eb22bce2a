"""Starts LiteLLM and Envoy with the configurations in sidecar.md, envoy.md and envoy.yaml."""

import secrets
from dataclasses import dataclass

import yaml

from lab import HOST, START_TIMEOUT_S, free_port
from rig.docs import DOCS, code_block

TENANT_SECTION = "Name the tenant"
# The second model in the documented LiteLLM configuration.
OTHER_MODEL = "org/other-model"
# Replaces LiteLLM's database of keys and teams. The keys are the same as in envoy.md.
LITELLM_AUTH = """
from fastapi import HTTPException
from litellm.proxy._types import UserAPIKeyAuth

TEAMS = {"sk-example-team-a": "team-a", "sk-example-team-b": "team-b", "sk-example-no-team": None}

async def authenticate(request, api_key):
    if api_key not in TEAMS:
        raise HTTPException(401)
    return UserAPIKeyAuth(api_key=api_key, team_id=TEAMS[api_key])
"""


@dataclass
class Proxy:
    url: str


def credentials(team):
    return {"authorization": f"Bearer sk-example-{team}"}


def documented(page, language, heading=TENANT_SECTION):
    return code_block(page, language, heading)


async def start_litellm(parent, sidecar, other_sidecar=None):
    """Starts LiteLLM in front of a sidecar. Requests for OTHER_MODEL go to `other_sidecar`, if there is one."""
    lab = parent.arm(f"litellm {sidecar.name}")
    config = yaml.safe_load(documented("sidecar.md", "yaml", "LiteLLM") + documented("sidecar.md", "yaml"))
    config["general_settings"]["custom_auth"] = "teams.authenticate"
    for model, backend in zip(config["model_list"], (sidecar, other_sidecar or sidecar), strict=True):
        model["litellm_params"]["api_base"] = f"{backend.url}/v1"

    lab.write("litellm.yaml", yaml.safe_dump(config))
    lab.write("covey_tenant.py", documented("sidecar.md", "python"))
    lab.write("teams.py", LITELLM_AUTH)
    lab.write("client.key", f"sk-{secrets.token_hex(24)}")

    port = free_port()
    command = (
        documented("sidecar.md", "sh", "LiteLLM").replace("10.0.0.1", HOST).replace("--port 4000", f"--port {port}")
    )
    lab.start("litellm", ["bash", "-ec", command], PYTHONFAULTHANDLER="1")
    proxy = Proxy(f"http://{HOST}:{port}")
    await lab.until_ok(f"{proxy.url}/health/readiness", START_TIMEOUT_S)
    return proxy


async def start_envoy(lab, pickers, workers):
    port = free_port()
    config = yaml.safe_load((DOCS / "envoy.yaml").read_text())
    (listener,) = config["static_resources"]["listeners"]
    listener["address"] = envoy_address(port)
    filters = listener["filter_chains"][0]["filters"][0]["typed_config"]["http_filters"]
    filters[:0] = yaml.safe_load(documented("envoy.md", "yaml"))
    for cluster in config["static_resources"]["clusters"]:
        members = {"workers": workers, "pickers": pickers}[cluster["name"]]
        endpoints = [{"endpoint": {"address": envoy_address(member.port)}} for member in members]
        cluster["load_assignment"]["endpoints"] = [{"lb_endpoints": endpoints}]

    path = lab.write("envoy.yaml", yaml.safe_dump(config))
    lab.start("envoy", ["envoy", "--disable-hot-restart", "--concurrency", "1", "-l", "warn", "-c", path])
    proxy = Proxy(f"http://{HOST}:{port}")

    async def serves():
        async with lab.http.get(f"{proxy.url}/v1/models", headers=credentials("team-a")) as response:
            return response.ok

    await lab.until("Envoy serves requests", serves)
    return proxy


def envoy_address(port):
    return {"socket_address": {"address": HOST, "port_value": port}}
