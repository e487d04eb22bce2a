// A user-space UDP switch for mesh traffic. Each gateway advertises a port on the switch, which forwards datagrams to
// the gateway's real port. Tests can cut a link in one or both directions.
import { createSocket } from 'node:dgram';

export class Switch {
  #homes;
  #sockets = [];
  #cut = new Set();
  faces = [];

  /** Starts a switch for gateways with these mesh ports. */
  static async start(homes) {
    const made = new Switch();
    made.#homes = homes;
    for (const to of homes.keys()) {
      const socket = createSocket({ type: 'udp4', recvBufferSize: 1 << 20, sendBufferSize: 1 << 20 });
      await new Promise((resolve) => {
        socket.bind(0, '127.0.0.1', resolve);
      });
      socket.on('message', (bytes, { port }) => made.#carry(bytes, homes.indexOf(port), to));
      made.#sockets.push(socket);
      made.faces.push(socket.address().port);
    }
    return made;
  }

  #carry(bytes, from, to) {
    if (from < 0 || this.#cut.has(`${from} ${to}`)) return;
    this.#sockets[from].send(bytes, this.#homes[to], '127.0.0.1', () => {});
  }

  /** Cuts all links between these gateways and the others. */
  isolate(...gateways) {
    for (const other of this.#homes.keys()) {
      if (!gateways.includes(other)) gateways.forEach((gateway) => this.cut(gateway, other));
    }
  }

  /** Cuts the link between two gateways. */
  cut(one, other) {
    this.#cut.add(`${one} ${other}`).add(`${other} ${one}`);
  }

  heal() {
    this.#cut.clear();
  }

  close() {
    this.#sockets.forEach((socket) => socket.close());
  }
}
