// Tests times to live, counts, reverse scans and the store for express-session against one `understudy dev` cluster.

import assert from "node:assert/strict";
import { once } from "node:events";
import { after, before, test } from "node:test";
import { promisify } from "node:util";
import express from "express";
import session from "express-session";
import { Client, NotApplied } from "understudy-client";
import { UnderstudyStore } from "understudy-client/express-session";
import { failure, next } from "./support/checks.js";
import { startFake } from "./support/fake.js";
import { command, startCluster } from "./support/processes.js";

const HOUR = 3_600_000;
let cluster, client, shop;

const invoke = (store, method, ...args) => promisify(store[method]).call(store, ...args);
const expiringIn = (ms) => ({ user: 7, cookie: { expires: new Date(Date.now() + ms) } });

before(async () => {
  cluster = await startCluster();
  await command(["namespace", "create", "shop", "--shards", "3", "--mode", "in_sync", "--endpoints", cluster.manager]);
  client = new Client(cluster.nodes, { timeoutMs: 30_000 });
  shop = client.namespace("shop");
});

after(async () => {
  client?.close();
  await cluster?.stop();
});

test("writes set, keep and remove the time to live", async () => {
  assert.deepEqual((await shop.put("k", "a", { ttlMs: HOUR })).results, [false]);
  const first = await shop.get("k");
  assert.ok(first.ttlMs > 0 && first.ttlMs < 2 * HOUR);
  await shop.update("k", () => "b");
  assert.equal(await shop.add("k", 1, { name: "n", ttlMs: 5 * HOUR }), 1n);
  assert.equal(await shop.expire("k", 5 * HOUR, { onlyIfUnset: true }), true);
  assert.deepEqual((await shop.get("k")).expiresAt, first.expiresAt);
  await shop.update("k", () => "c", { ttlMs: 3 * HOUR });
  assert.ok((await shop.get("k")).expiresAt - first.expiresAt > HOUR);
  assert.equal(await shop.persist("k"), true);
  assert.equal((await shop.get("k")).expiresAt, undefined);
  assert.deepEqual([await shop.expire("absent", HOUR), await shop.persist("absent")], [false, false]);
});

for (const method of ["watch", "follow"]) {
  test(`the folded events of ${method} equal a scan`, async () => {
    const prefix = `{${method}}`;
    const events = shop[method](undefined, { prefix });
    if (method === "watch") await next(events, "progress");
    for (const name of "abc") await shop.put(prefix + name, name, { ttlMs: HOUR });
    await shop.expire(`${prefix}a`, 2 * HOUR);
    await shop.persist(`${prefix}b`);
    await shop.expire(`${prefix}c`, 1);
    const folded = new Map();
    for await (const event of events) {
      for (const { key, components, expiresAt } of event.changes ?? []) {
        const { value } = components[0] ?? folded.get(String(key));
        if (value === undefined) folded.delete(String(key));
        else folded.set(String(key), { value, expiresAt });
      }
      if (event.expired) break;
    }
    const scanned = await Array.fromAsync(shop.scan({ prefix }));
    assert.deepEqual([...folded], scanned.map(({ key, value, expiresAt }) => [String(key), { value, expiresAt }]));
    assert.equal(folded.size, 2);
  });
}

test("counts and reverse scans span all shards", async () => {
  const keys = Array.from({ length: 8 }, (_, index) => `range/${index}`);
  await Promise.all(keys.map((key) => shop.put(key, "v")));
  assert.deepEqual([await shop.count({ prefix: "range/" }), await shop.count({ start: keys[2], end: keys[5] })], [8, 3]);
  const scanned = await Array.fromAsync(shop.scan({ prefix: "range/", reverse: true, pageSize: 3 }));
  assert.deepEqual(scanned.map(({ key }) => String(key)), keys.toReversed());
});

test("a browser keeps its session until the logout", async (t) => {
  const store = new UnderstudyStore(shop, { prefix: "browser/" });
  const server = express()
    .use(session({ store, secret: "test", resave: false, saveUninitialized: false, cookie: { maxAge: HOUR } }))
    .get("/visit", (request, response) => response.json((request.session.visits = (request.session.visits ?? 0) + 1)))
    .get("/read", (request, response) => response.json(request.session.visits ?? 0))
    .get("/logout", (request, response) => request.session.destroy((error) => response.json(!error)))
    .listen(0, "127.0.0.1");
  t.after(() => server.close().closeAllConnections());
  await once(server, "listening");
  let cookie = "";
  const get = async (path) => {
    const response = await fetch(`http://127.0.0.1:${server.address().port}${path}`, { headers: { cookie } });
    cookie = response.headers.get("set-cookie")?.split(";")[0] ?? cookie;
    return response.json();
  };
  assert.deepEqual([await get("/visit"), await get("/visit")], [1, 2]);
  const [stored] = await Array.fromAsync(shop.scan({ prefix: "browser/" }));
  assert.ok(stored.expiresAt);
  assert.equal(await get("/read"), 2);
  assert.deepEqual((await shop.get(stored.key)).position, stored.position);
  assert.deepEqual([await get("/logout"), await get("/read"), await invoke(store, "length")], [true, 0, 0]);
});

test("touch renews after a tenth of the time, and leaves a destroyed session absent", async () => {
  const store = new UnderstudyStore(shop);
  for (const [remaining, isRenewed] of [[0.99 * HOUR, false], [0.8 * HOUR, true]]) {
    await invoke(store, "set", "s", expiringIn(remaining));
    const { expiresAt } = await shop.get("session/s");
    await invoke(store, "touch", "s", expiringIn(HOUR));
    assert.equal((await shop.get("session/s")).expiresAt > expiresAt, isRenewed);
  }
  await invoke(store, "destroy", "s");
  await invoke(store, "touch", "s", expiringIn(HOUR));
  assert.equal(await invoke(store, "get", "s"), null);
});

test("a session that only touch has kept alive survives a save", async () => {
  const store = new UnderstudyStore(shop, { prefix: "touched/" });
  // This is the state after `touch` has renewed a session beyond its first date.
  await shop.put("touched/s", JSON.stringify(expiringIn(-HOUR)), { ttlMs: HOUR });
  const data = await invoke(store, "get", "s");
  for (const { cookie } of [data, (await invoke(store, "all")).s]) assert.ok(new Date(cookie.expires) > new Date());
  await invoke(store, "set", "s", { ...data, cart: 1 });
  assert.equal((await invoke(store, "get", "s")).cart, 1);
});

test("every stored session expires, and clear deletes only sessions", async () => {
  const store = new UnderstudyStore(shop, { prefix: "all/" });
  await shop.put("all", "not a session");
  await invoke(store, "set", "a", { cookie: { expires: null } });
  for (const ms of [HOUR, 0]) await invoke(store, "set", "b", expiringIn(ms));
  await failure(invoke(store, "set", "c", expiringIn(NaN)), NotApplied, "FIELD_INVALID");
  assert.ok((await shop.get("all/a")).expiresAt);
  assert.deepEqual([await invoke(store, "all"), await invoke(store, "length")], [{ a: { cookie: { expires: null } } }, 1]);
  await invoke(store, "clear");
  assert.deepEqual([await invoke(store, "length"), await shop.count({ prefix: "all" })], [0, 1]);
  for (const options of [{ prefix: "" }, { ttlMs: 0 }]) assert.throws(() => new UnderstudyStore(shop, options), NotApplied);
});

test("a session without remaining time is absent", async (t) => {
  const object = { expiresAtMs: 1n, ttlMs: 0n };
  const { shop, requests } = await startFake(t, { read: () => ({ objects: [{ object }] }), scan: () => ({ objects: [object] }) });
  const store = new UnderstudyStore(shop);
  await invoke(store, "touch", "s", expiringIn(HOUR));
  assert.deepEqual([await invoke(store, "get", "s"), await invoke(store, "all"), requests.execute], [null, {}, []]);
});

test("an addition without a result sets a time to live, and its retry has no result either", async () => {
  const options = { ttlMs: HOUR, idempotencyKey: "fee" };
  assert.equal(await shop.add("fees", 2, { ...options, noResult: true }), undefined);
  assert.equal(await shop.add("fees", 2, options), undefined);
  const { value, expiresAt } = await shop.get("fees");
  assert.deepEqual([value, expiresAt instanceof Date], [2n, true]);
});
