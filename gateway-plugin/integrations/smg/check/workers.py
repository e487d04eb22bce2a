"""Scripted vLLM workers for HTTP and gRPC. Each has an unbounded prefix cache, and records what it served."""

import asyncio
import json
from dataclasses import dataclass

import grpc
from aiohttp import web
from smg_grpc_proto import vllm_engine_pb2 as proto
from smg_grpc_proto import vllm_engine_pb2_grpc as service

from lab import HOST, free_port
from model import CONTEXT_TOKENS, MODEL, VOCABULARY, WORDS, write_model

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

    async def generate(self, words, send_first_token):
        self.running += 1
        try:
            await asyncio.sleep(self.prefill_s)
            served = Served(len(words), self.cache(words), is_follow_up=words.count("user") > 1)
            self.served.append(served)
            await send_first_token()
            await asyncio.sleep(self.decode_s)
            return served
        finally:
            self.running -= 1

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
        app = web.Application()
        app.add_routes(
            [
                web.get("/health", self.health),
                web.get("/v1/models", self.models),
                web.get("/metrics", self.metrics),
                web.post("/v1/chat/completions", self.chat),
            ]
        )
        self.runner = web.AppRunner(app, handler_cancellation=True, shutdown_timeout=0.01)
        await self.runner.setup()
        await web.TCPSite(self.runner, HOST, self.port).start()

    async def stop(self):
        await self.runner.cleanup()

    async def health(self, _):
        return web.Response()

    async def models(self, _):
        card = {
            "id": MODEL,
            "object": "model",
            "created": 0,
            "owned_by": "vllm",
            "root": MODEL,
            "max_model_len": CONTEXT_TOKENS,
        }
        return web.json_response({"object": "list", "data": [card]})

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
            return web.json_response({"error": {"message": "scripted rejection", "code": status}}, status=status)

        head = {"id": "chatcmpl-1", "created": 1, "model": MODEL}
        answer = {"role": "assistant", "content": ANSWER}
        stream = web.StreamResponse(headers={"content-type": "text/event-stream"})

        async def send(**fields):
            if body.get("stream"):
                await stream.prepare(request)
                event = {**head, "object": "chat.completion.chunk", **fields}
                await stream.write(f"data: {json.dumps(event)}\n\n".encode())

        words = " ".join(f"{message['role']} {message['content']}" for message in body["messages"]).split()
        served = await self.generate(words, lambda: send(choices=[{"index": 0, "delta": answer}]))
        usage = {
            "prompt_tokens": len(words),
            "completion_tokens": 1,
            "total_tokens": len(words) + 1,
            "prompt_tokens_details": {"cached_tokens": served.cached_tokens},
        }
        if not body.get("stream"):
            choice = {"index": 0, "message": answer, "finish_reason": "stop"}
            return web.json_response({**head, "object": "chat.completion", "choices": [choice], "usage": usage})

        await send(choices=[{"index": 0, "delta": {}, "finish_reason": "stop"}])
        await send(choices=[], usage=usage)
        await stream.write(b"data: [DONE]\n\n")
        return stream


class GrpcWorker(Worker, service.VllmEngineServicer):
    scheme = "grpc"
    CODES = {400: grpc.StatusCode.INVALID_ARGUMENT, 503: grpc.StatusCode.UNAVAILABLE}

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

        async def send_first_token():
            if request.stream:
                await context.write(proto.GenerateResponse(chunk=proto.GenerateStreamChunk(token_ids=output, **usage)))

        served = await self.generate(words, send_first_token)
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
