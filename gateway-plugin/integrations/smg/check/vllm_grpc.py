"""Real `vllm serve --grpc` on the CPU, with random weights."""

import os
import sys
from functools import partial

import grpc
from smg_grpc_proto import vllm_engine_pb2 as proto
from smg_grpc_proto import vllm_engine_pb2_grpc as service

from clients import conversations, failures, play
from engines import Engine
from lab import HOST, START_TIMEOUT_S, free_port
from model import MODEL, write_model
from report import progress
from routers import start_embedded, start_stock
from workers import cached_share

OPTIONS = [
    "--grpc",
    f"--host={HOST}",
    f"--served-model-name={MODEL}",
    "--load-format=dummy",
    "--enforce-eager",
    "--max-num-seqs=16",
    "--block-size=32",
    "--num-gpu-blocks-override=4096",
    "--enable-prefix-caching",
    "--distributed-executor-backend=uni",
]
VARIABLES = {
    "VLLM_CPU_KVCACHE_SPACE": "1",
    "VLLM_CPU_OMP_THREADS_BIND": "nobind",
    "VLLM_ENABLE_V1_MULTIPROCESSING": "0",
    "VLLM_HOST_IP": HOST,
    "VLLM_NO_USAGE_STATS": "1",
    "GLOO_SOCKET_IFNAME": "lo",
    "HF_HUB_OFFLINE": "1",
    "OMP_NUM_THREADS": "1",
    "TORCHDYNAMO_DISABLE": "1",
}
# Perfect routing reaches about 79 %, and random routing about 50 %.
HIT_RATE_MIN = 0.75


def enter_network_namespace():
    """Restarts this program with only a loopback interface, because vLLM's engine process listens on all interfaces."""
    if os.environ.get("CHECK_SMG_ISOLATED"):
        return
    script = 'PATH="$PATH:/usr/sbin:/sbin" ip link set lo up && CHECK_SMG_ISOLATED=1 exec "$@"'
    user = [] if os.getuid() == 0 else ["--map-root-user"]
    os.execvp("unshare", ["unshare", "--net", *user, "sh", "-c", script, "sh", sys.executable, "-B", *sys.argv])


async def is_healthy(engine):
    async with grpc.aio.insecure_channel(f"{HOST}:{engine.port}", [("grpc.enable_http_proxy", 0)]) as channel:
        try:
            return (await service.VllmEngineStub(channel).HealthCheck(proto.HealthCheckRequest(), timeout=5)).healthy
        except grpc.RpcError:
            return False


async def real_engines(lab, report):
    """Two instances find the cached prompts on two real vLLM engines over gRPC (optional)."""
    progress("starting vLLM")
    engines = [Engine("grpc", free_port()) for _ in range(2)]
    serve = [lab.programs.vllm_python, "-m", "vllm.entrypoints.cli.main", "serve", write_model(lab), *OPTIONS]
    for number, engine in enumerate(engines):
        lab.start(f"vllm-{number}", [*serve, f"--port={engine.port}"], **VARIABLES)
    for engine in engines:
        await lab.until("vLLM is healthy", partial(is_healthy, engine), START_TIMEOUT_S)

    report.row("routers", "requests", "failed", "hit rate of follow-ups")
    for name, start in (("stock SMG", start_stock), ("SMG with Covey", start_embedded)):
        progress(name)
        async with lab.arm(name) as arm:
            instances = await start(arm, engines, 2)
            group = conversations(arm, 20, seed=name, max_tokens=4, ignore_eos=True)
            first_turns = await play(group, instances, requests_per_s=5)
            follow_ups = await play(group, instances, turns=2, requests_per_s=5)
            if start is start_embedded:
                # These engines publish KV events, with which SMG's own policy can reach the same hit rate.
                hits = sum([(await instance.admin("/mesh"))["outcomes"]["hit"] for instance in instances])
                report.target(
                    hits >= 0.9 * len(follow_ups), f"{name}: Covey routes the follow-ups by their prefix ({hits} hits)"
                )

        replies = first_turns + follow_ups
        report.row(name, len(replies), failures(replies), f"{cached_share(follow_ups):.1%}")
        report.target(not failures(replies), f"{name}: no request fails")
        if start is start_embedded:
            report.target(
                cached_share(follow_ups) >= HIT_RATE_MIN, f"{name}: the hit rate is at least {HIT_RATE_MIN:.0%}"
            )
