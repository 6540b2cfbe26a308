// Tests mirrors against scripted nodes, and compares them with scans of a real cluster.

import assert from "node:assert/strict";
import { test } from "node:test";
import { clearInterval, setInterval } from "node:timers";
import { applyEvent, mapKey, NotApplied } from "understudy-client";
import { testNamespace } from "understudy-client/testing";
import { failure, next } from "./support/checks.js";
import { END, lost, refusal, startFake } from "./support/fake.js";

const CONFLICT = 4;
const at = (text) => ({ epoch: BigInt(text.split(".")[0]), version: BigInt(text.split(".")[1]) });
const added = (keys) => [...keys].map((key) => ({ key: Buffer.from(key), components: [{ added: 1n }] }));
const record = (position, keys, kind = 1) => ({ pair: at(position), kind, changes: added(keys) });
const watched = (kind, value) => ({ kind: { case: kind, value } });

/** Returns a page with one object for each letter of `keys`. */
function page(position, keys, token = "") {
  return { objects: [...keys].map((key) => ({ key: Buffer.from(key) })), pageToken: Buffer.from(token), tokens: { 0: at(position) } };
}

function scripted(t, { scans = [], follows = [], watches = [], ...handlers }) {
  return startFake(t, { scan: (_, n) => scans[n], follow: (_, n) => follows[n], watch: (_, n) => watches[n] ?? [], ...handlers });
}

/** Checks the next events. Each is described by its kind, its keys, and the entries of its cursor. */
async function expect(events, ...expected) {
  for (const description of expected) {
    const { kind, objects, changes, cursor } = (await events.next()).value;
    const keys = (objects ?? changes ?? []).map(({ key }) => key).join("");
    assert.equal([kind, keys, cursor.replace("mirror/7/00000000/", "")].filter(Boolean).join(" "), description);
  }
}

test("the loaded keys catch up with each page, and the watch begins at the last one", async (t) => {
  const { shop, requests } = await scripted(t, {
    scans: [page("1.2", "ab", "T"), page("1.6", "c", "U"), page("1.6", "d")],
    follows: [[{ records: [record("1.3", "ac"), record("1.4", "c"), record("1.5", "a", CONFLICT), record("1.7", "b")] }]],
    watches: [[watched("change", { pair: at("1.7"), changes: added("b") }), watched("progress", { positions: { 0: at("1.9") } })]],
  });
  await expect(shop.mirror(), "page ab 0:1.2:62:54", "change a 0:1.3:62:54", "page c 0:1.6:63:55", "page d 0:1.6", "loaded 0:1.6", "change b 0:1.7", "progress 0:1.9");
  assert.deepEqual(requests.scan.map(({ pageToken }) => `${pageToken}`), ["", "T", "U"]);
  assert.deepEqual([requests.follow.length, requests.watch[0].after[0].version], [1, 6n]);
});

test("a page is read again if the log ends or breaks before its position", async (t) => {
  const { shop } = await scripted(t, {
    scans: [page("1.5", "x"), page("1.5", "y"), page("1.5", "b")],
    follows: [[{ records: [record("1.3", "a")] }, END], [{}, lost()], [{ through: at("1.5") }]],
  });
  await expect(shop.mirror("mirror/7/00000000/0:1.2:61:54"), "change a 0:1.3:61:54", "page b 0:1.5", "loaded 0:1.5");
});

test("a fork, a trimmed log, a page from the past and a gap each reset the shard", async (t) => {
  const { shop } = await scripted(t, {
    scans: [page("2.3", "x"), page("2.3", "a", "T"), page("2.9", "x"), page("2.9", "a", "T"), page("2.8", "x"), page("3.9", "a"), page("4.9", "")],
    follows: [[refusal("FORKED", { cut: "1.1" })], [refusal("COMPACTED")]],
    watches: [[watched("gap", { first: at("4.9") })]],
  });
  const events = shop.mirror("mirror/7/00000000/0:1.2:61:54");
  await expect(events, "reset", "page a 0:2.3:61:54", "reset", "page a 0:2.9:61:54", "reset", "page a 0:3.9", "loaded 0:3.9", "reset");
  assert.equal((await next(events, "loaded")).cursor, "mirror/7/00000000/0:4.9");
});

test("a mirror refuses foreign and malformed cursors", async (t) => {
  const { shop } = await scripted(t, {});
  const entries = ["0", "1:1.1", "0:1.1;0:1.1", "0:1.1;", "0:1.1:6:54", "0:1.1:61", "0:1.1:61:", "0:1.99999999999999999999"];
  for (const cursor of [null, "7/1.1", "mirror/7/00000001/", ...entries.map((entry) => `mirror/7/00000000/${entry}`)]) {
    await failure(shop.mirror(cursor).next(), NotApplied, "FIELD_INVALID");
  }
  await failure(shop.mirror("mirror/8/00000000/").next(), NotApplied, "NAMESPACE_UNKNOWN");
  await failure(shop.watch("mirror/7/00000000/").next(), NotApplied, "FIELD_INVALID");
  await next(shop.mirror("mirror/7/e3069283/0:1.1", { prefix: "123456789" }), "loaded");
});

test("a mirror ends if its namespace is created again during a load, or before the watch", async (t) => {
  for (const [scans, follows] of [[[page("1.2", "")]], [[page("1.3", "")], [[refusal("FORKED")]]], [[refusal("FIELD_INVALID")]], [[page("1.3", "")], [[refusal("NOT_FOUND")]]]]) {
    const { shop } = await scripted(t, { scans, follows, route: (_, n) => ({ namespaceId: BigInt(7 + n), shardCount: 1 }) });
    const kinds = [];
    const read = async () => {
      for await (const { kind } of shop.mirror("mirror/7/00000000/0:1.2:61:54")) kinds.push(kind);
    };
    await failure(read(), NotApplied, "NAMESPACE_UNKNOWN");
    assert.deepEqual(kinds.filter((kind) => kind !== "progress"), []);
  }
  const watches = [[watched("change", { pair: at("1.7"), changes: added("b") })]];
  const { shop } = await scripted(t, { watches, route: (_, n) => ({ namespaceId: n < 2 ? 7n : 8n, shardCount: 1 }) });
  const events = shop.mirror("mirror/7/00000000/0:1.2");
  await next(events, "loaded");
  await failure(events.next(), NotApplied, "NAMESPACE_UNKNOWN");
});

test("a mirror checks the namespace after it has opened its watch again", async (t) => {
  const watches = [[watched("progress", {}), refusal("NO_LEASE")], [watched("change", { pair: at("1.7"), changes: added("b") })]];
  const { shop, requests } = await scripted(t, { watches, route: () => ({ namespaceId: requests.watch.length < 2 ? 7n : 8n, shardCount: 1 }) });
  const events = shop.mirror("mirror/7/00000000/0:1.2");
  await next(events, "loaded");
  await failure(events.next(), NotApplied, "NAMESPACE_UNKNOWN");
});

test("a page is read again if the log passes it in a later epoch", async (t) => {
  for (const passing of [{ records: [record("2.4", "a")] }, { through: at("2.4") }]) {
    const { shop } = await scripted(t, { scans: [page("1.5", "x"), page("2.4", "b")], follows: [[passing], [{ records: [record("2.4", "a")] }]] });
    await expect(shop.mirror("mirror/7/00000000/0:1.2:61:54"), "change a 0:2.4:61:54", "page b 0:2.4");
  }
});

test("a mirror that may not follow the log catches up with a watch", async (t) => {
  const change = (shard, position) => watched("change", { shard, pair: at(position), changes: added("az") });
  const others = [watched("progress", {}), change(1, "1.9"), watched("gap", { shard: 1 })];
  const { shop, requests } = await scripted(t, {
    scans: [page("1.5", "b", "U"), page("1.8", "x"), page("2.9", "a")],
    follows: [[refusal("PERMISSION_DENIED")]],
    watches: [[...others, change(0, "1.3"), watched("progress", { positions: { 0: at("1.5") } })], [watched("gap", {})]],
  });
  await expect(shop.mirror("mirror/7/00000000/0:1.2:61:54"), "change a 0:1.3:61:54", "page b 0:1.5:62:55", "reset", "page a 0:2.9");
  assert.deepEqual([requests.follow.length, requests.watch.map(({ after }) => after[0].version)], [1, [2n, 5n]]);
});

test("a mirror times out if a live stream never reaches the page", async (t) => {
  const watch = (_request, _n, call) => {
    const timer = setInterval(() => call.write(watched("progress", { positions: { 0: at("1.2") } })), 50);
    call.stream.on("close", () => clearInterval(timer));
    return [];
  };
  const { shop } = await scripted(t, { scan: () => page("1.5", "x"), follow: () => [refusal("PERMISSION_DENIED")], watch });
  await failure(shop.mirror("mirror/7/00000000/0:1.2:61:54", { timeoutMs: 2000 }).next(), NotApplied, "DEADLINE_PASSED");
});

test("a reset removes only the objects of its shard", async (t) => {
  const { shop } = await scripted(t, { route: () => ({ namespaceId: 7n, shardCount: 2 }), watches: [[watched("gap", { shard: 1 })]] });
  const events = shop.mirror("mirror/7/00000000/0:1.1;1:1.1");
  await next(events, "loaded");
  const copy = new Map(["a", "c"].map((key) => [key, { key: Buffer.from(key) }]));
  applyEvent(copy, await next(events, "reset"));
  assert.deepEqual([...copy.keys()], ["a"]);
});

test("binary keys have distinct keys in a copy", () => {
  assert.equal(new Set([Uint8Array.of(0xff), Uint8Array.of(0xfe), "\ufffd", "ff"].map(mapKey)).size, 4);
  assert.equal(mapKey(Buffer.from("ä")), "ä");
});

test("a copy equals a scan after random writes, restarts and a failover", async (t) => {
  const { namespace, killPrimary } = await testNamespace(t, { shards: 2 });
  let seed = 1;
  const pick = (items) => items[(seed = (seed * 48_271) % 2_147_483_647) % items.length];
  const keys = [...Array.from({ length: 12 }, (_, n) => `m/${n}`), Buffer.from("m/\xff", "latin1"), "other"];
  const operations = [
    (all, key) => all.put(key, `${seed}`),
    (all, key) => all.put(key, "", { ttlMs: 3_600_000 }),
    (all, key) => all.set(key, pick(["", "a", "z"]), `${seed}`),
    (all, key) => all.remove(key, pick(["", "a", "z", "count", "log"])),
    (all, key) => all.add(key, pick([-3, 0, 5]), { name: "count" }),
    (all, key) => all.append(key, pick(["", "x"]), { name: "log" }),
    (all, key) => all.expire(key, 7_200_000),
    (all, key) => all.persist(key),
    (all, key) => all.delete(key),
    (all, key) => all.get(key),
  ];
  const write = () => [0, 1, 2].reduce((all) => pick(operations)(all, pick(keys)), namespace.transaction()).commit({ timeoutMs: 60_000 });
  // These objects make each shard take several pages.
  for (let n = 0; n < 12; n++) await namespace.put(`m/${n}-large`, Buffer.alloc(600_000));
  for (let n = 0; n < 30; n++) await write();

  const copy = new Map();
  let [cursor, isLoaded, caughtUp] = [undefined, false, 0];
  while (!isLoaded) {
    for await (const event of namespace.mirror(cursor, { prefix: "m/" })) {
      applyEvent(copy, event);
      ({ cursor } = event);
      isLoaded = event.kind === "loaded";
      if (event.kind === "change") caughtUp++;
      if (event.kind === "page") for (let n = 0; n < 6; n++) await write();
      if (isLoaded || pick([true, false, false, false])) break;
    }
  }
  assert.ok(caughtUp > 0);
  await killPrimary("m/0");
  for (let n = 0; n < 60; n++) await write();
  // The tags `a` and `c` are in different shards, so their expiry comes after every other change.
  const ends = new Set(["m/{a}", "m/{c}"]);
  for (const key of ends) await namespace.put(key, "", { ttlMs: 1 });
  for await (const event of namespace.mirror(cursor, { prefix: "m/", timeoutMs: 60_000 })) {
    applyEvent(copy, event);
    if (event.expired) for (const { key } of event.changes) ends.delete(`${key}`);
    if (ends.size === 0) break;
  }
  const comparable = (objects) => new Map(objects.map((object) => [mapKey(object.key), { ...object, ttlMs: undefined }]));
  assert.deepEqual(comparable([...copy.values()]), comparable(await Array.fromAsync(namespace.scan({ prefix: "m/" }))));
});

test("the streams of a tag see its part of a transaction across shards", async (t) => {
  const { namespace } = await testNamespace(t, { shards: 2 });
  const options = { prefix: "{c}" };
  const streams = [namespace.mirror(undefined, options), namespace.watch(undefined, options), namespace.follow(undefined, options)];
  assert.match((await next(streams[0], "loaded")).cursor, /\/1:[\d.]+$/);
  await next(streams[1], "progress");
  await namespace.transaction().add("{a}", -1).add("{c}", 1).commit();
  for (const events of streams) {
    const { shard, changes, acrossShards } = await next(events, "change");
    assert.deepEqual([shard, changes.map(({ key }) => `${key}`), acrossShards], [1, ["{c}"], true]);
  }
});
