// Addresses on loopback at which no server responds, in different ways.

import { once } from "node:events";
import { connect, createServer } from "node:net";
import { Worker } from "node:worker_threads";

export const UNREACHABLE = {
  malformed: () => "unix:nothing",
  async refusing(t) {
    // The local port of a connection is reserved, and has no listener.
    const socket = connect(Number((await UNREACHABLE.silent(t)).split(":")[1]), "127.0.0.1");
    t.after(() => socket.destroy());
    await once(socket.on("error", () => undefined), "connect");
    return `127.0.0.1:${socket.localPort}`;
  },
  async silent(t) {
    const server = createServer((socket) => socket.on("error", () => undefined).resume());
    await once(server.listen(0, "127.0.0.1"), "listening");
    t.after(() => server.close());
    return `127.0.0.1:${server.address().port}`;
  },
  // Linux drops the packets of new connections while the queue of a listener is full.
  async dropping(t) {
    const source = `const server = require("node:net").createServer().listen({ host: "127.0.0.1", backlog: 1, port: 0 }, () => {
      require("node:worker_threads").parentPort.postMessage(server.address().port);
      Atomics.wait(new Int32Array(new SharedArrayBuffer(4)), 0, 0);
    });`;
    const worker = new Worker(source, { eval: true });
    const [port] = await once(worker, "message");
    const sockets = [0, 1].map(() => connect(port, "127.0.0.1").on("error", () => undefined));
    t.after(() => sockets.map((socket) => socket.destroy()) && worker.terminate());
    await Promise.all(sockets.map((socket) => once(socket, "connect")));
    return `127.0.0.1:${port}`;
  },
};
