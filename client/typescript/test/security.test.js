// Tests certificates and tokens against a manager and a node with TLS, which `understudy dev` does not offer.

import assert from "node:assert/strict";
import { once } from "node:events";
import { mkdtemp, readFile, rm } from "node:fs/promises";
import { createServer } from "node:net";
import { networkInterfaces, tmpdir } from "node:os";
import { join } from "node:path";
import { test } from "node:test";
import { Client, NotApplied } from "understudy-client";
import { eventually, failure, next } from "./support/checks.js";
import { startFake } from "./support/fake.js";
import { command, startServer } from "./support/processes.js";
import { startProxy } from "./support/proxy.js";
import { startEndpoint, startNode } from "./support/routing.js";

async function freeAddresses(count) {
  const servers = Array.from({ length: count }, () => createServer().listen(0, "127.0.0.1"));
  await Promise.all(servers.map((server) => once(server, "listening")));
  const addresses = servers.map((server) => `127.0.0.1:${server.address().port}`);
  await Promise.all(servers.map((server) => once(server.close(), "close")));
  return addresses;
}

test("certificates and tokens", async (t) => {
  const dir = await mkdtemp(join(tmpdir(), "understudy-tls-"));
  const servers = [];
  t.after(async () => {
    await Promise.all(servers.map((server) => server.stop()));
    await rm(dir, { recursive: true });
  });
  const run = (line) => command(line.split(" "), dir);
  const start = async (line, ready, stream) => {
    const args = `${line} --tls-cert certs/n1.crt --shutdown-timeout-ms 500`.split(" ");
    servers.push(await startServer(args, ready, dir, stream));
    return ready.exec(servers.at(-1).stdout)?.[1];
  };
  for (const line of ["create-ca", "create-server n1 127.0.0.1 ::1", "create-client alice --admin", "create-ca --dir other"]) await run(`cert ${line}`);
  // Another process can take a free port before the manager binds it.
  const startManager = async (attempt) => {
    const [manager, internal] = await freeAddresses(2);
    const ports = `--listen-public ${manager} --listen-internal ${internal} --listen-admin 127.0.0.1:0`;
    try {
      await start(`manager --id 1 --data-dir m${attempt} ${ports} --initial-managers 1@${internal}/${manager}`, /listening role=/, "stderr");
      return [manager, internal];
    } catch (error) {
      if (attempt === 5) throw error;
      return startManager(attempt + 1);
    }
  };
  const [manager, internal] = await startManager(1);
  const node = await start(`node --name n1 --data-dir n --port-base 0 --managers ${internal}`, /public (\S+) /);
  const admin = (line) => run(`${line} --endpoints https://${manager} --tls-cert certs/alice.crt --deadline-ms 30000`);
  await admin("namespace create shop --shards 1 --copies 1 --mode in_sync --min-in-sync 1");
  await admin("token create robot --file robot.token");
  await admin("grant robot read shop");

  const [ca, cert, key, otherCa, token] = await Promise.all(
    ["certs/ca.crt", "certs/alice.crt", "certs/alice.key", "other/ca.crt", "robot.token"].map((file) => readFile(join(dir, file), "utf8")),
  );
  const connect = (options, endpoint = node) => {
    const client = new Client([endpoint], options);
    t.after(() => client.close());
    return client.namespace("shop");
  };
  await connect({ tls: { ca: Buffer.from(ca), cert, key } }).put("k", "v");
  const robot = connect({ tls: { ca }, token });
  assert.equal(`${(await robot.get("k")).value}`, "v");
  await next(robot.follow(), "change");
  await failure(robot.put("k", "w"), NotApplied, "PERMISSION_DENIED");
  await failure(connect({ tls: { ca } }).put("k", "w"), NotApplied, "UNAUTHENTICATED");
  await failure(connect({ tls: { ca: otherCa }, token, timeoutMs: 500 }).get("k"), NotApplied, "NO_RESPONSE");

  await t.test("a caller with the least permissions reads directly", async (t) => {
    await admin("token create guest --file guest.token");
    await admin("grant guest read shop --prefix public/");
    const proxy = await startProxy(t, `https://${node.replace("https://", "")}`);
    const guest = connect({ tls: { ca }, token: await readFile(join(dir, "guest.token"), "utf8") }, proxy.address);
    const long = `public/${"k".repeat(4000)}`;
    await eventually(async () => {
      const before = proxy.sent;
      return (await guest.get(long)) === undefined && proxy.sent - before < long.length;
    });
    await failure(guest.put(long, "v"), NotApplied, "PERMISSION_DENIED");
  });

  await t.test("a grant for a prefix is enough for locks and mirrors", async () => {
    await admin("token create worker --file worker.token");
    for (const right of ["read", "write"]) await admin(`grant worker ${right} shop --prefix jobs/`);
    const worker = connect({ tls: { ca }, token: await readFile(join(dir, "worker.token"), "utf8") });
    await eventually(() => worker.put("jobs/lock", "", { ttlMs: 1500 }).catch(() => false));
    assert.ok(await (await worker.lock("jobs/lock", { ttlMs: 600_000 })).release());
    for (let n = 0; n < 6; n++) await worker.put(`jobs/${n}`, Buffer.alloc(600_000));
    const events = worker.mirror(undefined, { prefix: "jobs/" });
    await next(events, "page");
    await worker.delete("jobs/0");
    await worker.put("jobs/5", "");
    assert.equal(`${(await next(events, "change")).changes[0].key}`, "jobs/0");
    await next(events, "page");
  });

  const [chain, secret] = await Promise.all(["crt", "key"].map((type) => readFile(join(dir, `certs/n1.${type}`))));
  const credentials = { cert: chain, key: secret };

  await t.test("the certificate has to cover the IP address, whatever the environment says", async (t) => {
    const get = async (host, options) => {
      const { address } = await startFake(t, { read: () => ({ objects: [{}] }) }, {}, { host, credentials });
      return connect({ tls: { ca }, token, ...options }, address).get("k");
    };
    if (Object.values(networkInterfaces()).flat().some(({ address }) => address === "::1")) await get("[::1]");
    process.env.NODE_TLS_REJECT_UNAUTHORIZED = "0";
    t.after(() => delete process.env.NODE_TLS_REJECT_UNAUTHORIZED);
    await eventually(async () => /not for 127\.0\.0\.2/.test((await failure(get("127.0.0.2", { timeoutMs: 1000 }), NotApplied)).message));
    await failure(get("127.0.0.1", { tls: { ca: otherCa }, timeoutMs: 1000 }), NotApplied, "NO_RESPONSE");
  });

  await t.test("a token goes only to a primary of the same cluster with a valid name", async (t) => {
    const misnamed = await startNode(t, 1, { credentials, host: "127.0.0.2" });
    const foreign = await startNode(t, 2, { credentials, cluster: "00000000-0000-4000-8000-000000000000" });
    const own = await startNode(t, 3, { credentials });
    const endpoint = await startEndpoint(t, [misnamed, foreign, own], { credentials });
    const anonymous = connect({ tls: { ca } }, endpoint.address);
    for (let n = 0; n < 20; n++) await anonymous.add("k", 1);
    assert.equal(endpoint.requests.route.length, 0, "a client without credentials stays with its proxy");

    const shop = connect({ tls: { ca }, token: "secret" }, endpoint.address);
    await eventually(async () => {
      for (let n = 0; n < 12; n++) await shop.add(`${n}`, 1);
      return own.requests.execute.length > 0 && foreign.requests.check.length > 0;
    });
    assert.deepEqual([own.tokens[0], own.tokens.at(-1)], [undefined, "Bearer secret"]);
    assert.deepEqual([foreign.tokens.filter(Boolean), foreign.requests.execute, misnamed.tokens], [[], [], []]);
  });
});
