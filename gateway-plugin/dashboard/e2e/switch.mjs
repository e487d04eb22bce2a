// A user-space UDP switch for mesh traffic. Each gateway advertises a port on the switch, which forwards datagrams to
// the gateway's real port. Tests can cut a link, or give it delay and packet loss.
import { createSocket } from 'node:dgram';

export class Switch {
  #homes;
  #sockets = [];
  #cut = new Set();
  #degraded = new Map();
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
    const { loss = 0, delay_ms = 0 } = this.#degraded.get(`${from} ${to}`) ?? {};
    if (Math.random() < loss) return;

    const send = () => this.#sockets[from]?.send(bytes, this.#homes[to], '127.0.0.1', () => {});
    if (delay_ms > 0) setTimeout(send, delay_ms);
    else send();
  }

  /** Gives both directions of a link a `loss` from 0 to 1 and a `delay_ms`. */
  degrade(one, other, path) {
    this.#degraded.set(`${one} ${other}`, path).set(`${other} ${one}`, path);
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
    this.#degraded.clear();
  }

  close() {
    this.#sockets.splice(0).forEach((socket) => socket.close());
  }
}
