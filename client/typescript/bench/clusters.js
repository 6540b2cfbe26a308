// Starts three-node clusters of Understudy, etcd and Redis on loopback.

import { execFile, spawn } from "node:child_process";
import { once } from "node:events";
import { mkdir } from "node:fs/promises";
import { createServer } from "node:net";
import { createInterface } from "node:readline";
import { setTimeout as sleep } from "node:timers/promises";
import { promisify } from "node:util";

const START_MS_MAX = 60_000;
// Both programs would take variables with their prefix for settings.
const env = Object.fromEntries(Object.entries(process.env).filter(([name]) => !/^(UNDERSTUDY|ETCD)_/.test(name)));
const servers = [];

/** Returns the nodes' addresses. The namespace `bench` has this mode and number of shards. */
export async function startUnderstudy(binary, directory, mode, shards) {
  const child = start([binary, "dev", "--port-base", "0", "--data-dir", `${directory}/understudy`, "-o", "json"], ["ignore", "pipe", "inherit"]);
  let text = "";
  for await (const line of createInterface(child.stdout)) {
    text += line;
    if (line === "}") break;
  }
  if (!text.endsWith("}")) throw new Error("`understudy dev` ended before it printed its addresses");
  const [manager, ...nodes] = JSON.parse(text).members.map((member) => member.endpoint);
  const create = ["namespace", "create", "bench", "--mode", mode, "--shards", String(shards), "--endpoints", manager];
  await promisify(execFile)(binary, create, { env, timeout: START_MS_MAX });
  return nodes;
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
    start(command, "ignore");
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
    start(port === ports[0] ? command : [...command, "--replicaof", "127.0.0.1", ports[0]], "ignore");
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
function start(command, stdio) {
  const child = spawn("timeout", ["--foreground", "-k", "5", "900", ...command], { env, stdio });
  servers.push({ child, exited: once(child, "exit") });
  return child;
}

async function freeUrls(count) {
  const listeners = Array.from({ length: count }, () => createServer().listen(0, "127.0.0.1"));
  await Promise.all(listeners.map((listener) => once(listener, "listening")));
  const urls = listeners.map((listener) => `http://127.0.0.1:${listener.address().port}`);
  await Promise.all(listeners.map((listener) => once(listener.close(), "close")));
  return urls;
}
