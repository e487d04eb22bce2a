// A DNS server that answers every A query with 127.0.0.1, or fails (RFC 1035, section 4.1).
import { createSocket } from 'node:dgram';

const HEADER_BYTES = 12;
const TYPE_A = 1;
const SERVER_FAILURE = 2;
/** The answer record: a pointer to the queried name, type A, class IN, a TTL of 1 s, and the four address bytes. */
const ANSWER = Buffer.from([0xc0, HEADER_BYTES, 0, TYPE_A, 0, 1, 0, 0, 0, 1, 0, 4, 127, 0, 0, 1]);

export class Dns {
  #socket = createSocket('udp4');
  fails = false;

  static async start() {
    const made = new Dns();
    made.#socket.on('message', (query, { port, address }) => made.#socket.send(made.#response(query), port, address));
    await new Promise((resolve) => {
      made.#socket.bind(0, '127.0.0.1', resolve);
    });
    made.address = `127.0.0.1:${made.#socket.address().port}`;
    return made;
  }

  #response(query) {
    const nameEnd = query.indexOf(0, HEADER_BYTES) + 1;
    const answers = !this.fails && query.readUInt16BE(nameEnd) === TYPE_A ? [ANSWER] : [];
    const header = Buffer.from([
      query[0],
      query[1],
      0x85,
      0x80 | (this.fails ? SERVER_FAILURE : 0),
      0,
      1,
      0,
      answers.length,
      0,
      0,
      0,
      0,
    ]);
    return Buffer.concat([header, query.subarray(HEADER_BYTES, nameEnd + 4), ...answers]);
  }

  close() {
    this.#socket.close();
  }
}
