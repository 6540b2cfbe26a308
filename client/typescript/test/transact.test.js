// Tests transactions as functions, against a real cluster and against scripted nodes.

import assert from "node:assert/strict";
import { createHash } from "node:crypto";
import { test } from "node:test";
import { NotApplied, OutcomeUnknown } from "understudy-client";
import { testNamespace } from "understudy-client/testing";
import { failure } from "./support/checks.js";
import { APPLIED, refusal, startFake } from "./support/fake.js";

const PATIENT = { timeoutMs: 120_000 };
const absent = ({ keys }) => ({ objects: keys.map(() => ({})) });

const withdraw = (key, amount) => async (tx) => {
  const { value } = await tx.get(key);
  if (value < amount) throw new RangeError("too low");
  tx.add(key, -amount);
  return value - amount;
};

test("concurrent functions have no write skew, and lose no append, through a failover", async (t) => {
  const { namespace, killPrimary } = await testNamespace(t);
  await namespace.transaction().add("a", 5).add("b", 5).commit();
  const spend = (n) => async (tx) => {
    const [a, b] = [await tx.get("a"), await tx.get("b")];
    if (a.value + b.value === 0n) return false;
    tx.add(n % 2 ? "a" : "b", -1);
    tx.put("list", `${(await tx.get("list"))?.value ?? ""}${n},`);
    return true;
  };
  const all = Promise.all(Array.from({ length: 14 }, (_, n) => namespace.transact(spend(n), PATIENT)));
  await killPrimary("a");
  const winners = (await all).flatMap(({ value, written }, n) => (assert.equal(value, written !== undefined), value ? [`${n}`] : []));
  assert.equal(winners.length, 10);
  assert.deepEqual(`${(await namespace.get("list")).value}`.split(",").slice(0, -1).sort(), winners.sort());
});

test("a result or an exception from inconsistent reads is not passed on", async (t) => {
  const { namespace } = await testNamespace(t);
  for (const check of [(sum) => sum, (sum) => (assert.equal(sum, 0n), sum)]) {
    let runs = 0;
    const { value } = await namespace.transact(async (tx) => {
      const a = await tx.get("a");
      if (runs++ === 0) await namespace.transaction().add("a", -1).add("b", 1).commit();
      return check((a?.value ?? 0n) + (await tx.get("b")).value);
    }, PATIENT);
    assert.deepEqual([value, runs], [0n, 2]);
  }
});

test("the refusal of a write that came from inconsistent reads is not passed on", async (t) => {
  const read = ({ keys }, n) => ({ objects: keys.map((key) => ({ object: { key, components: [{}], pair: { version: n === 0 ? 1n : 2n } } })) });
  const { shop, requests } = await startFake(t, { read, execute: (_, n) => (n === 1 ? APPLIED : refusal("PERMISSION_DENIED")) });
  const body = async (tx) => tx.put("c", `${(await tx.get("a")).position.version}${(await tx.get("b")).position.version}`);
  await shop.transact(body);
  await failure(shop.transact(body), NotApplied, "PERMISSION_DENIED");
  assert.equal(requests.execute.length, 3);
});

test("reads show the run's own writes, and the handle ends with its run", async (t) => {
  const { shop, requests } = await startFake(t, { read: absent, execute: () => APPLIED });
  const { value: handle } = await shop.transact(async (tx) => {
    const before = tx.get("k");
    tx.put("k", "a");
    tx.append("k", "b");
    tx.add("k", 2, { name: "n", ttlMs: 5 });
    tx.add("blind", 1);
    const after = await tx.get("k");
    assert.deepEqual([await before, `${after.value}`, after.component("n"), after.position], [undefined, "ab", 2n, { epoch: 0n, version: 0n }]);
    tx.delete("k");
    assert.deepEqual(await tx.getMany(["k", "k"]), [undefined, undefined]);
    return tx;
  });
  assert.deepEqual([requests.read.length, requests.execute[0].preconditions.map(({ key }) => `${key}`)], [1, ["k"]]);
  assert.throws(() => handle.put("k", "late"), NotApplied);
  await failure(shop.transact((tx) => (tx.put("k", "a"), tx.add("k", 1), tx.get("k"))), NotApplied, "WRONG_KIND");
  await failure(shop.transact((tx) => tx.getMany(Array.from({ length: 1000 }, (_, n) => `${n}`))), NotApplied, "TOO_LARGE");
  await failure(shop.transact((tx) => tx.put(Buffer.alloc(17), ""), { idempotencyKey: "key" }), NotApplied, "FIELD_INVALID");
  assert.equal(requests.execute.length, 1);
});

test("a failed read ends the call, even if the function catches its error", async (t) => {
  const { shop, requests } = await startFake(t, { read: () => refusal("PERMISSION_DENIED"), execute: () => refusal("PERMISSION_DENIED") });
  const body = async (tx) => tx.put("k", (await tx.get("k").catch(() => undefined))?.value ?? "default");
  await failure(shop.transact(body), NotApplied, "PERMISSION_DENIED");
  await failure(shop.transact(body, { idempotencyKey: "key" }), OutcomeUnknown, "PERMISSION_DENIED");
  // The only write is the probe for an earlier call with the key.
  assert.deepEqual(requests.execute.map(({ ops }) => ops.map(({ kind }) => kind.case)), [["get"]]);
});

test("a probe names every key that was read", async (t) => {
  const { shop, requests } = await startFake(t, { read: absent, execute: () => refusal("REQUEST_ID_REUSED", { first_applied: "yes" }) });
  assert.equal((await shop.transact((tx) => tx.getMany(["a", "b"]), { idempotencyKey: "key" })).duplicate, true);
  assert.deepEqual(requests.execute[0].preconditions.slice(0, -1).map(({ key }) => `${key}`), ["a", "b"]);
});

for (const transactions of [true, false]) {
  test(`a key takes effect once, ${transactions ? "with" : "without"} transactions across shards`, async (t) => {
    const { namespace, loseNextResponse } = await testNamespace(t, { transactions, shards: 8 });
    await namespace.add("k", 10);
    let runs = 0;
    const disturbed = async (tx) => {
      const left = await withdraw("k", 4n)(tx);
      if (runs++ === 0) await namespace.add("k", 1);
      else loseNextResponse();
      return left;
    };
    const options = { ...PATIENT, idempotencyKey: "order-1" };
    const error = await failure(namespace.transact(disturbed, options), OutcomeUnknown);
    assert.deepEqual((await Promise.all([error.retry(), error.retry()])).map(({ value }) => value), [7n, 7n]);
    for (const amount of [4n, 100n]) assert.equal((await namespace.transact(withdraw("k", amount), options)).duplicate, true);
    await assert.rejects(namespace.transact(withdraw("k", 100n), { idempotencyKey: "order-2" }), RangeError);
    assert.equal((await namespace.transact(withdraw("k", 1n), { idempotencyKey: "order-2" })).value, 6n);
  });
}

test("the chain of a key advances only past slots that had no effect", async (t) => {
  const reused = (first) => refusal("REQUEST_ID_REUSED", first && { first_applied: first });
  const responses = [reused("no"), { outcome: { status: 3, discarded: true } }, reused("unknown"), reused(), reused("yes")];
  const { shop, requests } = await startFake(t, { execute: (_, n) => responses[n] });
  let runs = 0;
  const error = await failure(shop.transact((tx) => tx.put("k", `${runs++}`), { idempotencyKey: "key" }), OutcomeUnknown, "REQUEST_ID_REUSED");
  await failure(error.retry(), OutcomeUnknown);
  assert.equal((await error.retry()).duplicate, true);
  const hash = createHash("sha256").update("key").digest("hex");
  assert.deepEqual(requests.execute.map(({ idempotencyKey }) => `${idempotencyKey}`), [1, 2, 3, 3, 3].map((slot) => `${hash}/${slot}`));
  assert.deepEqual(requests.execute.slice(0, 3).map(({ ops }) => `${ops[0].kind.value.value}`), ["0", "0", "1"]);
  assert.equal(`${requests.execute[0].preconditions.at(-1).key}`, `${"\0".repeat(16)}understudy/key`);
});

test("a write with other content learns whether the first one under its key was applied", async (t) => {
  const { namespace } = await testNamespace(t);
  for (const [idempotencyKey, bound] of [["paid", 0], ["unpaid", 99]]) {
    const { applied } = await namespace.transaction().ifAtLeast("k", bound).add("k", 1).commit({ idempotencyKey });
    assert.equal((await failure(namespace.add("k", 2, { idempotencyKey }), NotApplied, "REQUEST_ID_REUSED")).firstApplied, applied);
  }
});

test("a function that loops on inconsistent reads runs again", async (t) => {
  const { namespace } = await testNamespace(t);
  await namespace.put("a", "b");
  let runs = 0;
  const walk = async (tx) => {
    let [links, isReversed] = [0, ++runs > 1];
    for (let next = await tx.get("a"); next; next = await tx.get(next.value), links++) {
      if (!isReversed) await namespace.transaction().delete("a").put("b", "a").commit();
      isReversed = true;
    }
    return links;
  };
  assert.deepEqual([(await namespace.transact(walk, PATIENT)).value, runs], [0, 2]);
});

test("a read that is refused after inconsistent reads runs the function again", async (t) => {
  const { namespace } = await testNamespace(t);
  let runs = 0;
  const read = async (tx) => {
    const first = await tx.get("a");
    if (++runs === 1) await namespace.transaction().put("a", "1").put("b", "1").commit();
    const isMixed = Boolean(first) !== Boolean(await tx.get("b"));
    return tx.get(isMixed ? Buffer.from([0xff, 0xff]) : "c");
  };
  assert.deepEqual([(await namespace.transact(read, PATIENT)).value, runs], [undefined, 2]);
});
