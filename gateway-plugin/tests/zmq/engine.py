"""Emulates vLLM's KV event sockets with the real libzmq: a PUB socket with a topic, and a ROUTER socket for replays.

The script prints its two ports, and starts with 300 batches in its replay buffer. After it has answered the first
replay request, it publishes 5,000 more batches. Only `make check` runs it.
"""

import collections
import struct

import zmq

PAST = 300
LIVE = 5_000


def payload(seq):
    tokens = b"".join(b"\xce" + struct.pack(">I", seq * 4 + nth) for nth in range(4))
    store = b"\x95\xabBlockStored\x91\xcf" + struct.pack(">Q", seq + 1) + b"\xc0\x94" + tokens + b"\x04"
    return b"\x92\xcb" + struct.pack(">d", float(seq)) + b"\x91" + store


context = zmq.Context()
publisher = context.socket(zmq.PUB)
router = context.socket(zmq.ROUTER)
publisher.set_hwm(100_000)
router.setsockopt(zmq.SNDHWM, 20_000)

ports = [socket.bind_to_random_port("tcp://127.0.0.1") for socket in (publisher, router)]
print(*ports, flush=True)

kept = collections.deque(((seq, payload(seq)) for seq in range(PAST)), maxlen=10_000)
seq = PAST
asked = False
while True:
    if router.poll(0 if asked and seq < PAST + LIVE else 20):
        client, empty, start = router.recv_multipart()
        assert empty == b"", empty
        for number, bytes_ in kept:
            if number >= struct.unpack(">Q", start)[0]:
                router.send_multipart([client, b"", b"kv", struct.pack(">Q", number), bytes_])
        router.send_multipart([client, b"", b"", b"\xff" * 8, b""])
        asked = True
    elif asked and seq < PAST + LIVE:
        publisher.send_multipart([b"other", struct.pack(">Q", seq), b"\xc1"])
        publisher.send_multipart([b"kv", struct.pack(">Q", seq), payload(seq)])
        kept.append((seq, payload(seq)))
        seq += 1
