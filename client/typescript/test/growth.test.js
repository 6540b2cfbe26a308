// Tests calls and streams across the growth of a namespace, against a real cluster and against scripted nodes.

import assert from "node:assert/strict";
import { after, before, test } from "node:test";
import { setTimeout as sleep } from "node:timers/promises";
import { applyEvent, Client, comparePositions } from "understudy-client";
import { next } from "./support/checks.js";
import { refusal, startFake } from "./support/fake.js";
import { command, startCluster } from "./support/processes.js";

const KEYS = Array.from({ length: 12 }, (_, number) => `k/${number}`);
const at = (epoch, version) => ({ epoch: BigInt(epoch), version: BigInt(version) });
const changes = [{ key: Buffer.from("{c}"), components: [{ added: 1n }] }];
const OLD = { namespaceId: 7n, shardCount: 1 };
const grown = (old = OLD) => ({ namespaceId: 8n, shardCount: 4, earlier: [old] });

let cluster, client;

before(async () => {
  cluster = await startCluster();
  client = new Client(cluster.nodes, { timeoutMs: 30_000 });
});

after(async () => {
  client?.close();
  await cluster?.stop();
});

/** Passes the events to `isLast` until it returns true, and leaves the iterator open. */
async function until(events, isLast) {
  for (;;) {
    const { value } = await events.next();
    if (isLast(value)) return value;
  }
}

function untilChanged(events, keys) {
  const missing = new Set(keys);
  return until(events, ({ kind, changes = [] }) => {
    assert.notEqual(kind, "gap");
    for (const { key } of changes) missing.delete(key.toString());
    return missing.size === 0;
  });
}

function untilLoaded(events, copy) {
  return until(events, (event) => {
    applyEvent(copy, event);
    return event.kind === "loaded";
  });
}

for (const shards of [1, 2]) {
  test(`calls and streams continue while ${shards} shards grow to 4`, { timeout: 120_000 }, async () => {
    const [name, options] = [`bank-${shards}`, { prefix: "k/" }];
    const bank = await client.createNamespace(name, { mode: "in_sync", shards, transactions: true });
    const streams = [bank.watch(undefined, options), bank.follow(undefined, options)];
    await next(streams[0], "progress");
    for (const key of KEYS) await bank.add(key, 1);
    const stored = await Promise.all(streams.map(async (events) => (await untilChanged(events, KEYS)).cursor));
    const first = await bank.put("paid", "once", { idempotencyKey: "rent" });
    const [copy, mirror] = [new Map(), bank.mirror(undefined, options)];
    const { cursor } = await untilLoaded(mirror, copy);
    const copies = [[copy, mirror], [new Map(copy), bank.mirror(cursor, options)]];

    const inShard = (await Array.fromAsync(bank.scan({ ...options, shard: 0 }))).map(({ key }) => key);
    const scan = bank.scan({ ...options, shard: 0, pageSize: 1 });
    await scan.next();

    const lock = await bank.lock("lock", { ttlMs: 60_000 });
    const waiter = bank.lock("lock");
    let isGrown = false;
    const write = async () => {
      for (let total = KEYS.length + 1; !isGrown; total++) {
        await bank.add(KEYS[total % KEYS.length], 1);
        assert.equal((await bank.getMany(KEYS)).reduce((sum, { value }) => sum + value, 0n), BigInt(total));
        await sleep(20);
      }
    };
    await Promise.all([write(), command(["namespace", "alter", name, "--shards", "4", "--wait", "50", "--endpoints", cluster.manager]).finally(() => (isGrown = true))]);
    assert.ok((await bank.transaction().ifEquals(lock.key, lock.owner).put("fenced", "").commit()).applied);
    await lock.release();
    assert.ok(comparePositions((await waiter).token, lock.token) > 0);
    await (await waiter).release();
    const again = await bank.put("paid", "once", { idempotencyKey: "rent" });
    assert.deepEqual([again.duplicate, again.position], [true, first.position]);
    assert.deepEqual((await Array.fromAsync(scan)).map(({ key }) => key), inShard.slice(1));

    streams.push(bank.watch(stored[0], options), bank.follow(stored[1], options));
    for (const events of streams) {
      const gaps = [];
      await until(events, ({ kind, shard }) => kind === "gap" && gaps.push(shard) === 4);
      assert.deepEqual(gaps.sort(), [0, 1, 2, 3]);
    }
    // These keys are in all four shards.
    const later = KEYS.map((key) => `${key}+`);
    for (const key of later) await bank.put(key, "");
    for (const events of streams) await untilChanged(events, later);
    const expected = new Map((await Array.fromAsync(bank.scan(options))).map((object) => [object.key.toString(), object]));
    for (const [copy, events] of copies) {
      await untilLoaded(events, copy);
      assert.deepEqual(copy, expected);
    }
  });
}

/** Checks the kind, the shard and the cursor of the next events. */
async function expect(events, ...expected) {
  for (const description of expected) {
    const { kind, shard, cursor } = (await events.next()).value;
    assert.equal(`${kind} ${shard} ${cursor}`, description);
  }
}

test("only the last gap of a watch has the new cursor", async (t) => {
  const { shop, requests } = await startFake(t, {
    route: (_, n) => (n === 0 ? OLD : grown()),
    watch: ({ shardCount }) => [shardCount === 4 ? { kind: { case: "change", value: { shard: 3, pair: at(9, 6), changes } } } : refusal("NO_PRIMARY")],
    scan: () => ({ tokens: { 0: at(9, 5), 1: at(9, 5), 2: at(9, 5), 3: at(9, 5) } }),
  });
  await expect(shop.watch("7/1.2"), "gap 0 7/1.2", "gap 1 7/1.2", "gap 2 7/1.2", "gap 3 8/9.5/9.5/9.5/9.5", "change 3 8/9.5/9.5/9.5/9.6");
  assert.deepEqual(requests.watch.map(({ shardCount }) => shardCount), [1, 4]);
});

test("a tag gets a gap for its old and its new shard, and a follower reads the new one from its first record", async (t) => {
  const follows = [[refusal("COMPACTED", { first: "6" })], [{ records: [{ pair: at(9, 6), kind: 1, changes }] }, refusal("FORKED", { cut: "2.5" })], [{ end: at(10, 5) }]];
  const { shop, requests } = await startFake(t, { route: () => grown(), follow: (_, n) => follows[n] ?? [], scan: () => ({ tokens: { 3: at(9, 5) } }) });
  await expect(shop.watch("7/1.2", { prefix: "{c}" }), "gap 0 7/1.2", "gap 3 8////9.5");
  const cursor = "8/0.0/0.0/0.0";
  await expect(shop.follow("7/1.2", { prefix: "{c}" }), "gap 0 7/1.2", `gap 3 ${cursor}/0.5`, `change 3 ${cursor}/0.5,9.6`, `gap 3 ${cursor}/10.5`);
  assert.deepEqual([requests.follow[1].fromVersion, requests.follow[1].after], [6n, undefined]);
});

test("a mirror starts again if the namespace grows during its load", async (t) => {
  const page = (key, position) => ({ objects: [{ key: Buffer.from(key) }], pageToken: Buffer.from("T"), tokens: { 0: position } });
  const scans = [page("a", at(1, 2)), refusal("NO_PRIMARY"), page("b", at(9, 5))];
  const { shop, requests } = await startFake(t, { route: (_, n) => (n === 0 ? OLD : grown()), scan: (_, n) => scans[n] });
  await expect(shop.mirror(), "page 0 mirror/7/00000000/0:1.2:61:54", "reset 0 mirror/7/00000000/", "page 0 mirror/8/00000000/0:9.5:62:54");
  assert.deepEqual(requests.scan.map(({ shardCount }) => shardCount), [1, 1, 4]);
});

test("a mirror resumes between its resets", async (t) => {
  const { shop } = await startFake(t, { route: () => grown({ ...OLD, shardCount: 2 }) });
  const first = await next(shop.mirror("mirror/7/00000000/0:1.1;1:1.1"), "reset");
  const second = await next(shop.mirror(first.cursor), "reset");
  assert.ok(KEYS.every((key) => first.covers(key) !== second.covers(key)));
});

test("a count of one shard covers its keys after a growth", async (t) => {
  // Only the tag `c` was in the second of two shards.
  const old = { ...OLD, shardCount: 2 };
  const { shop } = await startFake(t, {
    route: (_, n) => (n === 0 ? old : grown(old)),
    count: (_, n) => (n === 0 ? { count: 1n, pageToken: Buffer.from("T") } : refusal("STARTING")),
    scan: () => ({ objects: ["a", "{c}1", "{c}2"].map((key) => ({ key: Buffer.from(key) })) }),
  });
  assert.equal(await shop.count({ shard: 1 }), 2);
});

test("a node that is behind does not end a follower", async (t) => {
  const follows = [[refusal("STARTING")], [{ records: [{ pair: at(9, 6), kind: 1, changes }] }]];
  const { shop } = await startFake(t, { route: (_, n) => (n === 1 ? grown() : OLD), follow: (_, n) => follows[n] });
  await expect(shop.follow("8////9.5", { prefix: "{c}" }), "change 3 8////9.5,9.6");
});
