// Compares the client's CPU time and the calls per second with those of the package ioredis. `bash .ci/typescript bench-redis BINARY` runs this file.
// Each round runs both clients in turn. "Client libraries beside Redis" in docs/internals/benchmarks.md has the method.

import { mkdtemp, rm } from "node:fs/promises";
import { tmpdir } from "node:os";
import { Redis } from "ioredis";
import { startRedis, startUnderstudy, stopAll } from "./clusters.js";
import { measure, VALUE } from "./load.js";

const ROUNDS = 5;
const KEYS = 20;
const IN_FLIGHT = [1, 64];
const CASES = ["get", "put", "transfer"].flatMap((operation) => IN_FLIGHT.map((callers) => ({ operation, callers, results: [[], []] })));
const BALANCE = 1e12;
const TRANSFER = `if tonumber(redis.call("GET", KEYS[1])) < 1 then return 0 end
  redis.call("DECRBY", KEYS[1], 1) redis.call("INCRBY", KEYS[2], 1) return 1`;

/** A transfer checks a balance, and moves 1 between two accounts of one shard. */
function connectUnderstudy({ namespace, close }) {
  return {
    get: (key) => namespace.get(key),
    put: (key) => namespace.put(key, VALUE),
    fund: (key) => namespace.add(`{${key}}a`, BALANCE),
    transfer: (key) => namespace.transaction().ifAtLeast(`{${key}}a`, 1).add(`{${key}}a`, -1).add(`{${key}}b`, 1).commit(),
    close,
  };
}

function connectRedis(port) {
  const client = new Redis(port, "127.0.0.1", { scripts: { transfer: { lua: TRANSFER, numberOfKeys: 2 } } });
  return {
    get: (key) => client.getBuffer(key),
    put: (key) => client.set(key, VALUE),
    fund: (key) => client.incrby(`{${key}}a`, BALANCE),
    transfer: (key) => client.transfer(`{${key}}a`, `{${key}}b`),
    close: () => client.disconnect(),
  };
}

const [binary, seconds] = [process.argv[2], Number(process.argv[3] ?? 0.6)];
if (!(seconds >= 0.1 && seconds <= 10)) {
  console.error("typescript: the length of one measurement must be from 0.1 to 10 seconds");
  process.exit(2);
}
const directory = await mkdtemp(`${tmpdir()}/understudy-bench-`);
const subjects = [];
try {
  subjects.push(connectUnderstudy(await startUnderstudy(binary, "lazy", 12)), connectRedis(await startRedis(directory, Redis)));
  const keys = Array.from({ length: Math.max(...IN_FLIGHT) * KEYS }, (_, n) => `${Math.floor(n / KEYS)}/${n % KEYS}`);
  for (const subject of subjects) await Promise.all(keys.flatMap((key) => [subject.put(key), subject.fund(key)]));
  // The first round lets the compiler optimise both clients, and does not count.
  for (let round = 0; round <= ROUNDS; round++) {
    for (const { operation, callers, results } of CASES) {
      for (const index of round % 2 ? [1, 0] : [0, 1]) {
        await measure(subjects[index][operation], seconds / 4, callers, KEYS);
        const result = await measure(subjects[index][operation], seconds, callers, KEYS);
        if (round > 0) results[index].push(result);
      }
    }
  }
  const print = (...cells) => console.log(cells.map((cell, index) => `${cell}`.padStart(index ? 12 : 8)).join(""));
  console.log(`Medians of ${ROUNDS} rounds, with values of ${VALUE.length} bytes. The CPU time is the client's, in µs for each call.`);
  print("call", "in flight", "CPU", "ioredis", "ratio", "calls/s", "ioredis", "ratio");
  for (const { operation, callers, results } of CASES) {
    const columns = (field, digits) => {
      const [own, peer] = results.map((rounds) => rounds.map((result) => result[field]).toSorted((a, b) => a - b)[ROUNDS >> 1]);
      return [own.toFixed(digits), peer.toFixed(digits), (own / peer).toFixed(2)];
    };
    print(operation, callers, ...columns("cpuUs", 1), ...columns("rate", 0));
  }
} finally {
  for (const subject of subjects) await subject.close();
  await stopAll();
  await rm(directory, { recursive: true, force: true });
}
