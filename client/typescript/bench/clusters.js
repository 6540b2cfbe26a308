// Starts three-node clusters of Understudy, etcd and Redis on loopback.

import { spawn } from "node:child_process";
import { once } from "node:events";
import { mkdir } from "node:fs/promises";
import { createServer } from "node:net";
import { setTimeout as sleep } from "node:timers/promises";
import { testNamespace } from "understudy-client/testing";

const START_MS_MAX = 60_000;
// etcd would take variables with its prefix for settings.
const env = Object.fromEntries(Object.entries(process.env).filter(([name]) => !name.startsWith("ETCD_")));
const servers = [];

/** Returns a namespace on the cluster of the library's test fixture, which stops with this process. */
export function startUnderstudy(binary, mode, shards) {
  process.env.UNDERSTUDY_BINARY = binary;
  return testNamespace(undefined, { mode, shards, transactions: false });
}

/** Returns the members' client addresses. */
export async function startEtcd(directory) {
  const urls = await freeUrls(6);
  const [clients, peers] = [urls.slice(0, 3), urls.slice(3)];
  const members = peers.map((peer, index) => `m${index}=${peer}`).join(",");
  clients.forEach((client, index) => {
    const command = ["etcd", `--name=m${index}`, `--data-dir=${directory}/etcd${index}`, `--initial-cluster=${members}`];
    command.push(`--listen-client-urls=${client}`, `--advertise-client-urls=${client}`);
    command.push(`--listen-peer-urls=${peers[index]}`, `--initial-advertise-peer-urls=${peers[index]}`);
    start(command);
  });
  const deadline = Date.now() + START_MS_MAX;
  for (const client of clients) {
    while (!(await fetch(`${client}/health`, { signal: AbortSignal.timeout(2000) }).then(({ ok }) => ok, () => false))) {
      if (Date.now() > deadline) throw new Error(`etcd was not healthy after ${START_MS_MAX} ms`);
      await sleep(100);
    }
  }
  return clients;
}

/** Returns the port of a primary with two replicas. All three sync each write to their disks. `Redis` is the class of ioredis. */
export async function startRedis(directory, Redis) {
  const ports = (await freeUrls(3)).map((url) => new URL(url).port);
  for (const port of ports) {
    await mkdir(`${directory}/redis${port}`);
    const command = ["redis-server", "--bind", "127.0.0.1", "--port", port, "--dir", `${directory}/redis${port}`, "--save", ""];
    command.push("--appendonly", "yes", "--appendfsync", "always", "--repl-diskless-sync-delay", "0");
    start(port === ports[0] ? command : [...command, "--replicaof", "127.0.0.1", ports[0]]);
  }
  const primary = new Redis(Number(ports[0]), "127.0.0.1").on("error", () => undefined);
  try {
    for (const deadline = Date.now() + START_MS_MAX; (await primary.info("replication")).match(/state=online/g)?.length !== 2; await sleep(100)) {
      if (Date.now() > deadline) throw new Error(`Redis had no two replicas after ${START_MS_MAX} ms`);
    }
  } finally {
    primary.disconnect();
  }
  return Number(ports[0]);
}

export async function stopAll() {
  for (const { child, exited } of servers) {
    child.kill();
    await exited;
  }
}

/** `timeout` ends a server even if the benchmark is killed. */
function start(command) {
  const child = spawn("timeout", ["--foreground", "-k", "5", "900", ...command], { env, stdio: "ignore" });
  servers.push({ child, exited: once(child, "exit") });
}

async function freeUrls(count) {
  const listeners = Array.from({ length: count }, () => createServer().listen(0, "127.0.0.1"));
  await Promise.all(listeners.map((listener) => once(listener, "listening")));
  const urls = listeners.map((listener) => `http://127.0.0.1:${listener.address().port}`);
  await Promise.all(listeners.map((listener) => once(listener.close(), "close")));
  return urls;
}
