"""Scripted vLLM workers for HTTP and gRPC. Each has an unbounded prefix cache, and records what it served."""

import asyncio
import contextlib
from dataclasses import dataclass
from typing import ClassVar

import grpc
from aiohttp import web
from smg_grpc_proto import vllm_engine_pb2 as proto
from smg_grpc_proto import vllm_engine_pb2_grpc as service

from lab import HOST, free_port
from model import CONTEXT_TOKENS, MODEL, VOCABULARY, WORDS, write_model
from rig.mock_worker import CHAT, chat_answer, error_response, respond, start_server

BLOCK_TOKENS = 16
CACHE_TOKENS = 1_600_000
ANSWER = WORDS[0]


@dataclass
class Served:
    prompt_tokens: int
    cached_tokens: int
    is_follow_up: bool


class Worker:
    """The behavior that both transports share."""

    def __init__(self, lab, role=None):
        self.lab = lab
        self.role = role
        self.port = free_port()
        self.url = f"{self.scheme}://{HOST}:{self.port}"
        self.blocks = set()
        self.served = []
        self.running = 0
        self.prefill_s = 0.03
        self.decode_s = 0.1
        # Returns the HTTP status with which a worker rejects the next request, or None.
        self.rejection = lambda worker: None

    @contextlib.asynccontextmanager
    async def prefill(self, words):
        """Computes a prompt and yields its record. The request counts as running until the context ends."""
        self.running += 1
        try:
            await asyncio.sleep(self.prefill_s)
            served = Served(len(words), self.cache(words), is_follow_up=words.count("user") > 1)
            self.served.append(served)
            yield served
        finally:
            self.running -= 1

    async def decode(self):
        await asyncio.sleep(self.decode_s)

    def cache(self, words):
        """Caches a prompt, and returns how many of its tokens were cached already."""
        block = cached_tokens = 0
        for end in range(BLOCK_TOKENS, len(words) + 1, BLOCK_TOKENS):
            block = hash((block, *words[end - BLOCK_TOKENS : end]))
            if block in self.blocks:
                cached_tokens = end
            self.blocks.add(block)
        return cached_tokens

    def cache_usage(self):
        return self.running * 1000 / CACHE_TOKENS


class HttpWorker(Worker):
    scheme = "http"

    async def start(self):
        routes = [web.get("/metrics", self.metrics), web.post(CHAT, self.chat)]
        self.runner = await start_server(HOST, self.port, MODEL, CONTEXT_TOKENS, routes)

    async def stop(self):
        await self.runner.cleanup()

    async def metrics(self, _):
        gauges = {
            "num_requests_running": self.running,
            "num_requests_waiting": 0,
            "kv_cache_usage_perc": self.cache_usage(),
        }
        lines = [f'vllm:{name}{{engine="0",model_name="{MODEL}"}} {value}\n' for name, value in gauges.items()]
        lines.append(
            f'vllm:cache_config_info{{block_size="{BLOCK_TOKENS}",num_gpu_blocks="{CACHE_TOKENS // BLOCK_TOKENS}"}} 1\n'
        )
        return web.Response(text="".join(lines))

    async def chat(self, request):
        body = await request.json()
        if status := self.rejection(self):
            return error_response(status, "scripted rejection")

        words = " ".join(f"{message['role']} {message['content']}" for message in body["messages"]).split()
        async with self.prefill(words) as served:
            answer = chat_answer(MODEL, ANSWER, served.prompt_tokens, served.cached_tokens)
            return await respond(request, answer, self.decode)


class GrpcWorker(Worker, service.VllmEngineServicer):
    scheme = "grpc"
    CODES: ClassVar = {400: grpc.StatusCode.INVALID_ARGUMENT, 503: grpc.StatusCode.UNAVAILABLE}

    async def start(self):
        self.server = grpc.aio.server()
        service.add_VllmEngineServicer_to_server(self, self.server)
        self.server.add_insecure_port(f"{HOST}:{self.port}")
        await self.server.start()

    async def stop(self):
        await self.server.stop(grace=None)

    async def HealthCheck(self, request, context):
        return proto.HealthCheckResponse(healthy=True)

    async def GetModelInfo(self, request, context):
        path = write_model(self.lab)
        return proto.GetModelInfoResponse(
            model_path=path,
            tokenizer_path=path,
            served_model_name=MODEL,
            is_generation=True,
            max_context_length=CONTEXT_TOKENS,
            vocab_size=len(VOCABULARY),
        )

    async def GetServerInfo(self, request, context):
        return proto.GetServerInfoResponse(server_type="vllm-grpc", block_size=BLOCK_TOKENS, data_parallel_size=1)

    async def GetLoads(self, request, context):
        load = proto.SchedulerLoad(
            num_running_reqs=self.running,
            num_total_reqs=self.running,
            token_usage=self.cache_usage(),
            max_total_num_tokens=CACHE_TOKENS,
        )
        return proto.GetLoadsResponse(dp_rank_count=1, loads=[load])

    async def SubscribeKvEvents(self, request, context):
        await context.abort(grpc.StatusCode.UNIMPLEMENTED, "this worker publishes no KV events")

    async def Abort(self, request, context):
        return proto.AbortResponse()

    async def Generate(self, request, context):
        if status := self.rejection(self):
            await context.abort(self.CODES[status], "scripted rejection")

        words = [VOCABULARY[token] for token in request.tokenized.input_ids]
        output = [VOCABULARY.index(ANSWER)]
        usage = {"prompt_tokens": len(words), "completion_tokens": 1}

        async with self.prefill(words) as served:
            if request.stream:
                await context.write(proto.GenerateResponse(chunk=proto.GenerateStreamChunk(token_ids=output, **usage)))
            await self.decode()

        complete = proto.GenerateComplete(
            output_ids=output, finish_reason="stop", cached_tokens=served.cached_tokens, **usage
        )
        await context.write(proto.GenerateResponse(complete=complete))


TRANSPORTS = {"HTTP": HttpWorker, "gRPC": GrpcWorker}


async def start_workers(lab, transport, count, role=None):
    workers = [TRANSPORTS[transport](lab, role) for _ in range(count)]
    for worker in workers:
        await worker.start()
        lab.push_async_callback(worker.stop)
    return workers


def take_hit_rate(workers):
    """Returns the cached share of the follow-up turns' prompt tokens since the last call."""
    follow_ups = [served for worker in workers for served in worker.served if served.is_follow_up]
    for worker in workers:
        worker.served.clear()
    return cached_share(follow_ups)


def cached_share(requests):
    return sum(request.cached_tokens for request in requests) / max(
        1, sum(request.prompt_tokens for request in requests)
    )
