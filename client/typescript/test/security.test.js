// Tests certificates and tokens against a manager and a node with TLS, which `understudy dev` does not offer.

import assert from "node:assert/strict";
import { once } from "node:events";
import { mkdtemp, readFile, rm } from "node:fs/promises";
import { createServer } from "node:net";
import { tmpdir } from "node:os";
import { join } from "node:path";
import { test } from "node:test";
import { Client, NotApplied } from "understudy-client";
import { failure, next } from "./support/checks.js";
import { command, startServer } from "./support/processes.js";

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
  for (const line of ["create-ca", "create-server n1 127.0.0.1", "create-client alice --admin", "create-ca --dir other"]) await run(`cert ${line}`);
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
  await admin("namespace create shop --shards 1 --copies 1");
  await admin("token create robot --file robot.token");
  await admin("grant robot read shop");

  const [ca, cert, key, otherCa, token] = await Promise.all(
    ["certs/ca.crt", "certs/alice.crt", "certs/alice.key", "other/ca.crt", "robot.token"].map((file) => readFile(join(dir, file), "utf8")),
  );
  const connect = (options) => {
    const client = new Client([node], options);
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
});
