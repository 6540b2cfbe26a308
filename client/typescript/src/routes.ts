// A client's knowledge of where the primaries are, and which nodes it can reach.

import { now } from "./clock.js";
import { Gate } from "./gate.js";
import type { RouteResponse } from "./generated/understudy/v1/naming_pb.js";
import { shardIndex } from "./shards.js";
import { isAddress, type NodeAddress } from "./transport.js";

const PAUSE_MS_FIRST = 1000;
const PAUSE_MS_MAX = 30_000;
/** A firewall may forget an idle connection, so a node is probed again after this time without a response. */
const SILENCE_MS_MAX = 10_000;
/** If a request has had no response for this time, later requests avoid the node until it responds again. */
const STALL_MS_MAX = 250;
const NAMESPACES_MAX = 1024;
const NODES_MAX = 1024;

/** Limits the rate of one kind of background call. The pause doubles with each failure. */
class Schedule {
  #due = 0;
  #pauseMs = PAUSE_MS_FIRST;
  #isRunning = false;

  /** Starts the call if it is due. The call returns false if it has failed. */
  run(call: () => Promise<boolean>): void {
    if (this.#isRunning || now() < this.#due) return;
    this.#isRunning = true;
    const finish = (succeeded: boolean) => {
      this.#isRunning = false;
      if (!succeeded) this.onFailure();
    };
    call().then(finish, () => finish(false));
  }

  onSuccess(time = now()): void {
    this.#pauseMs = PAUSE_MS_FIRST;
    this.#due = time + PAUSE_MS_FIRST;
  }

  onFailure(): void {
    this.#due = now() + (this.#pauseMs * (1 + Math.random())) / 2;
    this.#pauseMs = Math.min(this.#pauseMs * 2, PAUSE_MS_MAX);
  }
}

/** A node at the address that it advertises. */
export class Node {
  readonly probes = new Schedule();
  readonly gate = new Gate();
  #usableUntil = 0;

  constructor(readonly location: NodeAddress) {}

  markUsable(time = now()): void {
    this.#usableUntil = time + SILENCE_MS_MAX;
  }

  /** Returns whether a request may go straight to this node, and then counts it as sent. */
  beginRequest(): boolean {
    const time = now();
    if (time >= this.#usableUntil) return false;
    this.#usableUntil = Math.min(this.#usableUntil, time + STALL_MS_MAX);
    return true;
  }

  onRequestSuccess(): void {
    // Only a request resets the pause, because an address may pass every probe and fail every request.
    const time = now();
    this.probes.onSuccess(time);
    this.markUsable(time);
  }

  onRequestFailure(): void {
    // Concurrent requests fail together, and count as one failure.
    if (this.#usableUntil === 0) return;
    this.#usableUntil = 0;
    this.probes.onFailure();
  }
}

/** The primaries of one namespace. */
export class Route {
  readonly lookups = new Schedule();
  isStale = true;
  #shardCount = 0;
  #primaries = new Map<number, NodeAddress | undefined>();

  update({ shardCount, shards, nodes }: RouteResponse): void {
    const valid = nodes.filter(({ address }) => isAddress(address));
    const locations = new Map(valid.map(({ node, address }) => [node, { node, address, key: `${node.toString()}@${address}` }]));
    this.#primaries = new Map(shards.map(({ index, primary }) => [index, locations.get(primary)]));
    this.#shardCount = shardCount;
    this.isStale = false;
    this.lookups.onSuccess();
  }

  primaryOf(key: Buffer): NodeAddress | undefined {
    return this.#shardCount === 0 ? undefined : this.#primaries.get(shardIndex(key, this.#shardCount));
  }
}

export class Routes {
  readonly #routes = new Map<string, Route>();
  readonly #nodes = new Map<string, Node>();

  route(namespace: string): Route {
    return this.#routes.get(namespace) ?? insert(this.#routes, namespace, new Route(), NAMESPACES_MAX);
  }

  node(location: NodeAddress): Node {
    return this.#nodes.get(location.key) ?? insert(this.#nodes, location.key, new Node(location), NODES_MAX);
  }
}

/** Adds an entry. If the map is full, the oldest entry is evicted. */
function insert<T>(entries: Map<string, T>, key: string, value: T, limit: number): T {
  const [oldest] = entries.keys();
  if (oldest !== undefined && entries.size >= limit) entries.delete(oldest);
  entries.set(key, value);
  return value;
}
