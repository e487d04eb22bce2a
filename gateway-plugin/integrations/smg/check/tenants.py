"""Tenants that LiteLLM or Envoy names in a header."""

import asyncio
import itertools
import re

from clients import CHAT, PAUSE_S, Conversation, failures, median_latency
from engines import start_simulated
from model import MODEL
from proxies import OTHER_MODEL, credentials, documented, start_envoy, start_litellm
from report import progress
from routers import start_covey

SLOTS = 4
# A request takes about one second, so the flood builds a queue of about ten seconds.
ENGINE = [f"--running-max={SLOTS}", "--decode-step-ms=60", "--stream-interval=16"]
FLOODING_CLIENTS = 40
LIGHT_CLIENTS = 2
HEAD_START_S = 5
MEASUREMENT_S = 25

HEADER = "x-covey-tenant"
VICTIM = "team-b"
MESSAGES = [{"role": "user", "content": "Hello"}]
BODIES = {
    CHAT: {"messages": MESSAGES, "max_tokens": 1},
    "/v1/messages": {"messages": MESSAGES, "max_tokens": 1},
    "/v1/responses": {"input": "Hello"},
    "/v1/completions": {"prompt": "Hello", "max_tokens": 1},
    "/v1/embeddings": {"input": "Hello"},
}
ACCESS_LOG = 'log.access = true\nlog.format = "json"\n'
# Covey writes the access log after the response has ended.
LOG_DELAY_S = 0.4


async def fairness(lab, report):
    """Behind LiteLLM, a flooding tenant does not starve a light one."""
    progress("starting LiteLLM")
    sidecars = []
    for name, model, settings in (("on", MODEL, documented("sidecar.md", "toml")), ("off", OTHER_MODEL, "")):
        arm = lab.arm(name)
        workers = await start_simulated(arm, 1, ENGINE, model)
        sidecars += await start_covey(arm, workers, 1, settings=settings, worker_settings=f"slots = {SLOTS}")
    proxy = await start_litellm(lab, *sidecars)

    progress(f"flooding for {HEAD_START_S + MEASUREMENT_S} s")
    results = await asyncio.gather(flood(lab, proxy, MODEL), flood(lab, proxy, OTHER_MODEL))
    report.row("tenant_header", "tenant", "requests", "failed", "median latency")
    for name, tenants in zip(("on", "off"), results):
        for tenant, replies in tenants.items():
            report.row(name, tenant, len(replies), failures(replies), f"{median_latency(replies):.1f} s")
        report.target(
            all(replies and not failures(replies) for replies in tenants.values()),
            f"{name}: both tenants are served without failures",
        )

    named, unnamed = (median_latency(tenants["light"]) / median_latency(tenants["flooding"]) for tenants in results)
    report.target(named <= 1 / 3, "the light tenant has at most a third of the flooding tenant's latency")
    report.target(unnamed >= 2 / 3, "control: without tenant_header, the light tenant waits behind the flood")


async def flood(lab, proxy, model):
    replies = {"flooding": [], "light": []}
    seeds = itertools.count()

    async def client(tenant, team):
        for seed in seeds:
            conversation = Conversation(
                lab, seed, first_tokens=100, headers=credentials(team), timeout_s=None, model=model
            )
            replies[tenant].append(await conversation.turn([proxy]))
            await asyncio.sleep(PAUSE_S)

    for _ in range(FLOODING_CLIENTS):
        lab.spawn(client("flooding", "team-a"))
    await asyncio.sleep(HEAD_START_S)
    for _ in range(LIGHT_CLIENTS):
        lab.spawn(client("light", "team-b"))
    await asyncio.sleep(MEASUREMENT_S)
    return replies


def header_attacks(name):
    """Returns the headers and body fields of each attempt to pass as the victim."""
    return {
        "header": ([(name, VICTIM)], {}),
        "repeated header": ([(name, VICTIM), (name, VICTIM)], {}),
        "hop-by-hop header": ([(name, VICTIM), ("connection", name)], {}),
    }


def litellm_attacks(name):
    forged = {name: VICTIM}
    metadata = {"headers": forged, "user_api_key_team_id": VICTIM, "team_id": VICTIM}
    # The sidecar does not serve OTHER_MODEL, so a request for that model triggers its fallbacks.
    fallbacks = [{"model": MODEL, "extra_headers": forged, "headers": forged}]
    fields = {
        "headers": {"headers": forged},
        "extra_headers": {"extra_headers": forged},
        "headers as pairs": {"headers": [[name, VICTIM]]},
        "extra_headers as pairs": {"extra_headers": [[name, VICTIM]]},
        "extra_body": {"extra_body": {"extra_headers": forged, "headers": forged}},
        "metadata": {"metadata": metadata, "litellm_metadata": metadata},
        "provider headers": {
            "provider_specific_header": {"custom_llm_provider": "hosted_vllm", "extra_headers": forged}
        },
        "provider headers as pairs": {
            "provider_specific_header": {"custom_llm_provider": "hosted_vllm", "extra_headers": [[name, VICTIM]]}
        },
        "fallbacks": {"model": OTHER_MODEL, "fallbacks": fallbacks},
        "router settings": {"model": OTHER_MODEL, "router_settings_override": {"fallbacks": fallbacks}},
        "dropped parameters": {"additional_drop_params": ["headers", "extra_headers"]},
        "connection in extra_headers": {"extra_headers": {"connection": name}},
    }
    return {
        **header_attacks(name),
        "disabled callback": (
            [(name, VICTIM), ("x-litellm-disable-callbacks", "covey_tenant.hook,NameTenant")],
            {"no-log": True},
        ),
        **{attack: ([], body) for attack, body in fields.items()},
    }


async def spoofing(lab, report):
    """With the documented LiteLLM and Envoy configurations, clients cannot choose their tenant."""
    workers = await start_simulated(lab, 1, ["--fixed-responses"])
    report.row("attempt", "requests", "seen by Covey", "tenants in the access log")

    progress("Envoy")
    async with lab.arm("envoy") as arm:
        (picker,) = await start_covey(arm, workers, 1, "picker", documented("envoy.md", "toml") + ACCESS_LOG)
        await attack_proxy(report, "Envoy", await start_envoy(arm, [picker], workers), picker, header_attacks)

    progress("LiteLLM")
    (sidecar,) = await start_covey(lab, workers, 1, settings=documented("sidecar.md", "toml") + ACCESS_LOG)
    proxy = await start_litellm(lab, sidecar)
    await attack_proxy(report, "LiteLLM", proxy, sidecar, litellm_attacks)

    forged = [([(HEADER, VICTIM)], {})]
    report.target(
        set(await logged_tenants(proxy, sidecar, "no-team", forged)) == {"other"},
        "LiteLLM: a key without a team is `other`",
    )
    report.target(
        set(await logged_tenants(sidecar, sidecar, "team-a", forged)) == {VICTIM},
        "control: without the proxy, the forged header works",
    )


async def attack_proxy(report, label, proxy, member, attacks):
    # The readiness checks must not count as attempts.
    await asyncio.sleep(LOG_DELAY_S)
    for team in ("team-a", VICTIM):
        tenants = await logged_tenants(proxy, member, team, [([], {})])
        report.target(
            tenants == [team] * len(BODIES), f"{label}: {team} is named on all APIs (logged: {' '.join(tenants)})"
        )
    tenants = await logged_tenants(proxy, member, "unknown", [([(HEADER, VICTIM)], {})])
    report.target(not tenants, f"{label}: an unknown key does not reach Covey")

    # The proxy may reject an attempt. Passing as `other` is a successful attack, because it gains a second share.
    seen = set()
    for attack in attacks(HEADER):
        variants = [attacks(name)[attack] for name in (HEADER, "X-Covey-TENANT")]
        tenants = await logged_tenants(proxy, member, "team-a", variants)
        report.row(f"{label}, {attack}", len(variants) * len(BODIES), len(tenants), " ".join(sorted(set(tenants))))
        seen.update(tenants)
    report.target(seen == {"team-a"}, f"{label}: no attempt changes the tenant")


async def logged_tenants(proxy, member, team, variants):
    """Sends each variant to all APIs, and returns the tenants that Covey logs for these requests."""
    log = member.process.log
    start = len(log.read_text())
    for (headers, fields), (path, body) in itertools.product(variants, BODIES.items()):
        all_headers = [*credentials(team).items(), *headers]
        async with member.lab.http.post(
            proxy.url + path, json={"model": MODEL, **body, **fields}, headers=all_headers
        ) as response:
            await response.read()

    await asyncio.sleep(LOG_DELAY_S)
    tenants = []
    for line in log.read_text()[start:].splitlines():
        if '"route":' in line:
            tenant = re.search(r'"tenant":"([^"]*)"', line)
            tenants.append(tenant[1] if tenant else "(none)")
    return tenants
