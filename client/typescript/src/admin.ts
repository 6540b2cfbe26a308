// Creates and deletes namespaces. Nodes pass these commands on to the managers.

import { Call, type CallOptions, retryCall } from "./call.js";
import { type ErrorDetails, NotApplied, OutcomeUnknown } from "./errors.js";
import { Failure } from "./failure.js";
import { Cluster, NamespacePolicy_Mode } from "./generated/understudy/v1/cluster_pb.js";
import { Naming } from "./generated/understudy/v1/naming_pb.js";
import { inRange, invalid } from "./input.js";
import type { Namespace } from "./namespace.js";
import { SHARDS_MAX } from "./reads.js";
import { type Ending, retry, type Sender } from "./retry.js";
import { Sessions } from "./sessions.js";
import { type Attempt, isAddress, type Transport } from "./transport.js";

/** The settings of a new namespace. The defaults are the server's. */
export interface NamespaceOptions {
  /** `in_sync` acknowledges a write when all in-sync replicas have it, and `lazy` when the primary has it. The default is `lazy`. */
  mode?: "lazy" | "in_sync" | undefined;
  /** The number of shards, which never changes. The default is 16. */
  shards?: number | undefined;
  /** The number of replicas of each shard, including the primary. The default is 3. */
  copies?: number | undefined;
  /** In the mode `in_sync`, the number of in-sync replicas below which a shard refuses writes. The default is 2. */
  minInSync?: number | undefined;
  /** Allows transactions across shards. It needs the mode `in_sync`. */
  transactions?: boolean | undefined;
}

export interface CreateNamespaceOptions extends NamespaceOptions, CallOptions {
  /** Accepts an existing namespace with the same name and settings. */
  ifNotExists?: boolean | undefined;
}

export interface DeleteNamespaceOptions extends CallOptions {
  /** Accepts that the namespace does not exist. */
  ifExists?: boolean | undefined;
}

export const NAMESPACE_OPTIONS = ["mode", "shards", "copies", "minInSync", "transactions"];
const COPIES_MAX = 7;
const MODES = new Map([
  [undefined, NamespacePolicy_Mode.UNSPECIFIED],
  ["lazy", NamespacePolicy_Mode.LAZY],
  ["in_sync", NamespacePolicy_Mode.IN_SYNC],
]);

type Send<T> = (call: Call, requestId: { clientId: Uint8Array; sequence: bigint }) => Promise<Ending<T>>;

export class Admin {
  readonly #sessions = new Sessions();

  constructor(private readonly sender: Sender) {}

  create(namespace: Namespace, options: CreateNamespaceOptions): Promise<Namespace> {
    const { sender } = this;
    const call = new Call(sender, options, [...NAMESPACE_OPTIONS, "ifNotExists"]);
    const request = { name: namespace.name, policy: toPolicy(options), ifNotExists: toFlag("ifNotExists", options.ifNotExists) };
    return this.#run(call, async (call, requestId) => {
      const created = await atManagers(sender, call, (transport, attempt) => transport.unary(Cluster.method.createNamespace, { ...request, requestId }, attempt));
      if (created.failure) return created;
      const ready = await retry(sender, call, (attempt) => checkPrimaries(sender.transport, attempt, namespace.name, created.response.id));
      return ready.failure ? { failure: ready.failure, mayHaveRun: true } : { response: namespace };
    });
  }

  delete(name: string, options: DeleteNamespaceOptions): Promise<boolean> {
    const call = new Call(this.sender, options, ["ifExists"]);
    const ifExists = toFlag("ifExists", options.ifExists);
    return this.#run<boolean>(call, async (call, requestId) => {
      const ending = await atManagers(this.sender, call, (transport, attempt) => transport.unary(Cluster.method.deleteNamespace, { name, requestId }, attempt));
      if (!ending.failure) return { response: true };
      return ifExists && ["NOT_FOUND", "NAMESPACE_UNKNOWN"].includes(ending.failure.reason) ? { response: false } : ending;
    });
  }

  /** Sends a command under one request id, and chooses between NotApplied and OutcomeUnknown. */
  #run<T>(firstCall: Call, send: Send<T>): Promise<T> {
    const session = this.#sessions.current();
    const sequence = session.begin();
    const requestId = { clientId: session.clientId, sequence: BigInt(sequence) };
    // The managers keep the outcome regardless of what the client has received.
    session.finish(sequence);
    const unknown = (details: ErrorDetails): OutcomeUnknown<T> =>
      new OutcomeUnknown(details, async (options = {}) => run(retryCall(this.sender, options, unknown), true), () => undefined);
    const run = async (call: Call, wasSent: boolean): Promise<T> => {
      const ending = await send(call, requestId);
      if (!ending.failure) return ending.response;
      const { failure } = ending;
      if (failure.endsSession) this.#sessions.retire(session, failure);
      // A retry gets the first outcome, so these refusals also cover the earlier attempts.
      const isRefused = failure.coversAllAttempts || ["ALREADY_EXISTS", "NOT_FOUND"].includes(failure.reason);
      throw (ending.mayHaveRun || wasSent) && !isRefused ? unknown(failure) : new NotApplied(failure);
    };
    return run(firstCall, false);
  }
}

function toPolicy(options: NamespaceOptions) {
  if (!MODES.has(options.mode)) throw invalid("mode", 'must be "lazy" or "in_sync"');
  const count = (field: "shards" | "copies" | "minInSync", max: number) => (options[field] === undefined ? 0 : inRange(field, options[field], 1, max));
  return {
    mode: MODES.get(options.mode),
    shards: count("shards", SHARDS_MAX),
    copies: count("copies", COPIES_MAX),
    minInSync: count("minInSync", COPIES_MAX),
    transactions: toFlag("transactions", options.transactions),
  };
}

/** Tries the endpoints, and then the addresses that the managers advertise, which earlier versions of the nodes need. */
async function atManagers<T>(sender: Sender, call: Call, send: (transport: Transport, attempt: Attempt) => Promise<T>): Promise<Ending<T>> {
  // Without direct routing, the client connects only to its endpoints.
  if (!sender.routes) return retry(sender, call, (attempt) => send(sender.transport, attempt));
  const route = await retry(sender, call, (attempt) => sender.transport.unary(Naming.method.route, { site: sender.site }, attempt));
  if (route.failure) return { failure: route.failure, mayHaveRun: false };
  const addresses = [...new Set([...sender.transport.addresses(), ...route.response.managers.filter(isAddress)])];
  const transport = sender.transport.dedicated();
  return retry({ ...sender, transport }, call, (attempt) => send(transport, attempt), addresses).finally(() => transport.close());
}

/** Throws a retryable failure unless the node knows the new namespace, and a primary for each of its shards. */
async function checkPrimaries(transport: Transport, attempt: Attempt, namespace: string, id: bigint): Promise<void> {
  const route = await transport.unary(Naming.method.route, { namespace }, attempt).catch((error: unknown) => {
    if (!(error instanceof Failure && error.reason === "NAMESPACE_UNKNOWN")) throw error;
  });
  if (!route || ![route, ...route.earlier].some(({ namespaceId }) => namespaceId === id) || route.shards.filter(({ primary }) => primary !== 0n).length < route.shardCount) {
    throw Failure.local("NO_PRIMARY", `the namespace '${namespace}' was created, but not all its shards have a primary yet`, "unknown");
  }
}

function toFlag(field: string, input: unknown): boolean | undefined {
  if (input !== undefined && typeof input !== "boolean") throw invalid(field, "must be a boolean");
  return input;
}
