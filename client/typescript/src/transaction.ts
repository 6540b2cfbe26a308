// Builds the conditions and operations of one atomic write.

import { create, type MessageInitShape } from "@bufbuild/protobuf";
import { Call, type WriteOptions } from "./call.js";
import { type Op, OpSchema, type Precondition, PreconditionSchema } from "./generated/understudy/v1/types_pb.js";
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

type OpKind = NonNullable<MessageInitShape<typeof OpSchema>["kind"]>;

const ITEMS_MAX = 1000;
const REQUEST_BYTES_MAX = 4 * 1024 * 1024;

/**
 * All keys of a transaction must be in one shard, unless the namespace has the setting `--transactions`. Keys with the same tag in
 * braces are in one shard, such as `{7}cart` and `{7}order`.
 */
export class Transaction {
  readonly #writer: Writer;
  readonly #namespace: string;
  readonly #isOfLock: boolean;
  readonly #ops: Op[] = [];
  readonly #preconditions: Precondition[] = [];
  readonly #implied = new Set<number>();
  #bytes = 0;

  /** @internal */
  constructor(writer: Writer, namespace: string, isOfLock = false) {
    this.#writer = writer;
    this.#namespace = namespace;
    this.#isOfLock = isOfLock;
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
    return this.#operation({ case: "expire", value: { key: this.#key(key) } });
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
    const call = new Call(this.#writer.sender.timeoutMs, options, ["idempotencyKey"]);
    return this.send(call, options.idempotencyKey, (written) => written);
  }

  /** @internal */
  send<T>(call: Call, idempotencyKey: Bytes | undefined, finish: Finish<T>): Promise<T> {
    if (this.#bytes > REQUEST_BYTES_MAX) throw tooLarge("transaction", REQUEST_BYTES_MAX, "bytes");
    const content = { namespace: this.#namespace, ops: [...this.#ops], preconditions: [...this.#preconditions] };
    return this.#writer.write({ ...content, implied: new Set(this.#implied), isOfLock: this.#isOfLock }, call, idempotencyKey, finish);
  }

  #condition(key: Bytes, kind: NonNullable<MessageInitShape<typeof PreconditionSchema>["kind"]>): this {
    if (this.#preconditions.length >= ITEMS_MAX) throw tooLarge("transaction", ITEMS_MAX, "conditions");
    this.#preconditions.push(create(PreconditionSchema, { key: this.#key(key), kind }));
    return this;
  }

  #operation(kind: OpKind): this {
    this.#checkCount();
    this.#ops.push(create(OpSchema, { kind }));
    return this;
  }

  /** Adds both the operation and its time to live, or neither, so that an error never leaves a write that does not expire. */
  #withTtl(key: Bytes, { ttlMs }: TtlOptions, kind: OpKind): this {
    if (ttlMs === undefined) return this.#operation(kind);
    const expiry = this.#expiry(key, ttlMs, kind.case === "add");
    this.#checkCount(2);
    this.#implied.add(this.#ops.length + 1);
    return this.#operation(kind).#operation(expiry);
  }

  #expiry(key: Bytes, ttlMs: number, onlyIfUnset: boolean): OpKind {
    return { case: "expire", value: { key: this.#key(key), afterMs: BigInt(toTtlMs(ttlMs)), onlyIfUnset } };
  }

  #checkCount(added = 1): void {
    if (this.#ops.length + added > ITEMS_MAX) throw tooLarge("transaction", ITEMS_MAX, "operations");
  }

  #key(key: Bytes): Buffer {
    return this.#count(toKey(key));
  }

  #name(options: ComponentOptions, ...otherOptions: string[]): Buffer {
    checkOptions(options, ["name", ...otherOptions]);
    return this.#count(toName(options.name));
  }

  #count(bytes: Buffer): Buffer {
    this.#bytes += bytes.length;
    return bytes;
  }
}
