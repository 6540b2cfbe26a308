// Tests the creation and deletion of namespaces, and `modify`.

import assert from "node:assert/strict";
import { test } from "node:test";
import { DELETE, KEEP, NotApplied, OutcomeUnknown } from "understudy-client";
import { testNamespace } from "understudy-client/testing";
import { eventually, failure } from "./support/checks.js";
import { lost, refusal, startFake } from "./support/fake.js";

test("a client that knows only nodes creates and deletes a namespace", async (t) => {
  const { client } = await testNamespace(t);
  const options = { mode: "in_sync", shards: 2, copies: 2, transactions: true };
  const shop = await client.createNamespace("shop", options);
  assert.ok((await shop.transaction().put("a", "").put("c", "").commit()).applied);
  await failure(client.createNamespace("shop", options), NotApplied, "ALREADY_EXISTS");
  assert.equal(await (await client.createNamespace("shop", { ...options, ifNotExists: true })).count(), 2);
  assert.deepEqual([await client.deleteNamespace("shop"), await client.deleteNamespace("shop", { ifExists: true })], [true, false]);
  await failure(client.deleteNamespace("shop"), NotApplied, "NOT_FOUND");
  await eventually(() => shop.get("a").then(() => false, (error) => error.reason === "NAMESPACE_UNKNOWN"));
  for (const bad of [{ mode: "fast" }, { shards: 0 }, { copies: 8 }, { transactions: "yes" }, { if_not_exists: true }]) {
    await failure(client.createNamespace("shop", bad), NotApplied, "FIELD_INVALID");
  }
});

test("a creation keeps its id through retries, and waits for the primaries", async (t) => {
  const responses = [lost(), refusal("NOT_ALLOWED"), { id: 9n }];
  const manager = await startFake(t, { createNamespace: (_, n) => responses[n] });
  const shards = (primary) => ({ shardCount: 1, shards: [{ primary }] });
  const routes = [refusal("NAMESPACE_UNKNOWN"), { namespaceId: 8n, ...shards(1n) }, { namespaceId: 9n, ...shards(0n) }, { namespaceId: 9n, ...shards(1n) }];
  const { client } = await startFake(t, { route: ({ namespace }) => (namespace ? routes.shift() : { managers: [manager.address] }) });
  const error = await failure(client.createNamespace("shop"), OutcomeUnknown);
  assert.deepEqual([(await error.retry()).name, routes], ["shop", []]);
  assert.deepEqual(manager.requests.createNamespace.slice(1), Array(2).fill(manager.requests.createNamespace[0]));
});

test("without direct routing, a command goes only to the endpoints", async (t) => {
  const { client, requests } = await startFake(t, { deleteNamespace: () => ({}) }, { directRouting: false });
  assert.deepEqual([await client.deleteNamespace("shop"), requests.route], [true, []]);
});

test("modify sets one component, keeps the object, or deletes it", async (t) => {
  const { namespace, loseNextResponse } = await testNamespace(t);
  await namespace.transaction().put("k", "", { ttlMs: 3_600_000 }).set("k", "role", "admin").commit();
  const before = await namespace.get("k");
  await Promise.all(Array.from({ length: 4 }, () => namespace.modify("k", async ({ value }) => `${value}x`, { timeoutMs: 60_000 })));
  const after = await namespace.get("k");
  assert.deepEqual([`${after.value}`, `${after.component("role")}`, after.expiresAt], ["xxxx", "admin", before.expiresAt]);

  assert.equal(await namespace.modify("k", () => KEEP, { ttlMs: 1 }), undefined);
  for (const result of [undefined, null, 1.5, 2 ** 53, {}]) await assert.rejects(namespace.modify("k", () => result), TypeError);
  assert.deepEqual((await namespace.get("k")).position, after.position);

  loseNextResponse();
  const error = await failure(namespace.modify("k", () => "guest", { name: "role", ttlMs: 7_200_000 }), OutcomeUnknown);
  assert.ok((await error.retry()).duplicate);
  const named = await namespace.get("k");
  assert.deepEqual([`${named.value}`, `${named.component("role")}`, named.expiresAt > before.expiresAt], ["xxxx", "guest", true]);

  assert.ok((await namespace.modify("k", () => DELETE, { name: "role" })).applied);
  assert.equal(await namespace.get("k"), undefined);
});

test("modify sets a counter, and never changes the kind of a component", async (t) => {
  const { namespace } = await testNamespace(t);
  await namespace.modify("n", () => 0, { ttlMs: 3_600_000 });
  for (const value of [-(2n ** 63n), 2n ** 63n - 1n, 7]) {
    assert.deepEqual((await namespace.modify("n", () => value)).results, [BigInt(value)]);
  }
  await failure(namespace.modify("n", ({ value }) => `${value}`), NotApplied, "WRONG_KIND");
  await failure(namespace.update("n", () => "8"), NotApplied, "WRONG_KIND");
  const counter = await namespace.get("n");
  assert.deepEqual([counter.value, counter.ttlMs > 0], [7n, true]);
  await namespace.put("text", "7");
  await failure(namespace.modify("text", () => 8), NotApplied, "WRONG_KIND");
});

test("the calls of one client take turns at a key, unless one waits for another", async (t) => {
  const { namespace } = await testNamespace(t, { mode: "lazy", shards: 1 });
  let runs = 0;
  const increment = () => namespace.modify("n", (found) => (runs++, (found?.value ?? 0n) + 1n), { timeoutMs: 120_000 });
  await Promise.all(Array.from({ length: 100 }, increment));
  assert.ok(runs < 200, `${runs} runs`);
  await namespace.modify("n", () => increment().then(() => KEEP), { timeoutMs: 120_000 });
  assert.equal((await namespace.get("n")).value, 101n);
});
