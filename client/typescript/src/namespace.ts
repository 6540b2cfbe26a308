// The methods with which applications use one namespace.

import { Call, type CallOptions, type WriteOptions } from "./call.js";
import type { StreamOptions } from "./events.js";
import { follow, type FollowEvent, type FollowOptions } from "./follow.js";
import { type Bytes, type Integer, invalid, toIdempotencyKey, toKey, toName, tooLarge, toTtlMs, toValue } from "./input.js";
import { acquire, type LockOptions } from "./lock-acquire.js";
import type { Lock } from "./lock.js";
import { mirror, type MirrorEvent } from "./mirror.js";
import { type CounterModifier, DELETE, type Modifier, modify } from "./modify.js";
import type { StoredObject } from "./object.js";
import { type RangeOptions, Reader, type ScanOptions } from "./reads.js";
import { dedicatedStream, type Source } from "./reconnect.js";
import { type Committed, type Transacted, type TransactFunction, Transacting } from "./transact.js";
import { type AddOptions, type ComponentOptions, type ExpireOptions, Transaction, type TtlOptions } from "./transaction.js";
import { watch, type WatchEvent } from "./watch.js";
import type { Writer } from "./writer.js";
import type { Written } from "./written.js";

/** Computes an object's new plain value from its current state. The result `null` deletes the object. */
export type Updater = (current: StoredObject | undefined) => Bytes | null | Promise<Bytes | null>;

const GET_MANY_KEYS_MAX = 100_000;

export class Namespace {
  readonly name: string;
  readonly #writer: Writer;
  readonly #reader: Reader;

  /** @internal */
  constructor(writer: Writer, name: string) {
    this.name = name;
    this.#writer = writer;
    this.#reader = new Reader(writer.sender, name);
  }

  /** Returns the object, or `undefined` if it is absent. The read is linearizable. */
  async get(key: Bytes, options: CallOptions = {}): Promise<StoredObject | undefined> {
    return (await this.#reader.snapshot([toKey(key)], this.#call(options))).objects[0];
  }

  /** Returns the objects in the order of the keys. The result is a snapshot only in a namespace with the setting `--transactions`. */
  async getMany(keys: readonly Bytes[], options: CallOptions = {}): Promise<(StoredObject | undefined)[]> {
    const call = this.#call(options);
    if (!(keys instanceof Array)) throw invalid("keys", "must be an array");
    if (keys.length > GET_MANY_KEYS_MAX) throw tooLarge("keys", GET_MANY_KEYS_MAX, "elements");
    return keys.length === 0 ? [] : this.#reader.readMany(Array.from(keys, toKey), call);
  }

  /** Replaces the object, with all its components, by one plain value. Without `ttlMs`, the object never expires. */
  async put(key: Bytes, value: Bytes, options: WriteOptions & TtlOptions = {}): Promise<Written> {
    const call = this.#call(options, "idempotencyKey", "ttlMs");
    return this.transaction().put(key, value, { ttlMs: options.ttlMs }).send(call, options.idempotencyKey, (written) => written);
  }

  /** Deletes the object, and returns whether it existed. */
  async delete(key: Bytes, options: WriteOptions = {}): Promise<boolean> {
    const call = this.#call(options, "idempotencyKey");
    return this.transaction().delete(key).send(call, options.idempotencyKey, ({ results }) => results[0] as boolean);
  }

  /** Adds to a counter, and returns its new value. An absent counter counts as 0. `ttlMs` applies only if the object has none yet. */
  add(key: Bytes, delta: Integer, options?: WriteOptions & ComponentOptions & TtlOptions & { noResult?: false | undefined }): Promise<bigint>;
  add(key: Bytes, delta: Integer, options?: WriteOptions & ComponentOptions & TtlOptions & AddOptions): Promise<bigint | undefined>;
  async add(key: Bytes, delta: Integer, options: WriteOptions & ComponentOptions & TtlOptions & AddOptions = {}): Promise<bigint | undefined> {
    const call = this.#call(options, "idempotencyKey", "name", "ttlMs", "noResult");
    const transaction = this.transaction().add(key, delta, { name: options.name, ttlMs: options.ttlMs, noResult: options.noResult });
    return transaction.send(call, options.idempotencyKey, ({ results }) => results[0] as bigint | undefined);
  }

  /** Sets or renews the object's time to live, and returns whether the object exists. */
  async expire(key: Bytes, ttlMs: number, options: WriteOptions & ExpireOptions = {}): Promise<boolean> {
    const call = this.#call(options, "idempotencyKey", "onlyIfUnset");
    const transaction = this.transaction().expire(key, ttlMs, { onlyIfUnset: options.onlyIfUnset });
    return transaction.send(call, options.idempotencyKey, ({ results }) => results[0] as boolean);
  }

  /** Removes the object's time to live, and returns whether the object exists. */
  async persist(key: Bytes, options: WriteOptions = {}): Promise<boolean> {
    const call = this.#call(options, "idempotencyKey");
    return this.transaction().persist(key).send(call, options.idempotencyKey, ({ results }) => results[0] as boolean);
  }

  transaction(): Transaction {
    return new Transaction(this.#writer, this.name);
  }

  /**
   * Runs `body`, and commits its writes if nothing that it read has changed. Otherwise `body` runs again. Its result or exception
   * never comes from inconsistent reads. With an idempotency key, at most one call takes effect, even if the calls write other values.
   */
  transact<T>(body: TransactFunction<T>, options?: CallOptions & { idempotencyKey?: undefined }): Promise<Committed<T>>;
  transact<T>(body: TransactFunction<T>, options: WriteOptions): Promise<Transacted<T>>;
  async transact<T>(body: TransactFunction<T>, options: WriteOptions = {}): Promise<Transacted<T>> {
    if (typeof body !== "function") throw invalid("body", "must be a function");
    const call = this.#call(options, "idempotencyKey");
    const key = options.idempotencyKey === undefined ? undefined : toIdempotencyKey(options.idempotencyKey);
    return new Transacting(this.#writer, this.#reader, this.name, body, key).run(call);
  }

  /**
   * Reads the object, calls `modifier`, and writes the result if the object is still unchanged. Otherwise the method starts
   * again, so `modifier` may run several times. An idempotency key is refused, because each round has other content.
   * The object keeps its other components, and its expiry time unless `ttlMs` sets a new one. An integer sets a counter, and a
   * component never changes its kind. Returns `undefined` after `KEEP`.
   */
  async modify(key: Bytes, modifier: Modifier | CounterModifier, options: CallOptions & ComponentOptions & TtlOptions = {}): Promise<Written | undefined> {
    if (typeof modifier !== "function") throw invalid("modifier", "must be a function");
    const call = this.#call(options, "name", "ttlMs");
    const ttlMs = options.ttlMs === undefined ? undefined : toTtlMs(options.ttlMs);
    return modify(this.#writer, this.#reader, { namespace: this.name, key: toKey(key), name: toName(options.name), ttlMs }, modifier, call);
  }

  /** Like `modify` for the plain value, but `null` deletes the object. Prefer `modify`, which means the same in every library. */
  async update(key: Bytes, updater: Updater, options: CallOptions & TtlOptions = {}): Promise<Written> {
    if (typeof updater !== "function") throw invalid("updater", "must be a function");
    this.#call(options, "ttlMs");
    const modifier = async (current: StoredObject | undefined) => {
      const value = await updater(current);
      return value === null ? DELETE : toValue(value);
    };
    return (await this.modify(key, modifier, options)) as Written;
  }

  /** Waits for the lock with this key, and renews it until `release`. Waiters get it in order of arrival. It is not reentrant, and needs the mode `in_sync`. */
  lock(key: Bytes, options: LockOptions = {}): Promise<Lock> {
    return acquire(this.#writer, this.name, key, options);
  }

  /** Yields objects in the order of their keys. The scan reads page by page, and is not a snapshot. */
  scan(options: ScanOptions = {}): AsyncGenerator<StoredObject, void> {
    return this.#reader.scan(options);
  }

  /** Counts the keys that `scan` would yield. The count is not a snapshot. */
  count(options: RangeOptions = {}): Promise<number> {
    return this.#reader.count(options);
  }

  /** Yields the changes after `cursor`, or else future changes. The watch begins when its first event is requested. */
  watch(cursor?: string, options: StreamOptions = {}): AsyncGenerator<WatchEvent, void> {
    return this.#stream(options, (source) => watch(source, cursor));
  }

  /** Yields every change in the logs of all shards, after `cursor` or else from the beginning. */
  follow(cursor?: string, options: FollowOptions = {}): AsyncGenerator<FollowEvent, void> {
    return this.#stream(options, (source) => follow(source, cursor));
  }

  /** Yields the objects and then their changes, or continues after `cursor`. `applyEvent` applies the events to a map. */
  mirror(cursor?: string, options: StreamOptions = {}): AsyncGenerator<MirrorEvent, void> {
    return this.#stream(options, (source) => mirror(source, cursor));
  }

  #call(options: CallOptions, ...otherOptions: string[]): Call {
    return new Call(this.#writer.sender, options, otherOptions);
  }

  #stream<T>(options: StreamOptions, run: (source: Source) => AsyncGenerator<T, void>): AsyncGenerator<T, void> {
    return dedicatedStream({ sender: this.#writer.sender, namespace: this.name, options }, run);
  }
}
