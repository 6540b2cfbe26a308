// Tests times to live, reads across shards and expiry events on the wire, against a scripted server.

import assert from "node:assert/strict";
import { test } from "node:test";
import { NotApplied } from "understudy-client";
import { failure, next } from "./support/checks.js";
import { lost, refusal, startFake } from "./support/fake.js";

const result = (kind, value) => ({ kind: { case: kind, value } });

test("an invalid time to live sends nothing", async (t) => {
  const { shop, requests } = await startFake(t, {});
  for (const ttlMs of [0, -1, 0.5, NaN, Infinity, 1e13, null, "5"]) {
    const calls = [shop.put("k", "v", { ttlMs }), shop.add("k", 1, { ttlMs }), shop.update("k", () => "v", { ttlMs }), shop.expire("k", ttlMs)];
    await Promise.all(calls.map((call) => failure(call, NotApplied, "FIELD_INVALID")));
  }
  await failure(shop.expire("k"), NotApplied, "FIELD_INVALID");
  assert.deepEqual([requests.execute, requests.read], [[], []]);
});

test("a time to live is an operation without a result", async (t) => {
  const results = [result("existed", false), result("existed", true), result("counter", 5n), result("existed", true)];
  const outcomes = [{ status: 1, results }, { status: 3, failed: 1, failedIndex: 2 }];
  const { shop, requests } = await startFake(t, { execute: (_, n) => ({ outcome: outcomes[n] }) });
  const transaction = shop.transaction().put("a", "v", { ttlMs: 2 }).add("b", 5, { ttlMs: 60_000 });
  assert.deepEqual((await transaction.commit()).results, [false, 5n]);
  const expiries = [1, 3].map((index) => requests.execute[0].ops[index].kind.value);
  assert.deepEqual(expiries.map(({ afterMs, onlyIfUnset }) => [afterMs, onlyIfUnset]), [[2n, false], [60_000n, true]]);
  assert.equal((await failure(transaction.commit(), NotApplied, "WRONG_KIND")).metadata.operation, "1");
});

test("getMany splits a response that is too large", async (t) => {
  const readMany = ({ keys }) => (keys.length > 1 ? refusal("TOO_LARGE") : { objects: [{ object: { key: keys[0], expiresAtMs: 1000n, ttlMs: 0n } }] });
  const { shop } = await startFake(t, { readMany });
  const found = (await shop.getMany(["a", "b", "c"])).map(({ key, expiresAt, ttlMs }) => [String(key), expiresAt, ttlMs]);
  assert.deepEqual(found, ["a", "b", "c"].map((key) => [key, new Date(1000), 0]));
});

test("count adds up its pages", async (t) => {
  const { shop } = await startFake(t, { count: ({ pageToken }) => (pageToken.length > 0 ? { count: 4n } : { count: 3n, pageToken: Uint8Array.of(1) }) });
  assert.equal(await shop.count({ prefix: "p" }), 7);
});

test("an old node refuses counts and reverse scans", async (t) => {
  const { shop } = await startFake(t, { count: () => lost(12), scan: () => ({ objects: [{}] }) });
  await failure(shop.count(), NotApplied, "UNIMPLEMENTED");
  await failure(Array.fromAsync(shop.scan({ reverse: true })), NotApplied, "UNIMPLEMENTED");
});

test("a follower reports renewals, merges and expiries", async (t) => {
  const [REQUEST, EXPIRED, MERGED] = [1, 9, 10];
  const records = [
    [REQUEST, {}],
    [REQUEST, { oldExpiresAtMs: 1000n, expiresAtMs: 2000n }],
    [MERGED, { components: [{ added: 1n }] }],
    [EXPIRED, { components: [{ old: result("counter", 1n) }], oldExpiresAtMs: 2000n }],
  ].map(([kind, change], index) => ({ kind, pair: { epoch: 1n, version: BigInt(index + 1) }, changes: [{ key: Buffer.from("k"), ...change }] }));
  const { shop } = await startFake(t, { follow: () => [{ records }] });
  const events = shop.follow();
  const [renewal, merge, expiry] = [await next(events, "change"), await next(events, "change"), await next(events, "change")];
  assert.deepEqual(renewal.changes, [{ key: Buffer.from("k"), components: [], oldExpiresAt: new Date(1000), expiresAt: new Date(2000) }]);
  assert.deepEqual([merge.merged, merge.expired, expiry.merged, expiry.expired], [true, false, false, true]);
  await events.return();
});
