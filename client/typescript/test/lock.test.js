// Tests locks against a real cluster, and their handling of lost and late responses against scripted nodes.

import assert from "node:assert/strict";
import { execFile } from "node:child_process";
import { once } from "node:events";
import { test } from "node:test";
import { setTimeout as sleep } from "node:timers/promises";
import { promisify } from "node:util";
import { Client, comparePositions, NotApplied } from "understudy-client";
import { testNamespace } from "understudy-client/testing";
import { eventually, failure } from "./support/checks.js";
import { mockWallClock } from "./support/clock.js";
import { APPLIED, lost, refusal, startFake } from "./support/fake.js";
import { startProxy } from "./support/proxy.js";

const LONG = { ttlMs: 600_000 };
const TAKEN = { level: 3, outcome: { status: 2 }, pair: { epoch: 1n, version: 5n } };
const operationOf = ({ ops }) => ops[0].kind.case;
const WAITER = "waiter/00000000000000010000000000000005";
/** The lock with an owner, and the waiter whose try has got `TAKEN`. */
const QUEUED = { token: TAKEN.pair, objects: [{ object: { components: ["", WAITER].map((name) => ({ name: Buffer.from(name) })) } }] };
const waitersOf = async (namespace) => ((await namespace.get("k"))?.components ?? []).filter(({ name }) => name.length > 0).length;

test("holders exclude each other through a failover, and their tokens rise", async (t) => {
  const { namespace, killPrimary } = await testNamespace(t);
  const tokens = [];
  let holders = 0;
  const work = async () => {
    for (let round = 0; round < 3; round++) {
      const lock = await namespace.lock("report", LONG);
      assert.equal(++holders, 1);
      if (tokens.push(lock.token) === 4) await killPrimary("report");
      assert.ok((await namespace.transaction().ifEquals(lock.key, lock.owner).add("runs", 1).commit({ timeoutMs: 60_000 })).applied);
      holders--;
      assert.deepEqual([await lock.release({ timeoutMs: 60_000 }), await lock.release(), lock.held, lock.signal.aborted], [true, false, false, false]);
    }
  };
  await Promise.all([work(), work(), work()]);
  assert.ok(tokens.slice(1).every((token, index) => comparePositions(tokens[index], token) < 0));
  assert.equal((await namespace.get("runs")).value, 9n);
});

test("a wait ends at its timeout or signal, and bad options are refused", async (t) => {
  const { namespace } = await testNamespace(t);
  const lock = await namespace.lock("k", { ...LONG, timeoutMs: 0 });
  assert.match(`${(await namespace.get("k")).value}`, /^[\da-f]{32}$/);
  for (const timeoutMs of [0, 300]) await failure(namespace.lock("k", { timeoutMs }), NotApplied, "LOCK_TIMEOUT");
  await failure(namespace.lock("k", { signal: AbortSignal.timeout(300) }), NotApplied, "CANCELLED");
  for (const options of [{ ttlMs: 99 }, { timeoutMs: -1 }, { signal: 1 }, { ttl: 5 }]) await failure(namespace.lock("k", options), NotApplied, "FIELD_INVALID");
  await lock[Symbol.asyncDispose]();
  assert.equal(await namespace.get("k"), undefined);
});

test("a lock is renewed until another writer takes its key", async (t) => {
  const { namespace } = await testNamespace(t);
  const lock = await namespace.lock("k", { ttlMs: 6000 });
  await eventually(async () => comparePositions((await namespace.get("k")).position, lock.token) > 0);
  await namespace.put("k", "another owner");
  await eventually(() => lock.signal.aborted);
  assert.deepEqual([lock.held, lock.signal.reason.reason, await lock.release()], [false, "LOCK_LOST", false]);
  assert.equal(`${(await namespace.get("k")).value}`, "another owner");
});

test("a lock does not keep its process alive, and passes on when it expires", async (t) => {
  const { endpoints, name, namespace } = await testNamespace(t);
  const source = `import { Client } from "understudy-client";
    await new Client(${JSON.stringify(endpoints)}).namespace("${name}").lock("k", { ttlMs: 2000 });`;
  await promisify(execFile)(process.execPath, ["--input-type=module", "--eval", source], { env: {}, timeout: 90_000 });
  assert.ok((await namespace.lock("k", LONG)).held);
});

test("a waiter takes the lock only after the removal of its owner, and reads it again after a gap", async (t) => {
  const change = (key, components) => ({ records: [{ changes: [{ key: Buffer.from(key), components, expiresAtMs: 1n }] }], through: { epoch: 1n, version: 6n } });
  const streams = [[change("k", []), change("k2", [{}]), lost()], [refusal("COMPACTED")], [change("k", [{}])]];
  const { shop, requests } = await startFake(t, { execute: (_, n) => (n === 0 ? TAKEN : APPLIED), read: () => QUEUED, follow: (_, n) => streams[n] });
  await shop.lock("k", LONG);
  assert.deepEqual([requests.read.length, requests.follow.map(({ after }) => after.version)], [2, [5n, 6n, 5n]]);
  assert.deepEqual(requests.execute.map(({ ops }) => `${ops[0].kind.value.name}`), ["undefined", WAITER, ""]);
});

test("waiters of several clients get the lock in order of arrival, with four writes each", async (t) => {
  const { endpoints, name, namespace } = await testNamespace(t, { shards: 1 });
  const other = new Client(endpoints);
  t.after(() => other.close());
  const first = await namespace.lock("k", LONG);
  const [order, waiters] = [[], []];
  for (let n = 0; n < 12; n++) {
    waiters.push((n % 3 ? namespace : other.namespace(name)).lock("k", LONG).then((lock) => order.push(n) && lock.release()));
    await eventually(async () => (await waitersOf(namespace)) > n);
  }
  await first.release();
  await Promise.all(waiters);
  assert.deepEqual([order, await namespace.get("k")], [[...order.keys()], undefined]);
  assert.ok((await namespace.put("k", "")).position.version - first.token.version <= 12 * 6);
});

test("waiters outlast a dead waiter, and a release that deletes their queue", async (t) => {
  const { namespace } = await testNamespace(t, { shards: 1 });
  for (const release of [(lock) => lock.release(), () => namespace.delete("k")]) {
    const lock = await namespace.lock("k", LONG);
    await namespace.transaction().set("k", "waiter/0", "").commit();
    const waiters = [0, 1].map(async () => (await namespace.lock("k", LONG)).release());
    await eventually(async () => (await waitersOf(namespace)) === 3);
    await release(lock);
    await Promise.all(waiters);
  }
});

test("a timeout, an abort and close leave neither a waiter nor a lock", async (t) => {
  const { endpoints, name, namespace } = await testNamespace(t, { shards: 1 });
  const [client, controller] = [new Client(endpoints), new AbortController()];
  t.after(() => client.close());
  const lock = await namespace.lock("k", LONG);
  await client.namespace(name).lock("held", LONG);
  const closed = [0, 1].map(() => failure(client.namespace(name).lock("k"), NotApplied, "CANCELLED"));
  const aborted = failure(namespace.lock("k", { signal: controller.signal }), NotApplied, "CANCELLED");
  await eventually(async () => (await waitersOf(namespace)) === 3);
  await failure(namespace.lock("k", { timeoutMs: 300 }), NotApplied, "LOCK_TIMEOUT");
  controller.abort();
  client.close();
  await Promise.all([...closed, aborted]);
  await eventually(async () => (await waitersOf(namespace)) === 0 && !(await namespace.get("held")));
  await lock.release({ signal: controller.signal });
  await eventually(async () => !(await namespace.get("k")));
});

test("a waiter does without the queue if the cluster refuses to store it", async (t) => {
  const responses = [TAKEN, refusal("UNIMPLEMENTED"), TAKEN, APPLIED];
  const { shop, requests } = await startFake(t, { execute: (_, n) => responses[n], read: () => ({ objects: [{}] }) });
  await shop.lock("k", LONG);
  assert.deepEqual(requests.execute.map(operationOf), ["put", "setComponent", "put", "put"]);
});

test("an unknown acquisition is retried under its id, and released if the caller stops waiting", async (t) => {
  const outage = refusal("NO_MANAGER", { lasting: "true", applied: "unknown" });
  const retried = await startFake(t, { execute: (_, n) => (n < 2 ? outage : APPLIED) });
  await retried.shop.lock("k", LONG);
  assert.deepEqual(retried.requests.execute.map(({ requestId }) => requestId.sequence), [1n, 1n, 1n]);

  const { shop, requests } = await startFake(t, { execute: (request) => (operationOf(request) === "put" ? outage : APPLIED) });
  await failure(shop.lock("k", { timeoutMs: 0 }), NotApplied, "NO_MANAGER");
  await eventually(() => requests.execute.length === 2);
  assert.deepEqual([operationOf(requests.execute[1]), requests.execute[1].answeredUpto], ["removeComponent", 1n]);
});

test("a late acquisition counts only after a renewal", async (t) => {
  const execute = (_, n) => (n === 0 ? sleep(1000, APPLIED) : n === 1 ? TAKEN : APPLIED);
  const { shop, requests } = await startFake(t, { execute });
  const lock = await shop.lock("k", { ttlMs: 1000 });
  assert.deepEqual(requests.execute.slice(0, 2).map(operationOf), ["put", "expire"]);
  assert.notEqual(lock.owner, `${requests.execute[0].ops[0].kind.value.value}`);
});

test("a lock without renewals is lost, and leaves no request id open", async (t) => {
  const { shop, requests } = await startFake(t, { execute: (request) => (operationOf(request) === "expire" ? lost() : APPLIED) });
  const lock = await shop.lock("k", { ttlMs: 2000 });
  await once(lock.signal, "abort");
  assert.equal(await lock.release(), false);
  await eventually(async () => (await shop.add("n", 1)) && requests.execute.at(-1).answeredUpto === requests.execute.at(-1).requestId.sequence - 1n);
});

test("a lock is refused in the mode lazy, but not with one copy", async (t) => {
  const { namespace } = await testNamespace(t, { mode: "lazy", shards: 1 });
  assert.match((await failure(namespace.lock("k", LONG), NotApplied, "NOT_ALLOWED")).message, /in_sync/);
  assert.equal(await namespace.get("k"), undefined);
  const single = await testNamespace(t, { shards: 1, copies: 1 });
  assert.ok((await single.namespace.lock("k", LONG)).held);
});

test("an acquisition whose first response is lost gets the lock", async (t) => {
  const { endpoints, name, namespace } = await testNamespace(t, { shards: 1 });
  const proxy = await startProxy(t, `http://${endpoints[0].replace("http://", "")}`);
  const client = new Client([proxy.address], { directRouting: false });
  t.after(() => client.close());
  await client.namespace(name).put("other", "");
  proxy.dropping = true;
  const pending = client.namespace(name).lock("k", LONG);
  await eventually(() => namespace.get("k"));
  const { value } = await namespace.get("k");
  proxy.reset();
  assert.equal((await pending).owner, `${value}`);
});

test("a waiter that may not follow the log watches its shard", async (t) => {
  const watched = (kind, value) => ({ kind: { case: kind, value } });
  const removal = (shard) => watched("change", { shard, changes: [{ key: Buffer.from("k"), components: [{}] }] });
  const progress = watched("progress", { positions: { 0: { epoch: 1n, version: 6n } } });
  const streams = [[watched("progress", {}), removal(1), watched("gap", { shard: 1 }), progress, lost()], [watched("gap", {})], [removal(0)]];
  const handlers = { execute: (_, n) => (n === 0 ? TAKEN : APPLIED), read: () => QUEUED, follow: () => [refusal("PERMISSION_DENIED")], watch: (_, n) => streams[n] };
  const { shop, requests } = await startFake(t, handlers);
  await shop.lock("k", LONG);
  assert.deepEqual([requests.execute.length, requests.follow.length, requests.watch.map(({ after }) => after[0].version)], [3, 1, [5n, 6n, 5n]]);
});

test("a waiter that is never woken reads the lock again", async (t) => {
  const read = (_, n) => (n === 0 ? QUEUED : { objects: [{}] });
  const { address } = await startFake(t, { execute: (_, n) => (n === 0 ? TAKEN : APPLIED), read, follow: () => [{}] });
  // The library keeps the timer function that it finds at its import, so the wait can be shortened only in a new process.
  const source = `import timers from "node:timers";
    const original = timers.setTimeout;
    timers.setTimeout = function setTimeout(callback, ms) { return original(callback, ms === 30_000 ? 200 : ms); };
    const { Client } = await import("understudy-client");
    await new Client(["${address}"]).namespace("shop").lock("k", { ttlMs: 600_000 });`;
  await promisify(execFile)(process.execPath, ["--input-type=module", "--eval", source], { env: {}, timeout: 90_000 });
});

test("a lock is lost while the machine is suspended", async (t) => {
  const suspend = mockWallClock(t);
  const lock = await (await startFake(t, { execute: () => APPLIED })).shop.lock("k", LONG);
  suspend(0.9 * LONG.ttlMs);
  assert.deepEqual([lock.held, lock.signal.aborted], [false, true]);
});

test("a suspension is signalled before the next renewal", async (t) => {
  const suspend = mockWallClock(t);
  const { signal } = await (await startFake(t, { execute: () => APPLIED })).shop.lock("k", LONG);
  suspend(0.9 * LONG.ttlMs);
  await eventually(() => signal.aborted);
});

test("an acquisition that took two thirds of the time to live is renewed first", async (t) => {
  const suspend = mockWallClock(t);
  const execute = (_, n) => {
    if (n === 0) suspend(0.7 * LONG.ttlMs);
    return APPLIED;
  };
  const { shop, requests } = await startFake(t, { execute });
  await shop.lock("k", LONG);
  assert.deepEqual(requests.execute.map(operationOf), ["put", "expire"]);
});

test("an acquisition outlasts refusals of its client id", async (t) => {
  const refusals = [refusal("CLIENT_ID_REFUSED"), refusal("CLIENT_ID_REFUSED"), lost(), refusal("REQUEST_EXPIRED")];
  const { shop } = await startFake(t, { execute: (_, n) => refusals[n] ?? APPLIED });
  assert.ok((await shop.lock("k", LONG)).held);
});

test("a release survives an outage and a closed client, which loses its locks at once", async (t) => {
  const outage = refusal("NO_MANAGER", { lasting: "true", applied: "unknown" });
  const { shop, client, requests } = await startFake(t, { execute: (request) => (operationOf(request) === "removeComponent" ? outage : APPLIED) });
  assert.equal(await (await shop.lock("k", LONG)).release(), true);
  const lock = await shop.lock("k", LONG);
  assert.equal(requests.execute.at(-1).answeredUpto, 2n);
  client.close();
  assert.deepEqual([lock.signal.aborted, lock.held, await lock.release()], [true, false, false]);
});

test("a waiter leaves an object that is no lock as it was", async (t) => {
  const { namespace } = await testNamespace(t);
  await namespace.transaction().set("k", "zip", "1").commit();
  await assert.rejects(namespace.lock("k", { timeoutMs: 1000 }), NotApplied);
  await eventually(async () => (await waitersOf(namespace)) === 1);
  assert.equal((await namespace.get("k")).expiresAt, undefined);
});

test("an acquisition that is aborted or closed in flight gets its outcome before its release", async (t) => {
  for (const ending of ["abort", "close"]) {
    const { client, shop, requests } = await startFake(t, { execute: (_, n) => (n === 0 ? new Promise(() => undefined) : APPLIED) });
    const stop = new AbortController();
    const acquiring = failure(shop.lock("k", { signal: stop.signal }), NotApplied, "CANCELLED");
    await eventually(() => requests.execute.length === 1);
    if (ending === "abort") stop.abort();
    else client.close();
    await acquiring;
    await eventually(() => requests.execute.length === 3);
    assert.deepEqual(requests.execute.map(operationOf), ["put", "put", "removeComponent"]);
    assert.deepEqual(requests.execute[1].requestId, requests.execute[0].requestId);
  }
});
