// Tests that nothing outlasts a closed client or a cancelled stream, and that the library ignores fake timers.

import assert from "node:assert/strict";
import { execFile } from "node:child_process";
import { test } from "node:test";
import { promisify } from "node:util";
import { NotApplied } from "understudy-client";
import { eventually, failure, next } from "./support/checks.js";
import { APPLIED, refusal, startFake } from "./support/fake.js";
import { UNREACHABLE } from "./support/unreachable.js";

const PROGRESS = { kind: { case: "progress", value: { positions: { 0: { epoch: 1n, version: 1n } } } } };
const IMPORT = 'const { Client } = await import("understudy-client");';

async function run(source) {
  return (await promisify(execFile)(process.execPath, ["--input-type=module", "--eval", source], { env: {}, timeout: 90_000 })).stdout.trim();
}

for (const kind of ["dropping", "silent"]) {
  test(`close leaves no socket or timer while an endpoint or a manager is ${kind}`, async (t) => {
    const address = await UNREACHABLE[kind](t);
    const node = await startFake(t, { route: () => ({ managers: [address] }), createNamespace: () => refusal("UNIMPLEMENTED"), read: () => refusal("NO_PRIMARY") });
    const left = await run(`${IMPORT}
      const clients = ["${address}", "${node.address}"].map((address) => new Client([address], { timeoutMs: 600_000, attemptTimeoutMs: 600_000 }));
      const [shop, other] = clients.map((client) => client.namespace("shop"));
      const calls = Promise.allSettled([shop.get("k"), shop.count(), shop.watch().next(), other.get("k"), clients[1].createNamespace("shop")]);
      await new Promise((resolve) => setTimeout(resolve, 1000));
      for (const client of clients) client.close();
      await calls;
      for (let turn = 0; turn < 5; turn++) await new Promise(setImmediate);
      console.log(process.getActiveResourcesInfo().filter((name) => /TCP|Connect|Timeout/.test(name)).join());`);
    assert.equal(left, "");
  });
}

test("an idle client does not keep the process alive, although it has connected to the second address of a name", async (t) => {
  const { port } = await startFake(t, { execute: () => APPLIED });
  const output = await run(`${IMPORT}
    (await import("node:dns")).default.lookup = (_host, _options, done) => setImmediate(done, null, ["127.0.0.2", "127.0.0.1"].map((address) => ({ address, family: 4 })));
    await new Client(["localhost:${port}"]).namespace("shop").add("k", 1);
    console.log(process.getActiveResourcesInfo().filter((name) => /TCP|Timeout/.test(name)).join());
    process.exit();`);
  assert.equal(output, "");
});

const WAYS_TO_LEAVE = {
  "return while an event is awaited": (events) => Promise.all([events.next(), events.return()]),
  "throw while an event is awaited": (events) => Promise.all([events.next(), assert.rejects(events.throw(new RangeError()), RangeError)]),
  disposal: (events) => events[Symbol.asyncDispose](),
  "an abort while no event is awaited": (_, controller) => controller.abort(),
};

for (const [way, leave] of Object.entries(WAYS_TO_LEAVE)) {
  test(`the connections of a stream close after ${way}`, async (t) => {
    const { shop, sockets } = await startFake(t, { watch: () => [PROGRESS], follow: () => [{ through: { epoch: 1n, version: 1n } }] });
    for (const method of ["watch", "follow"]) {
      const controller = new AbortController();
      const events = shop[method](undefined, { signal: controller.signal });
      await next(events, "progress");
      await leave(events, controller);
      await eventually(() => sockets.size === 0);
      if (controller.signal.aborted) await failure(events.next(), NotApplied, "CANCELLED");
    }
  });
}

test("the disposal of a client waits for the release of its locks, and closes that connection too", async (t) => {
  const { client, shop, requests, sockets } = await startFake(t, { execute: () => APPLIED });
  await shop.lock("k", { ttlMs: 600_000 });
  await client[Symbol.asyncDispose]();
  assert.equal(requests.execute[1].ops[0].kind.case, "removeComponent");
  await eventually(() => sockets.size === 0);
});

const FAKE_TIMERS = '(await import("node:test")).mock.timers.enable(); globalThis.performance = { now: () => 0 };';

for (const [when, start] of [["before", FAKE_TIMERS + IMPORT], ["after", IMPORT + FAKE_TIMERS]]) {
  test(`timeouts, retries and renewals work with fake timers that are installed ${when} the import`, async (t) => {
    const execute = (_, n) => (n === 0 ? refusal("NO_PRIMARY") : n === 2 ? { outcome: { status: 2 } } : APPLIED);
    const { address, requests } = await startFake(t, { execute, read: (_, n) => (n === 0 ? { objects: [{}] } : new Promise(() => undefined)) });
    const output = await run(`${start}
      const shop = new Client(["${address}"], { timeoutMs: 60_000 }).namespace("shop");
      await shop.get("k");
      const lock = await shop.lock("k", { ttlMs: 3000 });
      let error;
      while (!lock.signal.aborted) error = await shop.get("k", { timeoutMs: 200 }).catch((error) => error);
      console.log(error.reason);`);
    assert.deepEqual([output, requests.execute[2].ops[0].kind.case], ["NO_RESPONSE", "expire"]);
    assert.ok(Buffer.from(requests.execute[0].requestId.clientId).readUIntBE(0, 6) > 1e12, "the client id has the real date");
  });
}
