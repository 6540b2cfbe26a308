// Tests the library against one `understudy dev` cluster.

import assert from "node:assert/strict";
import { execFile } from "node:child_process";
import { readFile } from "node:fs/promises";
import { after, before, test } from "node:test";
import { setTimeout as sleep } from "node:timers/promises";
import { promisify } from "node:util";
import { Client, comparePositions, NotApplied, OutcomeUnknown, UnderstudyError } from "understudy-client";
import { eventually, failure, next } from "./support/checks.js";
import { mockWallClock } from "./support/clock.js";
import { command, startCluster } from "./support/processes.js";
import { startProxy } from "./support/proxy.js";

let cluster, members, manager, nodes, pids, client, shop;
const cli = (...args) => command([...args, "--endpoints", manager]);
const text = (object) => object?.value.toString();

function connect(t, endpoints, options) {
  const client = new Client(endpoints, { timeoutMs: 30_000, ...options });
  t.after(() => client.close());
  return client.namespace("shop");
}

before(async () => {
  cluster = await startCluster();
  ({ members, manager, nodes } = cluster);
  pids = members.slice(1).map((member) => member.pid);
  await cli("namespace", "create", "shop", "--shards", "5", "--mode", "in_sync");
  client = new Client(nodes, { timeoutMs: 30_000 });
  shop = client.namespace("shop");
  // The first write must not be part of a test, because it waits for the session's registration.
  await shop.put("first", "");
});

after(async () => {
  client?.close();
  await cluster?.stop();
});

test("put, get and delete keep bytes and text unchanged", async () => {
  const key = Uint8Array.of(1, 0, 0xff, 0x7b);
  for (const value of ["YWJj", "äö😀", "", Uint8Array.of(0, 0xff)]) {
    const written = await shop.put(key, value);
    const object = await shop.get(key);
    assert.deepEqual([object.key, object.value, object.position], [Buffer.from(key), Buffer.from(value), written.position]);
  }
  assert.deepEqual([await shop.delete(key), await shop.delete(key), await shop.get(key)], [true, false, undefined]);
});

test("counters are exact over the whole 64-bit range", async () => {
  assert.equal(await shop.add("limits", 2n ** 63n - 1n, { name: "max" }), 2n ** 63n - 1n);
  assert.equal(await shop.add("limits", -(2n ** 63n), { name: "min" }), -(2n ** 63n));
  await failure(shop.add("limits", 1, { name: "max" }), NotApplied, "OVERFLOW");
  await failure(shop.add("first", 1), NotApplied, "WRONG_KIND");
  assert.equal((await shop.get("limits")).component("max"), 2n ** 63n - 1n);
});

test("a transaction runs all operations or none", async () => {
  const writes = shop.transaction().ifAbsent("{t}a").put("{t}a", "x").append("{t}a", "yz").set("{t}a", "n", "1").add("{t}b", 4);
  const written = await writes.get("{t}a").get("{t}c").commit();
  assert.deepEqual(written.results.slice(0, 4), [false, 3n, false, 4n]);
  assert.deepEqual([text(written.results[4]), written.results[5]], ["xyz", undefined]);
  const guarded = () => shop.transaction().ifPresent("{t}a").ifEquals("{t}a", "1", { name: "n" }).ifEquals("{t}b", 4n).remove("{t}a", "n");
  const refused = await guarded().ifPosition("{t}a", { epoch: 2n ** 40n, version: 1n }).commit();
  assert.deepEqual([refused.applied, refused.failedCondition], [false, 3]);
  assert.deepEqual((await guarded().ifPosition("{t}a", written.position).commit()).results, [true]);
  await failure([..."abcdefgh"].reduce((all, key) => all.put(key, ""), shop.transaction()).commit(), NotApplied, "CROSS_SHARD");
  await failure(client.namespace("missing").put("k", "v"), NotApplied, "NAMESPACE_UNKNOWN");
});

test("getMany and scan span all shards", async () => {
  const keys = ["{}", "{a}{b}", "a}b{c", "{a", "}{ä}", ...Array.from({ length: 20 }, (_, n) => n)].map((suffix) => `many/${suffix}`);
  await Promise.all(keys.map((key) => shop.put(key, key)));
  const absent = Array.from({ length: 1001 }, (_, n) => `{absent}${n}`);
  assert.deepEqual((await shop.getMany([...keys, ...absent, keys[0]])).map(text), [...keys, ...absent.map(() => undefined), keys[0]]);
  assert.deepEqual((await Array.fromAsync(shop.scan({ prefix: "many/", pageSize: 7 }))).map(text), keys.toSorted());
  const range = await Array.fromAsync(shop.scan({ start: "many/7", end: "many/9", keysOnly: true }));
  assert.deepEqual(range.map(({ key, value }) => [`${key}`, value]), [["many/7", undefined], ["many/8", undefined]]);
});

test("getMany reads more than fits into one response", async () => {
  const keys = Array.from({ length: 6 }, (_, n) => `{large}${n}`);
  const large = client.namespace("default");
  for (const key of keys) await large.put(key, Buffer.alloc(2 ** 20));
  assert.deepEqual((await large.getMany(keys)).map((object) => object.value.length), keys.map(() => 2 ** 20));
});

test("concurrent updates lose nothing", async () => {
  await Promise.all(Array.from({ length: 8 }, () => shop.update("updated", async (object) => `${text(object) ?? ""}x`)));
  assert.equal(text(await shop.get("updated")), "xxxxxxxx");
  await failure(shop.update("updated", () => undefined), NotApplied, "FIELD_INVALID");
  await shop.update("updated", () => null);
  assert.equal(await shop.get("updated"), undefined);
});

test("bounds never oversell", async () => {
  await shop.add("stock", 3);
  const sales = await Promise.all(Array.from({ length: 8 }, () => shop.transaction().ifAtLeast("stock", 1).add("stock", -1).commit()));
  assert.equal(sales.filter((sale) => sale.applied).length, 3);
  const take = async () => (await shop.transaction().ifAtMost("rate", 1n, { name: "n" }).add("rate", 1n, { name: "n" }).commit()).applied;
  assert.deepEqual([await take(), await take(), await take()], [true, true, false]);
});

test("an idempotency key runs once across clients", async (t) => {
  const options = { idempotencyKey: "user-1:payment" };
  assert.deepEqual(await Promise.all(nodes.map((node) => connect(t, [node]).add("paid", 5, options))), [5n, 5n, 5n]);
  assert.equal((await shop.transaction().add("paid", 5).commit(options)).duplicate, true);
  await failure(shop.add("paid", 6, options), NotApplied, "REQUEST_ID_REUSED");
  assert.equal((await shop.get("paid")).value, 5n);
});

test("the README's example runs twice with the same result", async () => {
  const readme = await readFile(new URL("../README.md", import.meta.resolve("understudy-client")), "utf8");
  const example = /```js\n(.*?)```/s.exec(readme)[1].replace(/\["127.*?\]/, JSON.stringify(nodes));
  for (let run = 0; run < 2; run++) {
    const { stdout } = await promisify(execFile)(process.execPath, ["--input-type=module", "--eval", example], { env: {} });
    assert.equal(stdout, "true 300n\n");
  }
});

test("a lost response is an unknown outcome, and a retry gets the first outcome", async (t) => {
  const proxy = await startProxy(t, nodes[0]);
  const proxied = connect(t, [proxy.address], { directRouting: false });
  await proxied.add("lost", 1);
  proxy.dropping = true;
  const abort = new AbortController();
  const pending = failure(proxied.add("lost", 1, { signal: abort.signal }), OutcomeUnknown, "CANCELLED");
  while ((await shop.get("lost")).value !== 2n) await sleep(10);
  abort.abort();
  const error = await pending;
  proxy.reset();
  assert.equal(await proxied.add("lost", 10), 12n);
  assert.equal(await error.retry(), 2n);
  assert.equal((await shop.get("lost")).value, 12n);
});

test("a client skips managers", async (t) => {
  await failure(connect(t, [manager]).put("k", "v"), NotApplied, "UNIMPLEMENTED");
  // A client begins at a random endpoint.
  t.mock.method(Math, "random", () => 0);
  await connect(t, [manager, manager, nodes[0]]).put("k", "v");
});

test("a node of another cluster runs nothing", async (t) => {
  const pinned = connect(t, nodes, { clusterId: "5a1f27c0-93b1-4f6e-8d0e-2f6b1c9a7e44" });
  assert.match((await failure(pinned.put("pinned", "v", { timeoutMs: 700 }), UnderstudyError)).message, /cluster id mismatch|NO_RESPONSE/);
  assert.equal(await shop.get("pinned"), undefined);
});

for (const hours of [2, -30]) {
  test(`a clock that is off by ${hours} hours fails no write`, async (t) => {
    mockWallClock(t)(hours * 3_600_000);
    assert.equal(await connect(t, nodes).add(`clock${hours}`, 1), 1n);
  });
}

test("a watch reports changes, and resumes after a lost connection and from a cursor", async (t) => {
  const proxy = await startProxy(t, nodes[1]);
  const events = connect(t, [proxy.address]).watch(undefined, { prefix: "w/" });
  await next(events, "progress");
  await shop.put("unwatched", "v");
  const { position } = await shop.transaction().put("w/{w}a", "1").put("other{w}", "").commit();
  const first = await next(events, "change");
  const set = { kind: "set", name: Buffer.alloc(0), old: undefined, value: Buffer.from("1") };
  assert.deepEqual([first.position, first.changes], [position, [{ key: Buffer.from("w/{w}a"), components: [set] }]]);
  proxy.reset();
  await shop.add("w/b", 3);
  const second = await next(events, "change");
  assert.equal(second.changes[0].components[0].delta, 3n);
  await events.return();

  const abort = new AbortController();
  const resumed = shop.watch(first.cursor, { prefix: "w/", signal: abort.signal });
  assert.deepEqual((await next(resumed, "change")).changes, second.changes);
  abort.abort();
  await failure(next(resumed, "change"), NotApplied, "CANCELLED");
  await failure(client.namespace("default").watch(first.cursor).next(), NotApplied, "FIELD_INVALID");
});

test("a follower that restarts from its cursors sees each change once", async () => {
  await shop.put("f/a", "1");
  await shop.transaction().append("f/a", "2").commit();
  await shop.transaction().ifAbsent("f/a").put("f/a", "refused").commit();
  await shop.delete("f/a");
  for (const key of ["f/b", "f/c", "f/d"]) await shop.add(key, 1);
  const [seen, positions] = [[], new Map()];
  let cursor;
  while (seen.length < 6) {
    const events = shop.follow(cursor, { prefix: "f/" });
    const event = await next(events, "change");
    await events.return();
    assert.ok(!positions.has(event.shard) || comparePositions(positions.get(event.shard), event.position) < 0);
    positions.set(event.shard, event.position);
    seen.push(`${event.changes[0].key} ${event.changes[0].components[0].kind}`);
    cursor = event.cursor;
  }
  assert.deepEqual(seen.sort(), ["f/a append", "f/a remove", "f/a set", "f/b add", "f/c add", "f/d add"]);
});

const json = async (...args) => JSON.parse(await cli(...args, "--output", "json"));

async function requestsAt(member, name) {
  const metrics = await (await fetch(`${member.admin}/metrics`)).text();
  return [...metrics.matchAll(new RegExp(`^understudy_requests_total{.*namespace="${name}".*} (\\d+)`, "gm"))].reduce((sum, match) => sum + Number(match[1]), 0);
}

/** Returns whether a write and a read in each shard arrive at the primary that the cluster reports. */
async function isDirect(namespace) {
  const [{ shards }, { nodes }] = await Promise.all([json("cluster", "shards", "--namespace", namespace.name), json("cluster", "nodes")]);
  let direct = 0;
  for (const { shard, primary } of shards) {
    const member = members.find(({ name }) => name === nodes.find(({ id }) => id === primary)?.name);
    if (!member) return false;
    const [{ key }] = await Array.fromAsync(namespace.scan({ shard }));
    const before = await requestsAt(member, namespace.name);
    await namespace.add(key, 1);
    await namespace.get(key);
    if ((await requestsAt(member, namespace.name)) === before + 2) direct++;
  }
  return direct === shards.length;
}

test("requests go to the primaries, also after a namespace is created again and after a primary moves", async () => {
  const routed = client.namespace("routed");
  for (const shards of ["2", "5"]) {
    if (shards === "5") await cli("namespace", "delete", "routed");
    await cli("namespace", "create", "routed", "--shards", shards, "--mode", "in_sync");
    await eventually(async () => (await Promise.all(nodes.map((node) => fetch(`${node}/v1/routed/count`).then((it) => it.text())))).every((it) => /"count": ?0/.test(it)));
    await Promise.all(Array.from({ length: 30 }, (_, n) => routed.add(`k${n}`, 1)));
    await eventually(() => isDirect(routed));
  }
  await cli("cluster", "transfer", "0", "--namespace", "routed");
  await eventually(() => isDirect(routed));
});

test("additions run once while a node is killed, and a follower sees them all", async () => {
  const events = shop.follow(undefined, { prefix: "killed/" });
  const keys = Array.from({ length: 8 }, (_, n) => `killed/${n}`);
  const work = async (key) => {
    for (let n = 1n; n <= 10n; n++) {
      assert.equal(await shop.add(key, 1), n);
      if (n === 3n && key === keys[0]) process.kill(pids[0], "SIGKILL");
    }
  };
  const count = async () => {
    const sums = Object.fromEntries(keys.map((key) => [key, 0n]));
    for (let n = 0; n < 80; n++) {
      const [{ key, components }] = (await next(events, "change")).changes;
      sums[key] += components[0].delta;
    }
    return Object.values(sums);
  };
  const [sums] = await Promise.all([count(), ...keys.map(work)]);
  await events.return();
  assert.deepEqual(sums, keys.map(() => 10n));
});
