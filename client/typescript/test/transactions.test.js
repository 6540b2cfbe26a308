// Tests transactions and reads across shards on the wire, against scripted nodes.

import assert from "node:assert/strict";
import { test } from "node:test";
import { setTimeout as sleep } from "node:timers/promises";
import { NotApplied } from "understudy-client";
import { eventually, failure, next } from "./support/checks.js";
import { refusal, startFake } from "./support/fake.js";
import { startEndpoint, startNode } from "./support/routing.js";

const CLIENT_ID = "5a1f27c0-93b1-7f6e-8d0e-2f6b1c9a7e44";

const absent = ({ keys }) => ({ objects: keys.map(() => ({})) });

test("a transaction goes to the primary of its bytewise smallest key", async (t) => {
  const [first, second] = [await startNode(t, 1), await startNode(t, 2)];
  const { shop } = await startEndpoint(t, [first, second]);
  const goesTo = (node, transaction) =>
    eventually(async () => {
      const before = node.requests.execute.length;
      return (await transaction.commit()) && node.requests.execute.length > before;
    });
  // The keys `a` and U+1F600 are in the first shard, and `c` and U+FF5E in the second. In UTF-16, U+1F600 comes before U+FF5E.
  await goesTo(second, shop.transaction().add("\u{1f600}", 1).add("\uff5e", 1));
  await goesTo(first, shop.transaction().add("c", 1).ifAbsent("a"));
});

test("getMany is not split once the namespace has transactions", async (t) => {
  let transactions = false;
  const readMany = (request) => (transactions ? refusal("TOO_LARGE") : absent(request));
  const { shop, requests } = await startFake(t, { route: () => ({ shardCount: 2, transactions }), readMany });
  const keys = Array.from({ length: 1001 }, (_, n) => `k${n}`);
  assert.equal((await shop.getMany(keys)).length, 1001);
  transactions = true;
  await sleep(1100);
  await failure(shop.getMany(keys), NotApplied, "TOO_LARGE");
  await failure(shop.getMany(["a", "c"]), NotApplied, "TOO_LARGE");
  assert.deepEqual(requests.readMany.map((request) => request.keys.length), [1000, 1, 2]);
});

test("getMany stays one read if an endpoint lacks ReadMany", async (t) => {
  const read = (request, n) => (n === 0 ? absent(request) : refusal("TOO_LARGE"));
  const { shop, requests } = await startFake(t, { route: () => ({ shardCount: 2, transactions: true }), read });
  assert.deepEqual(await shop.getMany(["c", "a"]), [undefined, undefined]);
  await failure(shop.getMany(["c", "a"]), NotApplied, "TOO_LARGE");
  // A read that is too large for the stream is repeated as a call of its own.
  assert.deepEqual(requests.read.map(({ keys }) => keys.length), [2, 2, 2]);
});

test("the parts of a transaction are marked", async (t) => {
  const records = [1n, 2n].map((version) => ({
    pair: { epoch: 1n, version },
    requestId: { clientId: Buffer.from(CLIENT_ID.replaceAll("-", ""), "hex"), sequence: 9n },
    changes: [{ key: Buffer.from("k"), components: [{ added: 1n }] }],
    acrossShards: version === 1n,
    parts: version === 1n ? 3 : undefined,
  }));
  const { shop } = await startFake(t, { follow: () => [{ records }], watch: () => records.map((value) => ({ kind: { case: "change", value } })) });
  for (const events of [shop.watch(), shop.follow()]) {
    const [part, other] = [await next(events, "change"), await next(events, "change")];
    assert.deepEqual([part.acrossShards, part.transactionId, other.acrossShards, other.transactionId], [true, `${CLIENT_ID}:9`, false, undefined]);
    assert.deepEqual([part.parts, other.parts], [3, undefined]);
    await events.return();
  }
});

test("a follower can get applied parts without changes", async (t) => {
  const [APPLIED, CONDITION_FAILED] = [1, 2];
  const records = [
    { pair: { epoch: 1n, version: 1n }, acrossShards: true, outcome: { status: CONDITION_FAILED } },
    { pair: { epoch: 1n, version: 2n }, acrossShards: true, outcome: { status: APPLIED } },
    { pair: { epoch: 1n, version: 3n }, changes: [{ key: Buffer.from("k"), components: [{ added: 1n }] }] },
  ];
  const { shop } = await startFake(t, { follow: () => [{ records }] });
  for (const allParts of [true, false]) {
    const events = shop.follow(undefined, { allParts });
    assert.equal((await next(events, "change")).position.version, allParts ? 2n : 3n);
    await events.return();
  }
});
