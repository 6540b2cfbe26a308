// Reads, scans and counts the objects of a namespace, at the primaries.
//
// In a namespace with transactions, a read of several keys has to be a snapshot, so it is never split there. That setting can be
// turned on at any time, so a split needs a recent layout.

import { Call, type CallOptions } from "./call.js";
import { now } from "./clock.js";
import { NotApplied } from "./errors.js";
import { Failure } from "./failure.js";
import { Naming } from "./generated/understudy/v1/naming_pb.js";
import { Objects, ReadLevel } from "./generated/understudy/v1/objects_pb.js";
import { type Bytes, inRange, toKeyBound, tooLarge } from "./input.js";
import { decodeObject, type StoredObject } from "./object.js";
import { toPosition } from "./position.js";
import { retryRead, retryReadInTurn, type Sender } from "./retry.js";
import { retryAtPrimary } from "./routing.js";
import { shardIndex } from "./shards.js";
import type { Snapshot } from "./stream-decode.js";
import { sizeBound } from "./stream-encode.js";
import { type Attempt, serverDeadlineMs } from "./transport.js";

/** The option `timeoutMs` applies to each page. */
export interface RangeOptions extends CallOptions {
  prefix?: Bytes | undefined;
  /** The first key, inclusive. */
  start?: Bytes | undefined;
  /** The key at which the range ends, exclusive. */
  end?: Bytes | undefined;
  /** The index of the only shard to read. If the namespace grows during the call, the call still reads all keys of that shard. */
  shard?: number | undefined;
}

export interface ScanOptions extends RangeOptions {
  /** Scans the same range from its highest key downwards. */
  reverse?: boolean | undefined;
  /** Returns the objects without their components. */
  keysOnly?: boolean | undefined;
  /** The maximum number of objects in one response, up to 10,000. The default is 1,000. */
  pageSize?: number | undefined;
}

/** The properties of a namespace. The id and the shard count change if it grows, or is deleted and created again. */
export interface Layout {
  readonly namespaceId: bigint;
  readonly shardCount: number;
  readonly transactions: boolean;
  /** The layouts from which the namespace has grown, oldest first. */
  readonly earlier: readonly Pick<Layout, "namespaceId" | "shardCount">[];
}

export const SHARDS_MAX = 4096;
const KEYS_PER_READ_MAX = 1000;
const PAGE_SIZE_MAX = 10_000;
const CONCURRENT_READS_MAX = 16;
const LAYOUT_AGE_MAX_MS = 1000;
const LAYOUT_WAIT_MAX_MS = 250;
const RANGE_OPTIONS = ["prefix", "start", "end", "shard"];

export async function readLayout(sender: Sender, namespace: string, call: Call): Promise<Layout> {
  const { namespaceId, shardCount, transactions, earlier } = await retryRead(sender, call, (attempt) => sender.transport.unary(Naming.method.route, { namespace, site: sender.site }, attempt));
  for (const layout of [...earlier, { shardCount }]) inRange("the server's shard count", layout.shardCount, 1, SHARDS_MAX);
  return { namespaceId, shardCount, transactions, earlier };
}

export class Reader {
  #cached: { layout: Layout; lookedUpAt: number } | undefined;

  constructor(
    private readonly sender: Sender,
    private readonly namespace: string,
  ) {}

  /** Reads keys of one shard, or of any shards in a namespace with transactions, at one moment. */
  async snapshot(keys: Buffer[], call: Call): Promise<Snapshot> {
    const { sender, namespace } = this;
    const { site, transport } = sender;
    const bytes = sizeBound(namespace, site, keys.length, sizeOf(keys), false);
    const request = { namespace, site, keys, write: undefined, bytes };
    const ending = await retryAtPrimary(sender, call, request, (attempt) => {
      const response = transport.send(request, attempt) as Promise<Snapshot>;
      return keys.length === 1 ? response : response.catch((failure: unknown) => this.#readOutsideStream(keys, call, attempt, failure));
    });
    if (ending.failure) throw new NotApplied(ending.failure);
    return ending.response;
  }

  /** A stream has a lower limit for the response to a read of several keys. */
  async #readOutsideStream(keys: Buffer[], call: Call, attempt: Attempt, failure: unknown): Promise<Snapshot> {
    if (!(failure instanceof Failure) || failure.reason !== "TOO_LARGE") throw failure;
    const rest = { ...attempt, timeoutMs: Math.max(Math.min(attempt.timeoutMs, Math.floor(call.remainingMs())), 1) };
    const request = { namespace: this.namespace, keys, site: this.sender.site, deadlineMs: serverDeadlineMs(rest) };
    const { objects, token, node } = await this.sender.transport.unary(Objects.method.read, request, rest);
    return { kind: "read", objects: objects.map(({ object }) => object && decodeObject(object)), position: toPosition(token), node };
  }

  /** Like `snapshot`, but may split a large read. */
  async read(keys: Buffer[], call: Call): Promise<(StoredObject | undefined)[]> {
    try {
      return (await this.snapshot(keys, call)).objects;
    } catch (error) {
      if (keys.length < 2 || !hasReason(error, "TOO_LARGE") || (await this.#hasTransactions(call))) throw error;
      // The objects do not fit into one response.
      const half = keys.length >> 1;
      return [...(await this.read(keys.slice(0, half), call)), ...(await this.read(keys.slice(half), call))];
    }
  }

  /** Reads keys of any shards. */
  async readMany(keys: Buffer[], call: Call): Promise<(StoredObject | undefined)[]> {
    if (keys.length > KEYS_PER_READ_MAX && (await this.#hasTransactions(call))) {
      throw tooLarge("keys", KEYS_PER_READ_MAX, "elements in a namespace with transactions");
    }
    const found: (StoredObject | undefined)[] = [];
    while (found.length < keys.length) {
      const batch = await this.#readAcrossShards(keys.slice(found.length, found.length + KEYS_PER_READ_MAX), call);
      if (!batch) return found.concat(await this.#readWithoutReadMany(keys.slice(found.length), call));
      found.push(...batch);
    }
    return found;
  }

  async count(options: RangeOptions): Promise<number> {
    const { sender } = this;
    const newCall = () => new Call(sender, options, RANGE_OPTIONS);
    let call = newCall();
    const range = await this.#range(options, call);
    let total = 0;
    for (let pageToken: Uint8Array = new Uint8Array(); ; call = newCall()) {
      const page = await this.#page(range.shardCount, call, (attempt) =>
        sender.transport.unary(Objects.method.count, { ...range, pageToken, deadlineMs: serverDeadlineMs(attempt) }, attempt).catch((error: unknown) => {
          throw isUnimplemented(error) ? Failure.local("UNIMPLEMENTED", `${attempt.address}: the server cannot count keys`, "no") : error;
        }),
      );
      if (!page) return this.#countInOldShard(options, range.shardCount);
      total += Number(page.count);
      if (page.pageToken.length === 0) return total;
      pageToken = page.pageToken;
    }
  }

  /** Counts the keys that were in one of `oldCount` shards before a growth. */
  async #countInOldShard(options: RangeOptions, oldCount: number): Promise<number> {
    let total = 0;
    for await (const { key } of this.scan({ ...options, shard: undefined, keysOnly: true })) if (shardIndex(key, oldCount) === options.shard) total++;
    return total;
  }

  /** Returns `undefined` if the server does not implement ReadMany. */
  async #readAcrossShards(keys: Buffer[], call: Call): Promise<(StoredObject | undefined)[] | undefined> {
    const { sender, namespace } = this;
    try {
      const response = await retryReadInTurn(sender, call, sizeOf(keys), (attempt) =>
        sender.transport.unary(Objects.method.readMany, { namespace, keys, deadlineMs: serverDeadlineMs(attempt) }, attempt).catch((error: unknown) => {
          if (!isUnimplemented(error)) throw error;
        }),
      );
      if (!response) return undefined;
      if (response.objects.length !== keys.length) throw new NotApplied({ reason: "INTERNAL", message: "the response does not have one object for each key" });
      return response.objects.map(({ object }) => object && decodeObject(object));
    } catch (error) {
      if (keys.length < 2 || !hasReason(error, "TOO_LARGE") || (await this.#hasTransactions(call))) throw error;
      // The objects do not fit into one response.
      const half = keys.length >> 1;
      const front = await this.#readAcrossShards(keys.slice(0, half), call);
      const back = front && (await this.#readAcrossShards(keys.slice(half), call));
      return front && back && [...front, ...back];
    }
  }

  async #hasTransactions(call: Call): Promise<boolean> {
    return (await this.#recentLayout(call)).transactions;
  }

  /** Returns a layout that is at most a second old, or the previous one if the lookup fails or is slow. */
  async #recentLayout(call: Call): Promise<Layout> {
    const [lookedUpAt, cached] = [now(), this.#cached];
    if (cached && lookedUpAt - cached.lookedUpAt <= LAYOUT_AGE_MAX_MS) return cached.layout;
    try {
      const layout = await readLayout(this.sender, this.namespace, cached ? new Call(this.sender, { signal: call.signal, timeoutMs: LAYOUT_WAIT_MAX_MS }) : call);
      this.#cached = { layout, lookedUpAt };
      return layout;
    } catch (error) {
      if (!cached) throw error;
      return cached.layout;
    }
  }

  async *scan(options: ScanOptions): AsyncGenerator<StoredObject, void> {
    const { sender } = this;
    const newCall = () => new Call(sender, options, [...RANGE_OPTIONS, "reverse", "keysOnly", "pageSize"]);
    let call = newCall();
    const range = {
      ...(await this.#range(options, call)),
      reverse: Boolean(options.reverse),
      keysOnly: Boolean(options.keysOnly),
      // Without a level, a page of one key would read all shards, even for a prefix with a tag.
      level: ReadLevel.PRIMARY,
      limit: inRange("pageSize", options.pageSize ?? 1000, 1, PAGE_SIZE_MAX),
    };
    const { shard, shardCount } = range;
    for (let pageToken: Uint8Array = new Uint8Array(); ; call = newCall()) {
      const page = await this.#page(range.shardCount, call, (attempt) =>
        sender.transport.unary(Objects.method.scan, { ...range, pageToken, deadlineMs: serverDeadlineMs(attempt) }, attempt),
      );
      if (!page) {
        // The shard's keys are in several shards now, so the scan continues in all, and omits the other keys.
        [range.shard, range.shardCount] = [undefined, 0];
        continue;
      }
      if (range.reverse && !page.reversed) throw new NotApplied({ reason: "UNIMPLEMENTED", message: "the node's version cannot scan in reverse" });
      const objects = page.objects.map(decodeObject);
      yield* range.shard === shard ? objects : objects.filter(({ key }) => shardIndex(key, shardCount) === shard);
      if (page.pageToken.length === 0) return;
      pageToken = page.pageToken;
    }
  }

  /** Returns `undefined` if the request assumes a number of shards, and the namespace has more. */
  #page<T>(shardCount: number, call: Call, send: (attempt: Attempt) => Promise<T>): Promise<T | undefined> {
    return retryReadInTurn(this.sender, call, 0, (attempt) =>
      send(attempt).catch(async (error: unknown) => {
        const mayHaveGrown = shardCount > 0 && error instanceof Failure && error.reason === "STARTING";
        if (mayHaveGrown && (await readLayout(this.sender, this.namespace, call)).shardCount > shardCount) return undefined;
        throw error;
      }),
    );
  }

  /** The result's `shardCount` is the number of shards to which `shard` refers, or 0. */
  async #range(options: RangeOptions, call: Call) {
    const range = {
      namespace: this.namespace,
      prefix: toKeyBound("prefix", options.prefix),
      start: toKeyBound("start", options.start),
      end: toKeyBound("end", options.end),
      shard: options.shard === undefined ? undefined : inRange("shard", options.shard, 0, SHARDS_MAX - 1),
    };
    const shardCount = range.shard === undefined ? 0 : (await readLayout(this.sender, this.namespace, call)).shardCount;
    return { ...range, shardCount: (range.shard ?? 0) < shardCount ? shardCount : 0 };
  }

  /** Reads without ReadMany, which old nodes and managers do not implement. */
  async #readWithoutReadMany(keys: Buffer[], call: Call): Promise<(StoredObject | undefined)[]> {
    try {
      return await this.#readByShard(keys, call);
    } catch (error) {
      if (!hasReason(error, "CROSS_SHARD")) throw error;
    }
    // The namespace has grown, or was created again with another layout.
    this.#cached = undefined;
    return this.#readByShard(keys, call);
  }

  async #readByShard(keys: Buffer[], call: Call): Promise<(StoredObject | undefined)[]> {
    const { shardCount, transactions } = await this.#recentLayout(call);
    if (transactions) return this.read(keys, call);
    type Batch = { key: Buffer; index: number }[];
    const batches: Batch[] = [];
    const newest = new Map<number, Batch>();
    keys.forEach((key, index) => {
      const shard = shardIndex(key, shardCount);
      let batch = newest.get(shard);
      if (!batch || batch.length === KEYS_PER_READ_MAX) {
        batch = [];
        batches.push(batch);
        newest.set(shard, batch);
      }
      batch.push({ key, index });
    });

    const found = new Array<StoredObject | undefined>(keys.length);
    const work = async () => {
      try {
        for (let batch = batches.pop(); batch; batch = batches.pop()) {
          const objects = await this.read(batch.map(({ key }) => key), call);
          batch.forEach(({ index }, offset) => (found[index] = objects[offset]));
        }
      } finally {
        // After an error, the other workers start no further reads.
        batches.length = 0;
      }
    };
    await Promise.all(Array.from({ length: Math.min(CONCURRENT_READS_MAX, batches.length) }, work));
    return found;
  }
}

function sizeOf(keys: readonly Buffer[]): number {
  return keys.reduce((sum, key) => sum + key.length, 0);
}

function isUnimplemented(error: unknown): boolean {
  return error instanceof Failure && (error.unimplemented || error.reason === "UNIMPLEMENTED");
}

function hasReason(error: unknown, reason: string): boolean {
  return error instanceof NotApplied && error.reason === reason;
}
