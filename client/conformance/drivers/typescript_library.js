// The driver for the TypeScript library. It runs in a directory in which the library's package is installed.

import { once } from "node:events";
import { createInterface } from "node:readline";
import { applyEvent, Client, DELETE, KEEP, NotApplied, OutcomeUnknown } from "understudy-client";

/** No call may reach this deadline, because the runner ends calls by injecting errors. */
const DEADLINE_MS = 200_000;

const [endpoints, attemptTimeoutMs] = process.argv.slice(2);
const directRouting = process.env.DIRECT_ROUTING !== "off";
const client = new Client(endpoints.split(","), { timeoutMs: DEADLINE_MS, attemptTimeoutMs: Number(attemptTimeoutMs), directRouting, site: process.env.SITE });
const unknown = new Map();
const cancellations = new Map();
const locks = new Map();
const copy = new Map();
let cursor;
let stream;

const commands = {
  write(namespace, command) {
    const options = { idempotencyKey: command.idempotency_key };
    if (command.cancellable) {
      cancellations.set(command.id, new AbortController());
      options.signal = cancellations.get(command.id).signal;
    }
    return report(command, build(namespace.transaction(), command).commit(options));
  },

  retry(_, command) {
    return report(command, unknown.get(command.of).retry());
  },

  cancel(_, command) {
    cancellations.get(command.of).abort();
    return {};
  },

  async get(namespace, command) {
    const found = await namespace.get(bytes(command.key));
    return { object: found ? objectJson(found) : null };
  },

  async get_many(namespace, command) {
    const objects = await namespace.getMany(command.keys.map(bytes));
    return { objects: objects.map((found) => (found ? objectJson(found) : null)) };
  },

  async scan(namespace, command) {
    const objects = [];
    for await (const found of namespace.scan({ prefix: bytes(command.prefix) })) objects.push(objectJson(found));
    return { objects };
  },

  async count(namespace, command) {
    return { count: Number(await namespace.count({ prefix: bytes(command.prefix) })) };
  },

  async watch(namespace, command) {
    const [marks, parts] = [new Map(), {}];
    for await (const event of namespace.watch()) {
      for (const key of (event.changes ?? []).map((change) => change.key.toString("hex"))) {
        if (!command.keys.includes(key)) continue;
        marks.set(key, event.acrossShards);
        parts[key] = event.parts ?? null;
      }
      if (marks.size === command.keys.length) break;
    }
    return { across_shards: Object.fromEntries(marks), parts };
  },

  async follow(namespace, command) {
    const events = [];
    for await (const event of namespace.follow(cursor)) {
      cursor = event.cursor;
      if (event.kind === "gap") return { events: [...events, { event: "gap" }] };
      if (event.kind === "undo") events.push({ event: "undo", after: positionText(event.after) });
      if (event.kind !== "change") continue;
      const changes = event.changes.flatMap(({ key, components }) => components.map((change) => changeJson(key, change)));
      events.push({ event: "change", position: positionText(event.position), changes });
      if (changes.some(({ key }) => key === command.until)) break;
    }
    return { events };
  },

  async open(namespace, command) {
    await stream?.events.return();
    const isMirror = command.stream === "mirror";
    if (isMirror && !command.cursor) copy.clear();
    stream = { events: namespace[command.stream](command.cursor, { prefix: bytes(command.prefix) }), isMirror };
    return {};
  },

  async next() {
    const { value: event } = await stream.events.next();
    const keys = (event.objects ?? event.changes)?.map(({ key }) => key.toString("hex"));
    const response = { event: event.kind, cursor: event.cursor, keys };
    if (!stream.isMirror) return response;
    applyEvent(copy, event);
    return { ...response, copy: [...copy.values()].map(objectJson) };
  },

  modify(namespace, command) {
    const name = bytes(command.name ?? "");
    const append = (found) => extended(found?.component(name), command.value);
    const double = (found) => (typeof found?.component(name) === "bigint" ? 2n * found.component(name) : 1n);
    const modifier = { keep: () => KEEP, delete: () => DELETE, append, double }[command.action];
    return report(command, namespace.modify(bytes(command.key), modifier, { name, ttlMs: command.ttl_ms }));
  },

  async transact(namespace, command) {
    let [runs, reads] = [0, []];
    const body = async (handle) => {
      runs++;
      reads = [];
      for (const step of command.steps) await runStep(handle, step, reads);
    };
    const toJson = ({ duplicate }) => (duplicate ? { result: "duplicate" } : { result: "applied", reads: reads.map(valueJson) });
    try {
      return { ...(await report(command, namespace.transact(body, { idempotencyKey: command.idempotency_key ?? undefined }), toJson)), runs };
    } catch (error) {
      if (!(error instanceof TooLow)) throw error;
      return { result: "raised", reads: reads.map(valueJson), runs };
    }
  },

  create_namespace({ name }, command) {
    const { mode, shards, copies, transactions, if_not_exists: ifNotExists } = command;
    return report(command, client.createNamespace(name, { mode, shards, copies, transactions, ifNotExists }), () => ({ result: "applied" }));
  },

  delete_namespace({ name }, command) {
    return report(command, client.deleteNamespace(name, { ifExists: command.if_exists }), () => ({ result: "applied" }));
  },

  async lock(namespace, command) {
    try {
      const lock = await namespace.lock(bytes(command.key), { ttlMs: command.ttl_ms, timeoutMs: command.timeout_ms });
      locks.set(command.id, lock);
      return { token: positionText(lock.token), owner: Buffer.from(lock.owner).toString("hex") };
    } catch (error) {
      if (!(error instanceof NotApplied) || command.timeout_ms === undefined) throw error;
      if (error.reason === "LOCK_TIMEOUT") return { token: null };
      if (error.reason === "DEADLINE_PASSED") return { token: null, unavailable: String(error) };
      throw error;
    }
  },

  async unlock(_, command) {
    return { was_held: await locks.get(command.of).release() };
  },

  async lost(_, command) {
    const lock = locks.get(command.of);
    if (!lock.signal.aborted) await once(lock.signal, "abort");
    return { held: lock.held };
  },
};

class TooLow extends Error {}

async function runStep(handle, step, reads) {
  const key = bytes(step.key ?? "");
  if (step.op === "get") reads.push((await handle.get(key))?.value);
  else if (step.op === "put") handle.put(key, bytes(step.value));
  else if (step.op === "add") handle.add(key, BigInt(step.delta));
  else if (step.op === "delete") handle.delete(key);
  else if (step.op === "extend") handle.put(key, extended((await handle.get(key))?.value, step.value));
  else if (reads.reduce((sum, value) => (typeof value === "bigint" ? sum + value : sum), 0n) < BigInt(step.at_least)) throw new TooLow();
}

/** A counter counts as empty. */
function extended(value, hex) {
  return Buffer.concat([Buffer.isBuffer(value) ? value : bytes(""), bytes(hex)]);
}

function build(transaction, command) {
  for (const op of command.ops) {
    const key = bytes(op.key);
    if (op.op === "put") transaction.put(key, bytes(op.value), { ttlMs: op.ttl_ms });
    else if (op.op === "set") transaction.set(key, bytes(op.name), bytes(op.value));
    else if (op.op === "add") transaction.add(key, BigInt(op.delta), { noResult: op.no_result });
    else if (op.op === "delete") transaction.delete(key);
    else if (op.ttl_ms) transaction.expire(key, op.ttl_ms);
    else transaction.persist(key);
  }
  if (command.if_position) {
    const [epoch, version] = command.if_position.split(".").map(BigInt);
    transaction.ifPosition(bytes(command.ops[0].key), { epoch, version });
  }
  if (command.if_at_least) transaction.ifAtLeast(bytes(command.ops[0].key), BigInt(command.if_at_least));
  if (command.if_value) transaction.ifEquals(bytes(command.if_value.key), bytes(command.if_value.value));
  return transaction;
}

async function report(command, write, toJson = writtenJson) {
  try {
    return toJson(await write);
  } catch (error) {
    if (error instanceof NotApplied) return { result: "not_applied", reason: error.reason, message: error.message, first_applied: error.firstApplied ?? null };
    if (!(error instanceof OutcomeUnknown)) throw error;
    unknown.set(command.id, error);
    return { result: "unknown", reason: error.reason };
  }
}

function writtenJson(written) {
  if (written === undefined) return { result: "kept" };
  const { applied, results, duplicate, position } = written;
  const counter = typeof results[0] === "bigint" ? String(results[0]) : null;
  return { result: applied ? "applied" : "condition_failed", counter, not_a_counter: written.notACounter, duplicate, position: positionText(position) };
}

function objectJson({ key, position, components, ttlMs }) {
  const entries = components.map(({ name, value }) => [name.toString("hex"), valueJson(value)]);
  return { key: key.toString("hex"), position: positionText(position), components: Object.fromEntries(entries), ttl_ms: ttlMs };
}

function changeJson(key, change) {
  const effect = change.kind === "add" ? { added: String(change.delta) } : { value: valueJson(change.value) };
  return { key: key.toString("hex"), name: change.name.toString("hex"), ...effect };
}

function valueJson(value) {
  return typeof value === "bigint" ? { counter: String(value) } : (value?.toString("hex") ?? null);
}

function positionText({ epoch, version }) {
  return `${epoch}.${version}`;
}

function bytes(hex) {
  return Buffer.from(hex, "hex");
}

async function run(command) {
  let response;
  try {
    response = await commands[command.command](client.namespace(command.namespace), command);
  } catch (error) {
    response = { error: String(error) };
  }
  process.stdout.write(`${JSON.stringify({ ...response, id: command.id })}\n`);
}

for await (const line of createInterface({ input: process.stdin })) void run(JSON.parse(line));
client.close();
