// Tests the stream of reads and writes: its batches, its limits, and the outcome of requests that it loses.

import assert from "node:assert/strict";
import { test } from "node:test";
import { Client, NotApplied, OutcomeUnknown } from "understudy-client";
import { testNamespace } from "understudy-client/testing";
import { eventually, failure } from "./support/checks.js";
import { APPLIED, lost, refusal, startFake } from "./support/fake.js";

const NEVER = new Promise(() => undefined);
const PATIENT = { timeoutMs: 300_000, attemptTimeoutMs: 300_000 };
const times = (length, call) => Promise.all(Array.from({ length }, (_, n) => call(n)));

test("the calls of one turn share a message, and get their own responses in any order", async (t) => {
  const { promise: held, resolve: resume } = Promise.withResolvers();
  const read = ({ keys: [key] }, n) => (n === 49 ? (resume(), Promise.resolve()) : held).then(() => ({ objects: [{ object: { key } }] }));
  const { shop, requests } = await startFake(t, { read });
  await times(50, async (n) => assert.equal(`${(await shop.get(`k${n}`, { timeoutMs: n ? 60_000 : 5000 })).key}`, `k${n}`));
  const [{ items, sentUs }] = requests.executeStream;
  assert.deepEqual([items.length, sentUs > 0n, items[0].kind.value.deadlineMs < items[1].kind.value.deadlineMs], [50, true, true]);
});

test("requests in flight are retried under their ids when the stream breaks", async (t) => {
  const { shop, requests } = await startFake(t, { execute: (_, n) => (n < 9 ? NEVER : n === 9 ? lost() : APPLIED) });
  await times(10, () => shop.add("k", 1));
  const sequences = requests.execute.map(({ requestId }) => requestId.sequence);
  assert.deepEqual(sequences.slice(10).sort(), sequences.slice(0, 10).sort());
});

test("the status of a stream describes its requests only if the server has refused the stream", async (t) => {
  const refused = await startFake(t, { executeStream: () => refusal("UNAUTHENTICATED") });
  await failure(refused.shop.add("k", 1), NotApplied, "UNAUTHENTICATED");
  const ended = await startFake(t, { execute: (_, n, call) => (n === 0 ? (call.end(refusal("TOO_LARGE")), NEVER) : refusal("NOT_ALLOWED")) });
  await failure(ended.shop.add("k", 1), OutcomeUnknown, "NOT_ALLOWED");
});

test("a write that never left the process is not applied, and an abort leaves the other requests alone", async (t) => {
  const [early, late] = [new AbortController(), new AbortController()];
  const { shop, requests, stop, address } = await startFake(t, { execute: ({ ops }) => (`${ops[0].kind.value.key}` === "late" ? (late.abort(), NEVER) : APPLIED) });
  const calls = [failure(shop.add("early", 1, { signal: early.signal }), NotApplied, "CANCELLED"), failure(shop.add("late", 1, { signal: late.signal }), OutcomeUnknown, "CANCELLED")];
  early.abort();
  await Promise.all([...calls, shop.add("other", 1)]);
  assert.equal(requests.execute.length, 2);
  stop();
  await failure(new Client([address], { timeoutMs: 300 }).namespace("shop").add("k", 1), NotApplied, "NO_RESPONSE");
});

test("a stream that began before the cluster was known is replaced", async (t) => {
  const expected = [];
  const execute = (_request, _n, call) => expected.push(call.headers["understudy-cluster-id"]) && APPLIED;
  const { shop } = await startFake(t, { execute }, {}, { headers: { "understudy-cluster-id": "id" } });
  for (let n = 0; n < 2; n++) await shop.add("k", 1);
  assert.deepEqual(expected, [undefined, "id"]);
});

for (const [count, bytes, limit] of [[1500, 0, 1024], [20, 2 ** 20, 15]]) {
  test(`at most ${limit} writes of ${bytes} bytes are in flight, but a lock does not wait`, async (t) => {
    const { promise: held, resolve: resume } = Promise.withResolvers();
    const { shop, requests } = await startFake(t, { execute: ({ preconditions }) => (preconditions.length > 0 ? APPLIED : held) }, PATIENT);
    const all = times(count, () => shop.put("k", Buffer.alloc(bytes)));
    await eventually(() => requests.execute.length >= limit);
    for (const call of [(options) => shop.put("k", "", options), (options) => shop.getMany(["k"], options)]) await failure(call({ timeoutMs: 150 }), NotApplied, "DEADLINE_PASSED");
    await shop.lock("lock", { ttlMs: 600_000 });
    assert.equal(requests.execute.length, limit + 1);
    resume(APPLIED);
    await all;
  });
}

test("a cluster takes 20,000 concurrent puts, and large requests and responses", async (t) => {
  const { namespace } = await testNamespace(t, { mode: "lazy" });
  const options = { timeoutMs: PATIENT.timeoutMs };
  await times(20_000, (n) => namespace.put(`${n}`, "v", options));
  assert.equal(await namespace.count(), 20_000);
  const keys = await times(8, async (n) => (await namespace.put(`{a}${n}`, Buffer.alloc(2 ** 20, n), options)) && `{a}${n}`);
  const { value } = await namespace.transact((tx) => tx.getMany(keys), options);
  assert.deepEqual(value.map(({ value }) => value.at(-1)), [...keys.keys()]);
});
