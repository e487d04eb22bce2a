"""UDP relays that can partition a mesh. Each member advertises its relay's address instead of its own."""

import asyncio
from functools import partial

from lab import HOST, free_port


class Relay(asyncio.DatagramProtocol):
    def __init__(self, network, mesh_port):
        self.network = network
        self.mesh_port = mesh_port

    def datagram_received(self, data, sender):
        self.network.forward(data, source=sender[1], destination=self.mesh_port)


class Network:
    def __init__(self, lab):
        self.lab = lab
        self.relays = {}
        self.isolated = set()

    async def connect(self, members):
        loop = asyncio.get_running_loop()
        for member in members:
            member.advertised_port = free_port()
            relay, _ = await loop.create_datagram_endpoint(
                partial(Relay, self, member.mesh_port), (HOST, member.advertised_port)
            )
            self.relays[member.mesh_port] = relay
            self.lab.callback(relay.close)

    def split_off(self, members):
        self.isolated = {member.mesh_port for member in members}

    def heal(self):
        self.isolated = set()

    def forward(self, data, source, destination):
        if source in self.relays and (source in self.isolated) == (destination in self.isolated):
            # The datagram leaves from the sender's relay, so that a reply to its source address cannot bypass the relays.
            self.relays[source].sendto(data, (HOST, destination))
