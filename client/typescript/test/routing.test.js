// Tests direct routing and its fallback against scripted nodes. The tests mostly wait, so they run concurrently.

import assert from "node:assert/strict";
import { execFile } from "node:child_process";
import { describe, test } from "node:test";
import { promisify } from "node:util";
import { Client, NotApplied, OutcomeUnknown } from "understudy-client";
import { eventually, failure } from "./support/checks.js";
import { APPLIED, lost, refusal } from "./support/fake.js";
import { startEndpoint, startNode } from "./support/routing.js";
import { UNREACHABLE } from "./support/unreachable.js";

async function reach(shop, primary) {
  const before = primary.requests.execute.length;
  await eventually(async () => (await shop.add("k", 1)) && primary.requests.execute.length > before);
}

async function startDirect(t) {
  const primary = await startNode(t, 1);
  const primaries = [primary];
  const endpoint = await startEndpoint(t, primaries);
  await reach(endpoint.shop, primary);
  return { primary, primaries, endpoint, shop: endpoint.shop };
}

const lastId = (node) => node.requests.execute.at(-1).requestId;

describe("direct routing", { concurrency: true }, () => {
  test("a direct request may be forwarded", async (t) => {
    const { primary, shop } = await startDirect(t);
    await shop.get("k");
    await shop.transaction().ifAbsent("k").commit();
    const requests = [...primary.requests.execute, ...primary.requests.read];
    assert.deepEqual(requests.map(({ shard, refuseForwarding }) => [shard, refuseForwarding]), Array(3).fill([undefined, false]));
  });

  test("the option turns it off", async (t) => {
    const endpoint = await startEndpoint(t, [await startNode(t, 1)]);
    const client = new Client([endpoint.address], { directRouting: false, timeoutMs: 60_000 });
    t.after(() => client.close());
    for (let n = 0; n < 20; n++) await client.namespace("shop").add("k", 1);
    assert.deepEqual(endpoint.requests.route, []);
    assert.throws(() => new Client([endpoint.address], { directRouting: "no" }), NotApplied);
  });

  for (const [kind, start] of Object.entries(UNREACHABLE)) {
    test(`a ${kind} address leaves a refusal definite`, async (t) => {
      const { shop, script, requests } = await startEndpoint(t, [{ id: 1, address: await start(t) }]);
      await eventually(async () => {
        assert.equal(await shop.add("k", 1), 1n);
        script.push(refusal("PERMISSION_DENIED"));
        await failure(shop.add("k", 1), NotApplied, "PERMISSION_DENIED");
        return requests.route.length > 3;
      });
    });
  }

  test("a dropping address does not keep the process alive", async (t) => {
    const endpoint = await startEndpoint(t, [{ id: 1, address: await UNREACHABLE.dropping(t) }]);
    const source = `import { Client } from "understudy-client";
      const shop = new Client(["${endpoint.address}"], { timeoutMs: 30_000 }).namespace("shop");
      for (let n = 0; n < 20; n++) await shop.add("k", 1);`;
    await promisify(execFile)(process.execPath, ["--input-type=module", "--eval", source], { env: {}, timeout: 90_000 });
    assert.ok(endpoint.requests.route.length > 0);
  });

  test("no call waits for a probe", async (t) => {
    const primary = await startNode(t, 1);
    const { promise: held, resolve: resume } = Promise.withResolvers();
    primary.onProbe = () => held;
    const { shop } = await startEndpoint(t, [primary]);
    await eventually(async () => (await shop.add("k", 1)) && primary.requests.check.length > 0);
    assert.deepEqual([await shop.add("k", 1), primary.requests.execute], [1n, []]);
    resume({});
    await reach(shop, primary);
  });

  for (const ids of [{ cluster: "00000000-0000-4000-8000-000000000000" }, { member: "manager-1" }]) {
    test(`another ${Object.keys(ids)} at the address gets no request`, async (t) => {
      const other = await startNode(t, 1, ids);
      const { shop } = await startEndpoint(t, [other]);
      await eventually(async () => (await shop.add("k", 1)) && other.requests.check.length > 1);
      assert.deepEqual(other.requests.execute, []);
    });
  }

  for (const [step, expected] of [[refusal("NO_LEASE"), NotApplied], [lost(), OutcomeUnknown]]) {
    test(`a failed direct attempt is retried at the endpoint, and leads to ${expected.name}`, async (t) => {
      const { primary, endpoint, shop } = await startDirect(t);
      primary.script.push(step);
      endpoint.script.push(refusal("PERMISSION_DENIED"));
      await failure(shop.add("k", 1), expected, "PERMISSION_DENIED");
      assert.deepEqual(lastId(endpoint), lastId(primary));
      await reach(shop, primary);
    });
  }

  test("a frozen primary leaves time for the endpoint", async (t) => {
    const { primary, endpoint, shop } = await startDirect(t);
    primary.script.push(new Promise(() => undefined));
    assert.equal(await shop.add("k", 1, { timeoutMs: 4000 }), 1n);
    assert.deepEqual(lastId(endpoint), lastId(primary));
  });

  test("a stalled request sends later ones to the endpoint", async (t) => {
    const { primary, endpoint, shop } = await startDirect(t);
    const { promise: held, resolve: resume } = Promise.withResolvers();
    primary.script.push(held);
    const stalled = shop.add("k", 1);
    await new Promise((resolve) => globalThis.setTimeout(resolve, 300));
    await shop.get("k");
    assert.deepEqual([primary.requests.read.length, endpoint.requests.read.length], [0, 1]);
    resume(APPLIED);
    await stalled;
  });

  test("a closed connection gets no attempt, and the next primary is found", async (t) => {
    const { primary, primaries, endpoint, shop } = await startDirect(t);
    primary.stop();
    // Counts always use the endpoint. These calls let the client notice the end of the connection.
    for (let n = 0; n < 10; n++) await failure(shop.count(), NotApplied);
    endpoint.script.push(refusal("PERMISSION_DENIED"));
    await failure(shop.add("k", 1), NotApplied, "PERMISSION_DENIED");
    primaries[0] = await startNode(t, 2);
    await reach(shop, primaries[0]);
  });
});
