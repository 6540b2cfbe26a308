// Tests that a client leaves a broken node behind a load balancer or a DNS name, against scripted nodes.

import assert from "node:assert/strict";
import { execFile } from "node:child_process";
import dns from "node:dns/promises";
import { describe, test } from "node:test";
import { promisify } from "node:util";
import { Client, NotApplied } from "understudy-client";
import { eventually, failure, next } from "./support/checks.js";
import { APPLIED, refusal, startFake } from "./support/fake.js";
import { startProxy } from "./support/proxy.js";

const PROGRESS = { kind: { case: "progress", value: { positions: { 0: { epoch: 1n, version: 1n } } } } };
const HEALTHY = { execute: () => APPLIED, watch: () => [PROGRESS] };

function connect(t, address, options) {
  const client = new Client([address], { timeoutMs: 60_000, ...options });
  t.after(() => client.close());
  return client.namespace("shop");
}

/** Starts a balancer that sends connections to a node with these handlers until `heal`, and then to a healthy node. */
async function startBalancer(t, handlers) {
  const [bad, good] = [await startFake(t, handlers), await startFake(t, HEALTHY)];
  const proxy = await startProxy(t, `http://${bad.address}`);
  return { bad, proxy, shop: connect(t, proxy.address, { attemptTimeoutMs: 30_000 }), heal: () => (proxy.target = `http://${good.address}`) };
}

test("the next call leaves a node without managers", async (t) => {
  let calls = 0;
  const execute = () => (calls++ === 0 ? refusal("NO_MANAGER", { lasting: "true" }) : APPLIED);
  const nodes = [await startFake(t, { execute }), await startFake(t, { execute })];
  const client = new Client(nodes.map((node) => node.address), { attemptTimeoutMs: 10_000 });
  t.after(() => client.close());
  await assert.rejects(client.namespace("shop").add("k", 1), NotApplied);
  await client.namespace("shop").add("k", 1);
  assert.deepEqual(nodes.map((node) => node.requests.execute.length), [1, 1]);
});

describe("behind a load balancer", { concurrency: true }, () => {
  test("a write leaves a broken node, whose connection closes after its calls in flight", async (t) => {
    const { promise: held, resolve: resume } = Promise.withResolvers();
    const { bad, proxy, shop, heal } = await startBalancer(t, { execute: (_, n) => (n === 0 ? held : refusal("NO_LEASE")) });
    const inFlight = shop.add("k", 1);
    await eventually(() => bad.requests.execute.length > 0);
    heal();
    await Promise.all(Array.from({ length: 20 }, () => shop.add("k", 1)));
    assert.deepEqual([proxy.accepted, proxy.open], [2, 2]);
    resume({ outcome: { status: 1, results: [{ kind: { case: "counter", value: 7n } }] } });
    assert.equal(await inFlight, 7n);
    await eventually(() => proxy.open === 1);
  });

  for (const [problem, stream] of [["refused", [refusal("PEER_UNREACHABLE")]], ["silent", [{}]]]) {
    test(`a ${problem} watch leaves its node`, async (t) => {
      const { bad, shop, heal } = await startBalancer(t, { watch: () => stream });
      const event = shop.watch().next();
      await eventually(() => bad.requests.watch.length > 0);
      heal();
      assert.equal((await event).value.cursor, "7/1.1");
    });
  }

  test("overload keeps the connection, and a failover does not open one for each attempt", async (t) => {
    for (const reason of ["OVERLOADED", "NO_PRIMARY"]) {
      const { bad, proxy, shop } = await startBalancer(t, { read: () => refusal(reason) });
      await Promise.all(Array.from({ length: 8 }, () => failure(shop.get("k", { timeoutMs: 2500 }), NotApplied)));
      assert.ok(bad.requests.read.length > 0 && proxy.accepted <= (reason === "OVERLOADED" ? 1 : 3), `${reason}: ${proxy.accepted} connections`);
    }
  });

  test("the streams of a follower keep few retired connections open", async (t) => {
    // Each connection serves one more shard than the one before.
    const peers = [];
    const follow = ({ shard }, _, call) => {
      if (!peers.includes(call.stream.session)) peers.push(call.stream.session);
      return shard < peers.length ? [{ through: { epoch: 1n, version: 1n } }] : [refusal("NO_PRIMARY")];
    };
    const { proxy, shop } = await startBalancer(t, { route: () => ({ shardCount: 7 }), follow });
    const events = shop.follow();
    for (let shard = 0; shard < 7; shard++) await next(events, "progress");
    const idle = events.next().catch(() => undefined);
    t.after(() => idle);
    // Four connections are retired, one is current, and one has read the layout.
    await eventually(() => proxy.open <= 6);
  });

  test("proxy variables are ignored", async (t) => {
    const { address } = await startFake(t, HEALTHY);
    const proxy = await startProxy(t, `http://${address}`);
    const env = Object.fromEntries(["grpc_proxy", "https_proxy", "http_proxy"].map((name) => [name, `http://${proxy.address}`]));
    const source = `import { Client } from "understudy-client"; await new Client(["${address}"]).namespace("shop").add("k", 1);`;
    await promisify(execFile)(process.execPath, ["--input-type=module", "--eval", source], { env, timeout: 90_000 });
    assert.equal(proxy.accepted, 0);
  });
});

test("a write leaves the first address of a name", async (t) => {
  const bad = await startFake(t, { execute: () => refusal("NO_LEASE") });
  await startFake(t, HEALTHY, {}, { host: "127.0.0.2", port: bad.port });
  t.mock.method(dns, "lookup", async () => ["127.0.0.1", "127.0.0.2"].map((address) => ({ address, family: 4 })));
  assert.equal(await connect(t, `localhost:${bad.port}`).add("k", 1), 1n);
});
