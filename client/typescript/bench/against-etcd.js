// Compares 16 concurrent puts with those of the package etcd3. `bash .ci/typescript bench BINARY` runs this file.
// The rounds alternate between the clients, and rotate through the three nodes. So each client talks to the primary or
// leader in a third of its rounds. etcd3 does not route, so direct routing is off.

import { mkdtemp, rm } from "node:fs/promises";
import { tmpdir } from "node:os";
import { Etcd3 } from "etcd3";
import { Client } from "understudy-client";
import { startEtcd, startUnderstudy, stopAll } from "./clusters.js";
import { CALLERS, measure, VALUE } from "./load.js";

const ROUNDS = 6;
const WARM_UP_SECONDS = 1;

function connectUnderstudy(address) {
  const client = new Client([address], { directRouting: false });
  const namespace = client.namespace(fixture.name);
  return { client, put: (key) => namespace.put(key, VALUE) };
}

function connectEtcd(address) {
  const client = new Etcd3({ hosts: address });
  return { client, put: (key) => client.put(key).value(VALUE).exec() };
}

const [binary, seconds] = [process.argv[2], Number(process.argv[3] ?? 3)];
if (!(seconds >= 0.1 && seconds <= 20)) {
  console.error("typescript: the length of a round must be from 0.1 to 20 seconds");
  process.exit(2);
}
const fixture = await startUnderstudy(binary, "in_sync", 1);
const directory = await mkdtemp(`${tmpdir()}/understudy-bench-`);
try {
  const subjects = [
    { name: "understudy", connect: connectUnderstudy, addresses: fixture.endpoints, rates: [] },
    { name: "etcd3", connect: connectEtcd, addresses: await startEtcd(directory), rates: [] },
  ];
  for (let round = 0; round < ROUNDS; round++) {
    for (const { connect, addresses, rates } of round % 2 ? subjects.toReversed() : subjects) {
      const { client, put } = connect(addresses[round % 3]);
      await measure(put, WARM_UP_SECONDS);
      rates.push((await measure(put, seconds)).rate);
      client.close();
    }
  }
  const mean = ({ rates }) => rates.reduce((sum, rate) => sum + rate) / ROUNDS;
  const column = (rate) => rate.toFixed(0).padStart(6);
  console.log(`Puts of ${VALUE.length} bytes per second, with ${CALLERS} writers: the mean, and each round`);
  for (const subject of subjects) console.log(subject.name.padEnd(12), column(mean(subject)), "  ", ...subject.rates.map(column));
  console.log(`Understudy / etcd: ${(mean(subjects[0]) / mean(subjects[1])).toFixed(2)}`);
} finally {
  await stopAll();
  await fixture.close();
  await rm(directory, { recursive: true, force: true });
}
