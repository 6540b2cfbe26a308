// A fixture for the tests of applications. The package exports it as `understudy-client/testing`.

import { randomUUID } from "node:crypto";
import { subscribe, unsubscribe } from "node:diagnostics_channel";
import { NAMESPACE_OPTIONS, type NamespaceOptions } from "./admin.js";
import { Client } from "./client.js";
import { type Bytes, checkOptions, invalid, toKey } from "./input.js";
import { WRITE_RESPONSES, type WriteResponse } from "./lost-response.js";
import type { Namespace } from "./namespace.js";
import { TestCluster } from "./test-cluster.js";

/** The context of a test in node:test, which has `after`, or in Vitest, which has `onTestFinished`. */
export interface TestContext {
  after?(close: () => Promise<void>): unknown;
  onTestFinished?(close: () => Promise<void>): unknown;
}

/** A namespace that belongs to one test. */
export interface TestNamespace {
  /** The addresses of the data nodes, for an application that creates its own client. */
  readonly endpoints: string[];
  readonly name: string;
  readonly client: Client;
  readonly namespace: Namespace;
  /** Kills the primary of the key's shard with SIGKILL, and returns the node's name. The node restarts after 3 s. */
  killPrimary(key: Bytes): Promise<string>;
  /** Makes the next write of any client to this namespace run, and then throw `OutcomeUnknown`. With `key`, only a write with that key counts. A lock's never does. */
  loseNextResponse(key?: Bytes): void;
  /** Closes the client and deletes the namespace. Throws if no write has followed a `loseNextResponse`. */
  close(): Promise<void>;
}

const SETUP_TIMEOUT_MS = 60_000;

/**
 * Creates a namespace in the cluster of this process, which starts at the first call. The defaults are the mode `in_sync`, 4 shards, and
 * transactions across shards. With a context, the namespace is closed after the test. Otherwise the caller has to call `close`.
 */
export async function testNamespace(context?: TestContext, options: NamespaceOptions = {}): Promise<TestNamespace> {
  const afterTest = context?.onTestFinished?.bind(context) ?? context?.after?.bind(context);
  if (context !== undefined && !afterTest) throw invalid("context", "must be undefined, or the context of a test in node:test or Vitest");
  checkOptions(options, NAMESPACE_OPTIONS);
  const { mode = "in_sync", shards = 4, transactions = mode === "in_sync" } = options;
  const minInSync = options.minInSync ?? (mode === "in_sync" && options.copies === 1 ? 1 : undefined);

  const cluster = TestCluster.shared();
  const endpoints = Array.from(await cluster.endpoints);
  await cluster.run({ command: "heal" });
  const name = `test-${randomUUID()}`;
  await withClient(endpoints, (admin) => admin.createNamespace(name, { ...options, mode, shards, transactions, minInSync }));
  cluster.users++;

  const client = new Client(endpoints);
  /** The key of each response to lose, if it has one. */
  const toLose: (Buffer | undefined)[] = [];
  const onResponse = (message: unknown) => {
    const response = message as WriteResponse;
    const index = toLose.findIndex((wanted) => !wanted || response.keys.some((key) => key.equals(wanted)));
    if (response.namespace !== name || index < 0) return;
    toLose.splice(index, 1);
    response.isLost = true;
    if (toLose.length === 0) unsubscribe(WRITE_RESPONSES, onResponse);
  };
  let isClosed = false;
  const close = async () => {
    if (isClosed) return;
    isClosed = true;
    unsubscribe(WRITE_RESPONSES, onResponse);
    await client[Symbol.asyncDispose]();
    if (cluster.isRunning) await withClient(endpoints, (admin) => admin.deleteNamespace(name, { ifExists: true })).finally(() => cluster.users--);
    if (toLose.length > 0) throw new Error("the test called loseNextResponse, but no write followed");
  };
  afterTest?.(close);
  return {
    endpoints: [...endpoints],
    name,
    client,
    namespace: client.namespace(name),
    async killPrimary(key) {
      const { killed = "" } = await cluster.run({ command: "kill_primary", namespace: name, key: toKey(key).toString("base64") });
      return killed;
    },
    loseNextResponse(key) {
      if (isClosed) throw new Error("the test's namespace is closed");
      if (toLose.push(key === undefined ? undefined : toKey(key)) === 1) subscribe(WRITE_RESPONSES, onResponse);
    },
    close,
  };
}

/** The fixture has clients of its own, because a test may close the one that it gets. */
async function withClient(endpoints: string[], use: (client: Client) => Promise<unknown>): Promise<void> {
  const client = new Client(endpoints, { timeoutMs: SETUP_TIMEOUT_MS });
  await use(client).finally(() => client.close());
}
