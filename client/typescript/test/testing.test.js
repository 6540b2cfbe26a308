// Tests the fixture `understudy-client/testing`.

import assert from "node:assert/strict";
import { execFile } from "node:child_process";
import { mkdir, mkdtemp, readdir, readFile, rm, symlink, writeFile } from "node:fs/promises";
import { tmpdir } from "node:os";
import { join } from "node:path";
import { test } from "node:test";
import { promisify } from "node:util";
import { Client, NotApplied, OutcomeUnknown } from "understudy-client";
import { testNamespace } from "understudy-client/testing";
import { eventually, failure } from "./support/checks.js";

const { UNDERSTUDY_BINARY } = process.env;
const IMPORT = `import { testNamespace } from "${import.meta.resolve("understudy-client/testing")}";`;

async function temporaryDirectory(t) {
  const dir = await mkdtemp(join(tmpdir(), "understudy-fixture-"));
  t.after(() => rm(dir, { recursive: true }));
  return dir;
}

function run(source, env, cwd) {
  return promisify(execFile)(process.execPath, ["--input-type=module", "--eval", source], { env, cwd, timeout: 120_000 });
}

test("each test gets its own namespace in one cluster, until its context ends", async (t) => {
  let finish;
  const [first, second] = await Promise.all([testNamespace(t), testNamespace({ onTestFinished: (close) => (finish = close) }, { mode: "lazy", shards: 1 })]);
  assert.deepEqual([first.endpoints, first.endpoints.length], [second.endpoints, 3]);
  await second.namespace.put("k", "v");
  assert.equal(await first.namespace.get("k"), undefined);
  second.client.close();
  await finish();
  await second.close();
  assert.equal(await first.client.deleteNamespace(second.name, { ifExists: true }), false);
  await failure(testNamespace({ shards: 1 }), NotApplied, "FIELD_INVALID");
});

test("the next write of any client loses its response, but a lock's does not", async (t) => {
  const [store, other] = [await testNamespace(), await testNamespace(t)];
  const client = new Client(store.endpoints);
  t.after(() => client.close());
  const wallet = client.namespace(store.name);
  store.loseNextResponse();
  await other.namespace.add("k", 1);
  await (await wallet.lock("lock")).release();
  const error = await failure(wallet.add("k", 5, { idempotencyKey: "once" }), OutcomeUnknown, "NO_RESPONSE");
  assert.deepEqual([(await wallet.get("k")).value, await error.retry(), await wallet.add("k", 5, { idempotencyKey: "once" })], [5n, 5n, 5n]);
  store.loseNextResponse();
  store.loseNextResponse();
  for (let n = 0; n < 2; n++) await failure(wallet.add("k", 1), OutcomeUnknown, "NO_RESPONSE");
  assert.equal(await wallet.add("k", 1), 8n);
  store.loseNextResponse("k");
  await wallet.add("background", 1);
  await failure(wallet.add("k", 1), OutcomeUnknown, "NO_RESPONSE");
  store.loseNextResponse();
  await assert.rejects(store.close(), /no write followed/);
});

test("a write survives the kill of its primary", async (t) => {
  const { namespace, killPrimary } = await testNamespace(t);
  const before = await namespace.put("k", "v");
  assert.match(await killPrimary("k"), /^node-\d$/);
  assert.ok((await namespace.put("k", "w", { timeoutMs: 60_000 })).position.epoch > before.position.epoch);
});

test("the README's test passes with the package understudy-server, and leaves nothing behind", async (t) => {
  const [project, TMPDIR] = [await temporaryDirectory(t), await temporaryDirectory(t)];
  const server = join(project, "node_modules/understudy-server");
  await mkdir(join(server, "bin"), { recursive: true });
  await writeFile(join(server, "package.json"), "{}");
  await symlink(UNDERSTUDY_BINARY, join(server, "bin/understudy"));
  const readme = await readFile(new URL("../README.md", import.meta.resolve("understudy-client")), "utf8");
  const example = /## Testing.*?```js\n(.*?)```/s.exec(readme)[1].replace(/"(understudy-client.*?)"/g, (_, name) => `"${import.meta.resolve(name)}"`);
  const { stdout } = await run(example, { TMPDIR, UNDERSTUDY_TLS_CERT: "missing", UNDERSTUDY_ENDPOINTS: "nonsense" }, project);
  assert.match(stdout, /pass 1/);
  assert.deepEqual(await readdir(TMPDIR), []);
});

for (const ending of ["", 'process.kill(process.pid, "SIGKILL");']) {
  test(`the cluster goes away with a process that ${ending ? "is killed" : "forgets to close"}`, async (t) => {
    const TMPDIR = await temporaryDirectory(t);
    const signal = await run(`${IMPORT} await testNamespace(); ${ending}`, { TMPDIR, UNDERSTUDY_BINARY }).then(() => null, (error) => error.signal ?? error);
    assert.equal(signal, ending ? "SIGKILL" : null);
    await eventually(async () => (await readdir(TMPDIR)).length === 0);
  });
}

test("a missing or failing program gets a clear error", async (t) => {
  const dir = await temporaryDirectory(t);
  await assert.rejects(run(`${IMPORT} await testNamespace();`, { PATH: dir }, dir), /Install the package understudy-server/);
  await writeFile(join(dir, "understudy"), "#!/bin/sh\necho no free port >&2\nexit 3\n", { mode: 0o755 });
  await assert.rejects(run(`${IMPORT} await testNamespace();`, { PATH: dir }, dir), /status 3:\nno free port/);
});
