"""What an operator does: changing workers, leaving mesh mode off, and reading the dashboard."""

import contextlib
import json
import os
import re
from pathlib import Path

from clients import CHAT, Conversation, conversations, failures, play
from model import MODEL
from report import progress
from rig.processes import output_of
from routers import Smg, start_embedded
from workers import TRANSPORTS, start_workers


async def changing_workers(lab, report):
    """Covey follows SMG's registry when workers are added, removed or killed."""
    report.row("worker", "requests", "failed", "served by that worker")
    for transport in TRANSPORTS:
        progress(transport)
        async with lab.arm(transport) as arm:
            await change_workers(arm, report, transport)


async def change_workers(lab, report, transport):
    kept, removed, killed, added = await start_workers(lab, transport, 4)
    instances = await start_embedded(lab, [kept, removed, killed], 2)
    group = conversations(lab, 32)

    async def until_usable(*workers):
        urls = {worker.url for worker in workers}

        async def match():
            return all([await instance.usable_workers() == urls for instance in instances])

        await lab.until(f"Covey's usable workers are {sorted(urls)}", match, 30)

    async def served_by(worker, change):
        worker.served.clear()
        replies = await play(group, instances)
        report.row(f"{transport}, {change}", len(replies), failures(replies), len(worker.served))
        report.target(not failures(replies), f"{transport}: no request fails after a worker is {change}")
        return len(worker.served)

    for instance in instances:
        await instance.add_worker(added)
    await until_usable(kept, removed, killed, added)
    report.target(await served_by(added, "added") > 0, f"{transport}: the added worker gets requests")
    report.target(
        bool(removed.served and killed.served), f"{transport}: control: the departing workers hold conversations"
    )

    for instance in instances:
        await instance.remove_worker(removed)
    await until_usable(kept, killed, added)
    report.target(await served_by(removed, "removed") == 0, f"{transport}: the removed worker gets no requests")

    # These requests start before any health check has noticed.
    await killed.stop()
    await served_by(killed, "killed")
    await until_usable(kept, added)


async def mesh_mode_off(lab, report):
    """Without COVEY_CONFIG, the patched SMG behaves like stock SMG."""
    report.row("observation", "stock", "patched")
    for transport in TRANSPORTS:
        progress(transport)
        stock = await observe(lab.arm(f"{transport} stock"), lab.programs.stock_smg, transport)
        patched = await observe(lab.arm(f"{transport} patched"), lab.programs.smg, transport)
        for name in stock:
            if name != "responses":
                report.row(f"{transport}, {name}", stock[name], patched[name])
            report.target(stock[name] == patched[name], f"{transport}: same {name}")
        report.target(stock["worker order"] == "012012012", f"{transport}: control: stock SMG uses round-robin")


async def observe(lab, program, transport):
    async with lab:
        workers = await start_workers(lab, transport, 3)
        instance = Smg(lab, "smg", workers)
        instance.start(program, ["--policy=round_robin"])
        await instance.until_all_workers()

        # Covey would keep this conversation on one worker.
        conversation = Conversation(lab, seed=1)
        order = []
        for _ in range(9):
            await conversation.turn([instance])
            for worker in workers:
                order += [worker] * len(worker.served)
                worker.served.clear()

        responses = [
            await raw_response(lab, instance, fields)
            for fields in ({}, {"stream": True}, {"model": "unknown"}, {"messages": 1})
        ]
        lab.write("responses.json", json.dumps(responses, indent=2))
        return {
            # SMG registers workers concurrently, so they are numbered by their first request.
            "worker order": "".join(str(order.index(worker)) for worker in order),
            "number of open ports": count_open_ports(instance.process.child.pid),
            "statuses": [response["status"] for response in responses],
            "responses": responses,
        }


async def raw_response(lab, instance, fields):
    body = {"model": MODEL, "messages": [{"role": "user", "content": "bab"}], **fields}
    async with lab.http.post(instance.url + CHAT, json=body) as response:
        text = re.sub(r'"(id|created)": ?[^,]+,', "", await response.text())
        return {"status": response.status, "headers": sorted(response.headers), "body": text}


def count_open_ports(pid):
    """Counts the TCP listeners and unconnected UDP sockets of a process."""
    files = set()
    for descriptor in Path(f"/proc/{pid}/fd").iterdir():
        with contextlib.suppress(FileNotFoundError):
            files.add(os.readlink(descriptor))

    count = 0
    for protocol, listening in (("tcp", "0A"), ("udp", "07")):
        for table in Path("/proc/net").glob(f"{protocol}*"):
            for row in map(str.split, table.read_text().splitlines()[1:]):
                state, inode = row[3], row[9]
                count += state == listening and f"socket:[{inode}]" in files
    return count


async def dashboard(lab, report):
    """The dashboard and the commands show a mesh that consists only of SMG instances."""
    workers = await start_workers(lab, "HTTP", 3)
    instances = await start_embedded(lab, workers, 3, ["--trust-tenant-header", "--tenant-header-name=x-team"])
    viewer = instances[0]
    sent = {instance.name: 4 * number for number, instance in enumerate(instances, 1)}
    for instance in instances:
        await play(
            conversations(lab, sent[instance.name], seed=instance.name, headers={"x-team": "team-a"}), [instance]
        )

    async def has_counts():
        return request_counts(await viewer.admin("/api/snapshot")) == sent

    report.target(await lab.eventually(has_counts), "one dashboard shows all instances with their request counts")
    snapshot = await viewer.admin("/api/snapshot")
    lab.write("snapshot.json", json.dumps(snapshot, indent=2))
    report.row("instance", "requests sent", "on the dashboard")
    for name, count in sent.items():
        report.row(name, count, request_counts(snapshot).get(name))

    report.target(
        {worker["id"] for worker in snapshot["workers"]} == {worker.url for worker in workers},
        "the dashboard shows all workers",
    )
    report.target(
        set(snapshot["results"]["outcomes_per_s"]) == {"completed"}, "the dashboard shows only completed requests"
    )
    report.target(snapshot["results"]["output_tokens_per_s"] > 0, "the dashboard shows token usage")

    page = await lab.get(f"http://{viewer.admin_address}/")
    report.target("<html" in page, "the page is served")

    metrics = await lab.get(f"http://{viewer.admin_address}/metrics")
    report.target(
        f'covey_model_requests_total{{model="{MODEL}",status="200"}} {sent[viewer.name]}\n' in metrics,
        "/metrics counts the requests",
    )

    async def status_agrees():
        return "3 gateways agree" in await run_command(lab, viewer, "status")

    report.target(await lab.eventually(status_agrees), "`covey status` shows three instances that agree")
    request = (await viewer.admin("/api/requests"))["requests"][0]
    report.target("team-a" in (request["tenant"] or ""), "requests have SMG's tenant")
    report.target(
        request["worker"] in await run_command(lab, viewer, "explain", request["id"]),
        "`covey explain` shows a request's worker",
    )


def request_counts(snapshot):
    return {
        gateway["name"]: sum(gateway["routing"]["outcomes"].values())
        for gateway in snapshot["gateways"]
        if gateway["routing"]
    }


async def run_command(lab, instance, *arguments):
    return await output_of(lab.programs.covey, *arguments, f"--admin={instance.admin_address}")
