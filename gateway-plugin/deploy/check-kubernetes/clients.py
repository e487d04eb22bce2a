"""Clients of the gateways and pickers."""

import http.client
import json
import re
import secrets
import subprocess
import threading
from collections import namedtuple

from cluster import WORK, expect
from rig.expectations import CheckFailure

Answer = namedtuple("Answer", "worker cached_tokens")
KEY = WORK / "guide/team-a.key"
# At 12 ms per token, a stream outlasts the shutdown delay during which a terminating pod still accepts connections.
STREAM_TOKENS = 1500


def prompt():
    """Returns a prompt of 500 tokens that shares no prefix with others."""
    return secrets.token_hex(1000)


def post(address, **fields):
    headers = {"content-type": "application/json"}
    if KEY.exists():
        headers["authorization"] = f"Bearer {KEY.read_text().strip()}"

    connection = http.client.HTTPConnection(address, 8080, timeout=60)
    try:
        connection.request("POST", "/v1/completions", json.dumps({"model": "my-model", **fields}), headers)
        response = connection.getresponse()
        body = response.read().decode()
    except (OSError, http.client.HTTPException) as error:
        raise CheckFailure(f"a request to {address} has failed: {error!r}") from error
    finally:
        connection.close()

    if response.status != 200:
        raise CheckFailure(f"{address} has answered {response.status}: {body}")
    return body


def complete(address, text):
    answer = json.loads(post(address, prompt=text, max_tokens=1))
    details = answer["usage"].get("prompt_tokens_details") or {}
    return Answer(answer["system_fingerprint"], details.get("cached_tokens", 0))


def stream(address):
    if "[DONE]" not in post(address, prompt="Count.", max_tokens=STREAM_TOKENS, ignore_eos=True, stream=True):
        raise CheckFailure(f"a stream of {address} has ended early")


class Load:
    """Sends short requests and long streams to a Service, each on a new connection."""

    def __init__(self, service):
        self.stopped = threading.Event()
        self.results = {"requests": [], "streams": [], "failures": []}
        clients = [("requests", lambda: complete(service, "Hello."))] * 2 + [("streams", lambda: stream(service))] * 8
        self.threads = [
            threading.Thread(target=self.repeat, args=(*client, 2 * number)) for number, client in enumerate(clients)
        ]

    def repeat(self, kind, send, delay_seconds):
        # Stagger the clients, so that some streams are always in flight.
        self.stopped.wait(delay_seconds)
        while not self.stopped.wait(0.05):
            try:
                self.results[kind].append(send())
            except CheckFailure as failure:
                self.results["failures"].append(str(failure))

    def __enter__(self):
        for thread in self.threads:
            thread.start()
        return self

    def __exit__(self, *_):
        self.stopped.set()
        for thread in self.threads:
            thread.join()

    def report(self, change):
        requests, streams, failures = map(len, self.results.values())
        claim = f"{requests} requests and {streams} streams have succeeded during {change}, and {failures} have failed"
        expect(requests and streams and not failures, claim, self.results["failures"][:5])


def field(number, content):
    """Encodes a length-delimited protobuf field of up to 16,383 bytes."""
    length = len(content)
    return bytes([number << 3 | 2, *([length] if length < 128 else [length & 127 | 128, length >> 7])]) + content


def pick(address, text):
    """Sends a picker Envoy's ext_proc messages for one request and response. Returns the first worker that it picks.

    The field numbers come from `ProcessingRequest` in envoy/service/ext_proc/v3/external_processor.proto.
    """

    def headers(*pairs):
        pairs += (("content-type", "application/json"),)
        return field(1, b"".join(field(1, field(1, name.encode()) + field(3, value.encode())) for name, value in pairs))

    def whole_body(**fields):
        return field(1, json.dumps(fields).encode()) + b"\x10\x01"

    messages = [
        field(2, headers((":method", "POST"), (":path", "/v1/completions"))),
        field(4, whole_body(model="my-model", prompt=text)),
        field(3, headers((":status", "200"))),
        field(
            5,
            whole_body(
                choices=[{"index": 0, "text": "a"}], usage={"prompt_tokens": len(text) // 4, "completion_tokens": 1}
            ),
        ),
    ]
    frames = b"".join(len(message).to_bytes(5, "big") + message for message in messages)

    url = f"https://{address}:9002/envoy.service.ext_proc.v3.ExternalProcessor/Process"
    command = [
        "curl",
        "-sSk",
        "--http2",
        "--max-time",
        "60",
        "-H",
        "content-type: application/grpc",
        "--data-binary",
        "@-",
        url,
    ]
    result = subprocess.run(command, input=frames, capture_output=True, check=False)

    named = re.search(rb"10\.\d+\.\d+\.\d+:8000", result.stdout)
    expect(named, f"the picker {address} names a worker", result, quiet=True)
    return named[0].decode()
