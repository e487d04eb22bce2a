"""Usage: cache_history.py URL EVENTS [URL EVENTS...]. Records the KV events of vLLM engines, and answers questions.

Each line of input describes a chat request, with its engine and the times of its start and end. The line of output lists
how many of its tokens were cached at its start, and after each eviction until its end.
"""

import json
import sys
import urllib.request
from collections import Counter

import msgspec
import zmq


class History:
    def __init__(self, url, events):
        self.url = url
        self.socket = zmq.Context.instance().socket(zmq.SUB)
        self.socket.rcvhwm = 0
        self.socket.subscribe(b"")
        monitor = self.socket.get_monitor_socket(zmq.EVENT_HANDSHAKE_SUCCEEDED)
        self.socket.connect(events)
        monitor.recv_multipart()

        self.events = []
        # Maps a parent's hash and a block's tokens to the block's hash.
        self.children = {}
        self.block_tokens = None

    def receive(self):
        """Reads the events that have arrived so far."""
        while self.socket.poll(0):
            time, events, *_ = msgspec.msgpack.decode(self.socket.recv_multipart()[-1])
            for event in events:
                self.events.append((time, event))
                if event["type"] == "BlockStored":
                    self.index(event)

    def index(self, event):
        size = self.block_tokens = event["block_size"]
        parent = event["parent_block_hash"]
        for number, block in enumerate(event["block_hashes"]):
            self.children[parent, tuple(event["token_ids"][number * size : (number + 1) * size])] = block
            parent = block

    def blocks(self, messages):
        """Returns the hashes of the blocks that a prompt could reuse. Its last token is always computed."""
        body = json.dumps({"messages": messages}).encode()
        request = urllib.request.Request(f"{self.url}/tokenize", body, {"content-type": "application/json"})
        with urllib.request.build_opener(urllib.request.ProxyHandler({})).open(request) as response:
            tokens = json.load(response)["tokens"][:-1]

        chain = [None]
        for start in range(0, len(tokens) - self.block_tokens + 1, self.block_tokens):
            chain.append(self.children[chain[-1], tuple(tokens[start : start + self.block_tokens])])
        return chain[1:]

    def cached_tokens(self, messages, start, end):
        self.receive()
        chain = self.blocks(messages)
        copies = Counter()

        def prefix():
            return self.block_tokens * next((n for n, block in enumerate(chain) if copies[block] <= 0), len(chain))

        states = []
        for time, event in self.events:
            if time > end:
                break
            if time > start and not states:
                states.append(prefix())

            if event["type"] == "BlockStored":
                copies.update(event["block_hashes"])
            else:
                copies.subtract(event["block_hashes"])
                # The request's own blocks make the prefix longer again, but no gateway could have seen that.
                if states:
                    states.append(min(prefix(), states[-1]))
        return states


def main():
    histories = [History(url, events) for url, events in zip(sys.argv[1::2], sys.argv[2::2], strict=True)]
    print("subscribed", flush=True)

    for line in sys.stdin:
        question = json.loads(line)
        history = histories[question.pop("engine")]
        print(json.dumps(history.cached_tokens(**question)), flush=True)


if __name__ == "__main__":
    main()
