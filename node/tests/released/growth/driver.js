// Makes calls with the TypeScript library. __main__.py describes the protocol.

import { createInterface } from "node:readline";
import { applyEvent, Client } from "understudy-client";

const namespaces = new Map();
const locks = new Map();
const send = (message) => console.log(JSON.stringify(message, (_, value) => (typeof value === "bigint" ? Number(value) : value)));

async function call(id, namespace, name, key, other, idempotencyKey) {
  switch (name) {
    case "put":
      return (await namespace.put(key, "x")).applied;
    case "get":
      return (await namespace.get(key)).value.length;
    case "add":
      return namespace.add(key, 1, { idempotencyKey: other });
    case "transfer":
      return (await namespace.transaction().add(key, -1).add(other, 1).commit({ idempotencyKey })).position;
    case "read":
      return (await namespace.getMany(key.split(" "))).map((found) => found?.value ?? 0);
    case "scan": {
      const keys = [];
      for await (const found of namespace.scan({ prefix: key, pageSize: 8 })) keys.push(found.key.toString());
      return keys;
    }
    case "count":
      return namespace.count({ prefix: key });
    case "modify":
      return (await namespace.modify(key, (found) => `${found.value}x`)).applied;
    case "lock": {
      const lock = await namespace.lock(key, { ttlMs: 6000 });
      locks.set(other, lock);
      return [lock.token.epoch, lock.token.version];
    }
    case "release":
      return locks.get(key).release();
    case "watch":
    case "follow":
      for await (const event of namespace[name](undefined, { prefix: key })) {
        send({ id, keys: (event.changes ?? []).map((change) => change.key.toString()), gap: event.kind === "gap" });
      }
      break;
    case "mirror": {
      const copy = new Map();
      for await (const event of namespace.mirror(undefined, { prefix: key })) {
        applyEvent(copy, event);
        send({ id, keys: [...copy.keys()], gap: event.kind === "reset" });
      }
    }
  }
  throw new Error(`${name} is unknown, or has ended`);
}

for await (const line of createInterface({ input: process.stdin })) {
  const [id, client, ...rest] = JSON.parse(line);
  if (!namespaces.has(client)) namespaces.set(client, new Client(process.argv[2].split(",")).namespace(process.argv[3]));
  call(id, namespaces.get(client), ...rest).then(
    (result) => send({ id, result }),
    (error) => send({ id, error: `${error.reason} ${error}` }),
  );
}
