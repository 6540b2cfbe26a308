// Tests the class of each error, the number of attempts, and the ids that they carry.

import assert from "node:assert/strict";
import { test } from "node:test";
import { Client, NotApplied, OutcomeUnknown, UpdaterFailed } from "understudy-client";
import { failure } from "./support/checks.js";
import { mockWallClock } from "./support/clock.js";
import { APPLIED, lost, refusal, startFake } from "./support/fake.js";

const CONTENT = "FIELD_INVALID TOO_LARGE CROSS_SHARD REQUEST_ID_REUSED".split(" ");
const FINAL = "NAMESPACE_UNKNOWN NOT_FOUND ALREADY_EXISTS UNAUTHENTICATED PERMISSION_DENIED NOT_ALLOWED UNIMPLEMENTED FORKED COMPACTED".split(" ");
const RETRIED = `NOT_PRIMARY STALE_EPOCH NOT_LEADER NO_LEASE STARTING STOPPING OVERLOADED COPY_BEHIND AWAITS_CONSENT IN_SYNC_TOO_FEW NO_MANAGER
  NO_PRIMARY PEER_UNREACHABLE DEADLINE_PASSED INTERNAL STORAGE_FULL STORAGE_FAILED STORAGE_CORRUPT`.split(/\s+/);

const idOf = ({ requestId }) => `${Buffer.from(requestId.clientId).toString("hex")}:${requestId.sequence}`;
const sessionOf = (request) => idOf(request).split(":")[0];

/** Starts a server that gives these responses in order, and applies every further write. */
async function scripted(t, ...responses) {
  const fake = await startFake(t, { execute: (_, n) => responses[n] ?? APPLIED });
  return { ...fake, sent: fake.requests.execute };
}

for (const reason of [...CONTENT, ...FINAL]) {
  test(`${reason} ends a write`, async (t) => {
    const { shop, sent } = await scripted(t, refusal(reason), lost(), refusal(reason), refusal(reason));
    const afterUnknown = CONTENT.includes(reason) ? NotApplied : OutcomeUnknown;
    await failure(shop.add("k", 1), NotApplied, reason);
    await failure(shop.add("k", 1), afterUnknown, reason);
    await failure(shop.add("k", 1, { idempotencyKey: "key" }), afterUnknown, reason);
    assert.equal(sent.length, 4);
  });
}

for (const reason of RETRIED) {
  test(`${reason} is retried under the same id`, async (t) => {
    const final = refusal("NOT_ALLOWED");
    const { shop, sent } = await scripted(t, refusal(reason), final, refusal(reason, { applied: "unknown" }), final);
    await failure(shop.add("k", 1), NotApplied);
    const error = await failure(shop.add("k", 1), OutcomeUnknown);
    assert.equal(await error.retry(), 1n);
    assert.deepEqual(sent.map(idOf), [1, 1, 2, 2, 2].map((n) => `${sessionOf(sent[0])}:${n}`));
  });
}

test("an unknown reason or a bare status leaves the outcome unknown", async (t) => {
  for (const first of [refusal("FROM_THE_FUTURE"), ...[3, 5, 12, 16].map((code) => lost(code))]) {
    const { shop } = await scripted(t, first, refusal("NOT_ALLOWED"));
    await failure(shop.add("k", 1), OutcomeUnknown, "NOT_ALLOWED");
  }
});

test("a refusal of one attempt says nothing about earlier ones", async (t) => {
  const refused = refusal("TOO_LARGE", { attempt: "refused", applied: "unknown" });
  const { shop } = await scripted(t, refused, lost(), refused, refusal("NO_MANAGER", { lasting: "true" }), { ...APPLIED, conflict: true });
  await failure(shop.add("k", 1), NotApplied, "TOO_LARGE");
  await failure(shop.add("k", 1), OutcomeUnknown, "TOO_LARGE");
  await failure(shop.add("k", 1), NotApplied, "NO_MANAGER");
  await failure(shop.add("k", 1), OutcomeUnknown, "CONFLICT");
});

test("an id is replaced once, and only if nothing can have run under it", async (t) => {
  const refused = refusal("CLIENT_ID_REFUSED", { table_time_ms: "1000000000000" });
  const { shop, sent } = await scripted(t, refused, refused, lost(), refused, refusal("REQUEST_EXPIRED", { applied: "unknown" }));
  await failure(shop.add("k", 1), NotApplied, "CLIENT_ID_REFUSED");
  await failure(shop.add("k", 1), OutcomeUnknown, "CLIENT_ID_REFUSED");
  await failure(shop.add("k", 1), OutcomeUnknown, "REQUEST_EXPIRED");
  await shop.add("k", 1);
  const sessions = sent.map(sessionOf);
  assert.deepEqual(sessions.map((session) => sessions.indexOf(session)), [0, 1, 2, 2, 4, 5]);
  assert.equal(new Date(parseInt(sessions[1].slice(0, 12), 16)).getUTCFullYear(), 2001);
});

test("answered_upto stays below a request whose outcome is unknown", async (t) => {
  const { shop, sent } = await scripted(t, APPLIED, refusal("NOT_ALLOWED", { applied: "unknown" }));
  await shop.add("k", 1);
  const error = await failure(shop.add("k", 1), OutcomeUnknown);
  await failure(error.retry({ timeoutMs: -1 }), OutcomeUnknown);
  await shop.add("k", 1);
  error.forget();
  await shop.add("k", 1);
  assert.deepEqual(sent.map((request) => request.answeredUpto), [0n, 1n, 1n, 3n]);
});

test("later writes move to a new session before they push out an unknown outcome", async (t) => {
  const { shop, sent } = await scripted(t, refusal("NOT_ALLOWED", { applied: "unknown" }));
  const error = await failure(shop.add("k", 1), OutcomeUnknown);
  // An aborted write takes a sequence number without a round trip.
  const signal = AbortSignal.abort();
  for (let n = 0; n < 5000; n++) await failure(shop.add("k", 1, { signal }), NotApplied, "CANCELLED");
  await shop.add("k", 1);
  await error.retry();
  assert.notEqual(sessionOf(sent[1]), sessionOf(sent[0]));
  assert.equal(idOf(sent[2]), idOf(sent[0]));
});

test("an idle session is replaced", async (t) => {
  const { shop, sent } = await scripted(t);
  await shop.add("k", 1);
  mockWallClock(t)(2 * 3_600_000);
  await shop.add("k", 1);
  assert.notEqual(sessionOf(sent[1]), sessionOf(sent[0]));
});

test("a retry has the original content, although the caller has reused its buffer", async (t) => {
  const { shop, sent } = await scripted(t, lost());
  const value = Buffer.from("old");
  const pending = shop.put("k", value, { idempotencyKey: "YWJj" });
  value.write("new");
  await pending;
  const contents = sent.map(({ ops, idempotencyKey, requestId }) => [`${ops[0].kind.value.value}`, `${idempotencyKey}`, requestId]);
  assert.deepEqual(contents, [["old", "YWJj", undefined], ["old", "YWJj", undefined]]);
});

test("the retry of an update continues after a failed condition, and only once", async (t) => {
  const responses = [refusal("NOT_ALLOWED", { applied: "unknown" }), { outcome: { status: 2 } }];
  const { shop, requests } = await startFake(t, { read: () => ({ objects: [{}] }), execute: (_, n) => responses[n] ?? APPLIED });
  const error = await failure(shop.update("k", () => "v"), OutcomeUnknown);
  assert.deepEqual([(await error.retry()).applied, (await error.retry()).applied], [true, true]);
  assert.deepEqual(requests.execute.map(({ requestId }) => requestId.sequence), [1n, 1n, 2n]);
});

test("concurrent retries apply an update once", async (t) => {
  const execute = ({ requestId }, n) => {
    if (n === 0) return refusal("NOT_ALLOWED", { applied: "unknown" });
    return requestId.sequence === 1n ? { outcome: { status: 2 } } : APPLIED;
  };
  const { shop, requests } = await startFake(t, { read: () => ({ objects: [{}] }), execute });
  const error = await failure(shop.update("k", () => "v"), OutcomeUnknown);
  await Promise.all([error.retry(), error.retry()]);
  assert.deepEqual(new Set(requests.execute.map(({ requestId }) => requestId.sequence)), new Set([1n, 2n]));
});

test("an unknown write inside an updater is not the outcome of the update", async (t) => {
  const execute = (_, n) => (n === 0 ? refusal("NOT_ALLOWED", { applied: "unknown" }) : APPLIED);
  const { shop } = await startFake(t, { read: () => ({ objects: [{}] }), execute });
  const error = await failure(shop.update("k", async () => `${await shop.add("n", 1)}`), UpdaterFailed);
  assert.equal(await error.cause.retry(), 1n);
});

test("a silent endpoint does not hide the reason of another", async (t) => {
  const responses = [refusal("IN_SYNC_TOO_FEW")];
  const execute = () => responses.shift() ?? new Promise(() => undefined);
  const fakes = [await startFake(t, { execute }), await startFake(t, { execute })];
  const client = new Client(fakes.map((fake) => fake.address), { timeoutMs: 1_500, attemptTimeoutMs: 10_000 });
  t.after(() => client.close());
  await failure(client.namespace("shop").add("k", 1), OutcomeUnknown, "IN_SYNC_TOO_FEW");
});

test("a silent endpoint is left for the next one", async (t) => {
  const ids = [];
  const execute = (request) => (ids.push(idOf(request)) === 1 ? new Promise(() => undefined) : APPLIED);
  const fakes = [await startFake(t, { execute }), await startFake(t, { execute })];
  const client = new Client(fakes.map((fake) => fake.address), { attemptTimeoutMs: 300 });
  t.after(() => client.close());
  await client.namespace("shop").add("k", 1);
  assert.equal(new Set(ids).size, 1);
  assert.ok(ids.length > 1);
});

test("at the deadline a write is unknown, and a read is not applied", async (t) => {
  const { shop } = await startFake(t, { execute: () => lost(), read: () => lost() }, { timeoutMs: 300 });
  await failure(shop.put("k", "v"), OutcomeUnknown, "NO_RESPONSE");
  await failure(shop.get("k"), NotApplied, "NO_RESPONSE");
});

test("closing the client cancels its calls", async (t) => {
  const { client, shop } = await startFake(t, { execute: () => new Promise(() => client.close()) });
  await failure(shop.put("k", "v"), OutcomeUnknown, "CANCELLED");
  await failure(shop.put("k", "v"), NotApplied, "CANCELLED");
  await failure(shop.follow().next(), NotApplied, "CANCELLED");
});

test("getMany makes one read for each shard of an older node", async (t) => {
  const read = ({ keys }) => ({ objects: keys.map(() => ({})) });
  const { shop, requests } = await startFake(t, { route: () => ({ shardCount: 3 }), read });
  const keys = Array.from({ length: 50 }, (_, n) => `k${n}`);
  await shop.getMany(keys);
  await shop.getMany(keys);
  assert.deepEqual([requests.route.length, requests.read.length], [1, 6]);
});

test("bad input is refused before anything is sent", async (t) => {
  const { address, shop, sent } = await scripted(t);
  const invalid = [
    () => shop.put("", "v"),
    () => shop.put("\ud800", "v"),
    () => shop.put("k", 1),
    () => shop.put("k", "v", { idempotencyKey: "" }),
    () => shop.put("k", "v", { idempotency_key: "misspelt" }),
    () => shop.put("k", "v", { timeoutMs: NaN }),
    () => shop.add("k", 2 ** 53),
    () => shop.add("k", 2n ** 63n),
    () => shop.getMany("keys"),
    () => shop.update("k", () => "v", { idempotencyKey: "key" }),
    () => shop.transaction().ifPosition("k", { epoch: 1, version: 1 }),
    () => shop.follow("7/nonsense").next(),
    () => new Client([]),
    () => new Client(["no-port"]),
    () => new Client([`https://${address}`]),
    () => new Client([address], { token: "plain" }),
    () => new Client([address], { tls: { ca: "ca.crt" } }),
  ];
  for (const call of invalid) await failure(Promise.resolve().then(call), NotApplied, "FIELD_INVALID");
  await failure(shop.put("k", Buffer.alloc(2 ** 20 + 1)), NotApplied, "TOO_LARGE");
  await failure(shop.put("k", "v", { idempotencyKey: "ä".repeat(128) }), NotApplied, "TOO_LARGE");
  assert.equal(sent.length, 0);
});

test("a client names its site in writes, reads and routes", async (t) => {
  const { address, shop, requests } = await startFake(t, { execute: () => APPLIED, read: () => ({ objects: [{}] }) }, { site: "zürich" });
  await shop.put("k", "v");
  await shop.getMany(["k"]);
  assert.deepEqual([requests.execute[0].site, requests.read[0].site, requests.route[0].site], Array(3).fill("zürich"));
  for (const site of ["a\nb", "x".repeat(256), 1]) assert.throws(() => new Client([address], { site }), NotApplied);
});
