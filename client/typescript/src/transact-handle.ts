// One run of the function of `transact`: its reads, its buffered writes, and the view that combines both.

import type { Call } from "./call.js";
import type { Content } from "./content.js";
import { NotApplied } from "./errors.js";
import { Outcome_FailedOp } from "./generated/understudy/v1/types_pb.js";
import { type Bytes, type Integer, invalid, toKey, tooLarge } from "./input.js";
import { contended } from "./modify.js";
import { StoredObject, type Value } from "./object.js";
import { comparePositions, START } from "./position.js";
import type { Reader } from "./reads.js";
import type { AddOptions, ComponentOptions, ExpireOptions, Transaction, TtlOptions } from "./transaction.js";
import { operationFailed } from "./written.js";

/** A write has at most 1,000 conditions, and an idempotency key needs one of them. */
const KEYS_MAX = 999;
const GETS_PER_VALIDATION = 1024;

/** The writes are those of `Transaction`. They are buffered until the function has returned. */
export class TransactionHandle {
  readonly #run: Run;

  /** @internal */
  constructor(run: Run) {
    this.#run = run;
  }

  /** Returns the object as this run's earlier writes have left it. Its position and expiry time are the stored ones. */
  async get(key: Bytes): Promise<StoredObject | undefined> {
    return (await this.#run.read([toKey(key)]))[0];
  }

  /** Like `get`, with one request for all keys. */
  async getMany(keys: readonly Bytes[]): Promise<(StoredObject | undefined)[]> {
    if (!(keys instanceof Array)) throw invalid("keys", "must be an array");
    return this.#run.read(Array.from(keys, toKey));
  }

  put(key: Bytes, value: Bytes, options?: TtlOptions): void {
    this.#run.buffer().put(key, value, options);
  }

  delete(key: Bytes): void {
    this.#run.buffer().delete(key);
  }

  set(key: Bytes, name: Bytes, value: Bytes, options?: TtlOptions): void {
    this.#run.buffer().set(key, name, value, options);
  }

  remove(key: Bytes, name: Bytes): void {
    this.#run.buffer().remove(key, name);
  }

  add(key: Bytes, delta: Integer, options?: ComponentOptions & TtlOptions & AddOptions): void {
    this.#run.buffer().add(key, delta, options);
  }

  append(key: Bytes, data: Bytes, options?: ComponentOptions): void {
    this.#run.buffer().append(key, data, options);
  }

  expire(key: Bytes, ttlMs: number, options?: ExpireOptions): void {
    this.#run.buffer().expire(key, ttlMs, options);
  }

  persist(key: Bytes): void {
    this.#run.buffer().persist(key);
  }
}

interface Seen {
  readonly key: Buffer;
  readonly read: Promise<void>;
  object: StoredObject | undefined;
}

/** @internal */
export class Run {
  /** The keys that were read, by their bytes as text. */
  readonly #seen = new Map<string, Seen>();
  /** The results of the reads that have succeeded, one list for each. */
  readonly #loaded: Seen[][] = [];
  readonly #reads: Promise<void>[] = [];
  #firstRead: Buffer | undefined;
  #gets = 0;
  #hasEnded = false;

  constructor(
    private readonly reader: Reader,
    private readonly writes: Transaction,
    private readonly call: Call,
  ) {}

  get hasWritten(): boolean {
    return this.writes.content.ops.length > 0;
  }

  /** The first key that the function read or wrote. */
  get firstKey(): Buffer | undefined {
    return this.#firstRead ?? this.writes.content.ops[0]?.kind.value.key;
  }

  /** The keys whose reads have succeeded. */
  get keysRead(): Buffer[] {
    return this.#loaded.flat().map(({ key }) => key);
  }

  buffer(): Transaction {
    if (this.#hasEnded) throw new NotApplied({ reason: "NOT_ALLOWED", message: "the handle was used after its function had ended; is an await missing?" });
    return this.writes;
  }

  async read(keys: Buffer[]): Promise<(StoredObject | undefined)[]> {
    const { content } = this.buffer();
    const written = content.ops.length;
    // Inconsistent reads can send a function into an endless loop that needs no request. Its ending is discarded after the same check.
    if (++this.#gets % GETS_PER_VALIDATION === 0) {
      this.call.checkCancelled();
      if (!(await this.isConsistent()) || this.call.remainingMs() <= 0) throw contended();
    }
    const missing = new Map(keys.map((key) => [idOf(key), key] as const).filter(([id]) => !this.#seen.has(id)));
    if (this.#seen.size + missing.size > KEYS_MAX) throw tooLarge("keys", KEYS_MAX, "elements in the reads of one transaction");
    if (written === 0) this.#firstRead ??= keys[0];
    if (missing.size > 0) {
      const read: Promise<void> = this.reader.snapshot([...missing.values()], this.call).then(({ objects }) => {
        entries.forEach((entry, index) => (entry.object = objects[index]));
        this.#loaded.push(entries);
      });
      const entries = Array.from(missing.values(), (key) => ({ key, read, object: undefined as StoredObject | undefined }));
      for (const entry of entries) this.#seen.set(idOf(entry.key), entry);
      this.#reads.push(read);
    }
    const wanted = keys.flatMap((key) => this.#seen.get(idOf(key)) ?? []);
    await Promise.all(new Set(wanted.map(({ read }) => read)));
    return wanted.map(({ key, object }) => withWrites(key, object, content, written));
  }

  /** Throws the error of a failed read, even if the function has caught it. */
  async end(): Promise<void> {
    this.#hasEnded = true;
    await Promise.allSettled(this.#reads);
    await Promise.all(this.#reads);
  }

  /** Returns whether all reads show one moment. */
  async isConsistent(): Promise<boolean> {
    const seen = this.#loaded.flat();
    try {
      return this.#loaded.length < 2 || (await this.#areUnchanged(seen));
    } catch (error) {
      if (!(error instanceof NotApplied && error.reason === "TOO_LARGE")) throw error;
    }
    // An unchanged position holds since the first read. So the moment is that of the absent objects.
    for (const group of [seen.filter(({ object }) => !object), ...seen.filter(({ object }) => object).map((each) => [each])]) {
      if (group.length > 0 && !(await this.#areUnchanged(group))) return false;
    }
    return true;
  }

  async #areUnchanged(seen: Seen[]): Promise<boolean> {
    const { objects } = await this.reader.snapshot(seen.map(({ key }) => key), this.call);
    return seen.every(({ object }, index) => {
      const current = objects[index];
      return object && current ? comparePositions(object.position, current.position) === 0 : object === current;
    });
  }

  /** Returns the buffered writes, on condition that nothing read has changed. */
  toTransaction(): Transaction {
    const transaction = this.writes.copy();
    for (const { key, object } of this.#seen.values()) transaction.ifUnchanged(key, object);
    return transaction;
  }
}

const idOf = (bytes: Buffer) => bytes.toString("latin1");

/** Applies the first `count` operations. The result has its own buffers, so the function cannot change a write or a later read. */
function withWrites(key: Buffer, stored: StoredObject | undefined, { ops, implied }: Content, count: number): StoredObject | undefined {
  const values = new Map<string, Value>(stored?.components.map(({ name, value }) => [idOf(name), value]));
  for (const [index, { kind }] of ops.slice(0, count).entries()) {
    if (!kind.value.key.equals(key)) continue;
    const name = "name" in kind.value ? idOf(kind.value.name) : "";
    const old = values.get(name);
    if (kind.case === "put" || kind.case === "delete") values.clear();
    if (kind.case === "put" || kind.case === "setComponent") values.set(name, kind.value.value);
    if (kind.case === "removeComponent") values.delete(name);
    if (kind.case === "add") {
      if (typeof old === "object") throw operationFailed(Outcome_FailedOp.WRONG_KIND, index, implied);
      const sum = (old ?? 0n) + kind.value.delta;
      if (BigInt.asIntN(64, sum) !== sum) throw operationFailed(Outcome_FailedOp.OVERFLOW, index, implied);
      values.set(name, sum);
    }
    if (kind.case === "append") {
      if (typeof old === "bigint") throw operationFailed(Outcome_FailedOp.WRONG_KIND, index, implied);
      values.set(name, old ? Buffer.concat([old, kind.value.data]) : kind.value.data);
    }
  }
  if (values.size === 0) return undefined;
  const components = Array.from(values, ([name, value]) => ({ name: Buffer.from(name, "latin1"), value: typeof value === "bigint" ? value : Buffer.from(value) }));
  return new StoredObject(Buffer.from(key), stored?.position ?? START, components.sort((a, b) => a.name.compare(b.name)), stored?.expiresAt, stored?.ttlMs);
}
