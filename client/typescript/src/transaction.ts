// Builds the conditions and operations of one atomic write.

import { Call, type WriteOptions } from "./call.js";
import type { Condition, Content, Operation } from "./content.js";
import { type Bytes, checkOptions, type Integer, invalid, toInt64, toKey, toName, tooLarge, toTtlMs, toValue } from "./input.js";
import { isPosition, type Position, toPosition } from "./position.js";
import type { Finish, Writer } from "./writer.js";
import type { Written } from "./written.js";

export interface ComponentOptions {
  /** The name of the component. The default is the object's plain value. */
  name?: Bytes | undefined;
}

export interface TtlOptions {
  /** The object's time to live in milliseconds, from 1 to 100 years. */
  ttlMs?: number | undefined;
}

export interface AddOptions {
  /**
   * Makes the result `undefined`. Transactions across shards that do nothing else with an existing counter then do not wait for each
   * other. A retry gets the first result, whichever value this option has.
   */
  noResult?: boolean | undefined;
}

export interface ExpireOptions {
  /** Keeps a time to live that the object already has. */
  onlyIfUnset?: boolean | undefined;
}

const ITEMS_MAX = 1000;
const REQUEST_BYTES_MAX = 4 * 1024 * 1024;

/**
 * All keys of a transaction must be in one shard, unless the namespace has the setting `--transactions`. Keys with the same tag in
 * braces are in one shard, such as `{7}cart` and `{7}order`.
 */
export class Transaction {
  /** @internal */
  readonly content: Content;
  readonly #writer: Writer;

  /** @internal */
  constructor(writer: Writer, namespace: string, isOfLock = false) {
    this.#writer = writer;
    this.content = { namespace, ops: [], preconditions: [], implied: [], isOfLock, bytes: 0 };
  }

  ifAbsent(key: Bytes): this {
    return this.#condition(key, { case: "absent", value: true });
  }

  ifPresent(key: Bytes): this {
    return this.#condition(key, { case: "absent", value: false });
  }

  /** Requires that the object's last write has this position. */
  ifPosition(key: Bytes, position: Position): this {
    if (!isPosition(position)) throw invalid("position", "must have an epoch and a version, both unsigned 64-bit bigints");
    return this.#condition(key, { case: "pair", value: toPosition(position) });
  }

  /** Requires that the component has these bytes, or is a counter with this value. */
  ifEquals(key: Bytes, value: Bytes | Integer, options: ComponentOptions = {}): this {
    const kind =
      typeof value === "bigint" || typeof value === "number"
        ? { case: "counter" as const, value: toInt64("value", value) }
        : { case: "data" as const, value: this.#count(toValue(value)) };
    return this.#condition(key, { case: "component", value: { name: this.#name(options), value: { kind } } });
  }

  /** Requires that the counter is `bound` or more. An absent counter counts as 0. */
  ifAtLeast(key: Bytes, bound: Integer, options: ComponentOptions = {}): this {
    return this.#condition(key, { case: "atLeast", value: { name: this.#name(options), bound: toInt64("bound", bound) } });
  }

  /** Requires that the counter is `bound` or less. An absent counter counts as 0. */
  ifAtMost(key: Bytes, bound: Integer, options: ComponentOptions = {}): this {
    return this.#condition(key, { case: "atMost", value: { name: this.#name(options), bound: toInt64("bound", bound) } });
  }

  /** Replaces the object, with all its components, by one plain value. Without `ttlMs`, the object never expires. */
  put(key: Bytes, value: Bytes, options: TtlOptions = {}): this {
    checkOptions(options, ["ttlMs"]);
    return this.#withTtl(key, options, { case: "put", value: { key: this.#key(key), value: this.#count(toValue(value)) } });
  }

  delete(key: Bytes): this {
    return this.#operation({ case: "delete", value: { key: this.#key(key) } });
  }

  /** Sets one component, and keeps the others. Without `ttlMs`, the object keeps its expiry time. */
  set(key: Bytes, name: Bytes, value: Bytes, options: TtlOptions = {}): this {
    checkOptions(options, ["ttlMs"]);
    return this.#withTtl(key, options, { case: "setComponent", value: { key: this.#key(key), name: this.#name({ name }), value: this.#count(toValue(value)) } });
  }

  /** Removes one component. */
  remove(key: Bytes, name: Bytes): this {
    return this.#operation({ case: "removeComponent", value: { key: this.#key(key), name: this.#name({ name }) } });
  }

  /** Adds to a counter. `ttlMs` applies only if the object has no time to live yet. */
  add(key: Bytes, delta: Integer, options: ComponentOptions & TtlOptions & AddOptions = {}): this {
    const name = this.#name(options, "ttlMs", "noResult");
    return this.#withTtl(key, options, { case: "add", value: { key: this.#key(key), name, delta: toInt64("delta", delta), noResult: Boolean(options.noResult) } });
  }

  /** Sets or renews the object's time to live. An absent object stays absent. */
  expire(key: Bytes, ttlMs: number, options: ExpireOptions = {}): this {
    checkOptions(options, ["onlyIfUnset"]);
    return this.#operation(this.#expiry(key, ttlMs, Boolean(options.onlyIfUnset)));
  }

  /** Removes the object's time to live. */
  persist(key: Bytes): this {
    return this.#operation({ case: "expire", value: { key: this.#key(key), afterMs: 0n, onlyIfUnset: false } });
  }

  append(key: Bytes, data: Bytes, options: ComponentOptions = {}): this {
    return this.#operation({ case: "append", value: { key: this.#key(key), name: this.#name(options), data: this.#count(toValue(data)) } });
  }

  /** Reads the object as the earlier operations have left it. */
  get(key: Bytes): this {
    return this.#operation({ case: "get", value: { key: this.#key(key) } });
  }

  /** Runs the transaction. A condition that does not hold is not an error: `applied` is then false. */
  async commit(options: WriteOptions = {}): Promise<Written> {
    const call = new Call(this.#writer.sender, options, ["idempotencyKey"]);
    // The caller may add to this transaction while a retry is pending.
    return this.copy().send(call, options.idempotencyKey, (written) => written);
  }

  /** @internal */
  send<T>(call: Call, idempotencyKey: Bytes | undefined, finish: Finish<T>): Promise<T> {
    this.checkSize();
    return this.#writer.write(this.content, call, idempotencyKey, finish);
  }

  /** @internal */
  checkSize(): void {
    if (this.content.bytes > REQUEST_BYTES_MAX) throw tooLarge("transaction", REQUEST_BYTES_MAX, "bytes");
  }

  /** @internal */
  copy(): Transaction {
    const { namespace, isOfLock, ops, preconditions, implied, bytes } = this.content;
    const copy = new Transaction(this.#writer, namespace, isOfLock);
    copy.content.ops.push(...ops);
    copy.content.preconditions.push(...preconditions);
    copy.content.implied.push(...implied);
    copy.content.bytes = bytes;
    return copy;
  }

  /** @internal */
  ifUnchanged(key: Buffer, read: { position: Position } | undefined): this {
    return read ? this.ifPosition(key, read.position) : this.ifAbsent(key);
  }

  /** @internal Like `set`, for a counter. `difference` may exceed 64 bits, and then takes several additions. */
  moveCounter(key: Buffer, name: Buffer, difference: bigint, ttlMs: number | undefined): this {
    const step = difference < 0n ? -(2n ** 63n) : 2n ** 63n - 1n;
    for (; BigInt.asIntN(64, difference) !== difference; difference -= step) this.#implied().add(key, step, { name });
    this.add(key, difference, { name });
    return ttlMs === undefined ? this : this.#implied().expire(key, ttlMs);
  }

  #condition(key: Bytes, kind: Condition): this {
    if (this.content.preconditions.length >= ITEMS_MAX) throw tooLarge("transaction", ITEMS_MAX, "conditions");
    this.content.preconditions.push({ key: this.#key(key), kind });
    return this;
  }

  #operation(kind: Operation): this {
    this.#checkCount();
    this.content.ops.push({ kind });
    return this;
  }

  /** Hides the result of the next operation. */
  #implied(): this {
    this.content.implied.push(this.content.ops.length);
    return this;
  }

  /** Adds both the operation and its time to live, or neither, so that an error never leaves a write that does not expire. */
  #withTtl(key: Bytes, { ttlMs }: TtlOptions, kind: Operation): this {
    if (ttlMs === undefined) return this.#operation(kind);
    const expiry = this.#expiry(key, ttlMs, kind.case === "add");
    this.#checkCount(2);
    return this.#operation(kind).#implied().#operation(expiry);
  }

  #expiry(key: Bytes, ttlMs: number, onlyIfUnset: boolean): Operation {
    return { case: "expire", value: { key: this.#key(key), afterMs: BigInt(toTtlMs(ttlMs)), onlyIfUnset } };
  }

  #checkCount(added = 1): void {
    if (this.content.ops.length + added > ITEMS_MAX) throw tooLarge("transaction", ITEMS_MAX, "operations");
  }

  #key(key: Bytes): Buffer {
    return this.#count(toKey(key));
  }

  #name(options: ComponentOptions, ...otherOptions: string[]): Buffer {
    checkOptions(options, ["name"], otherOptions);
    return this.#count(toName(options.name));
  }

  #count(bytes: Buffer): Buffer {
    this.content.bytes += bytes.length;
    return bytes;
  }
}
