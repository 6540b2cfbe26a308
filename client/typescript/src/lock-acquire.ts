// Acquires a lock. After a failed try, the caller follows the log of the key's shard until the lock is removed.

import { onAbort } from "./abort.js";
import { Call } from "./call.js";
import { NotApplied, OutcomeUnknown, UnderstudyError } from "./errors.js";
import type { ObjectChange } from "./events.js";
import { isTemporary } from "./failure.js";
import { type Bytes, checkOptions, inRange, toKey } from "./input.js";
import { Claim, forget, Lock, mayPass, type Taken } from "./lock.js";
import type { Position } from "./position.js";
import { readLayout } from "./reads.js";
import { Grown, IDLE_MS_MAX, isPositionLost, newCall, reconnecting } from "./reconnect.js";
import { ShardLog } from "./shard-log.js";
import { shardIndex } from "./shards.js";
import { type Attempt, STREAMS_PER_CONNECTION, type Transport } from "./transport.js";
import type { Writer } from "./writer.js";

export interface LockOptions {
  /** The time after which the lock expires if its holder stops renewing it. It is at least 100, and 10,000 by default. */
  ttlMs?: number | undefined;
  /** The longest wait for the lock. With 0, the call tries once. By default it waits for ever. */
  timeoutMs?: number | undefined;
  /** Cancels the wait. The signal has no effect on a lock that was acquired. */
  signal?: AbortSignal | undefined;
}

const TTL_MS_MIN = 100;
/** The longest delay of a timer, which is almost 25 days. */
const TIMER_MS_MAX = 2 ** 31 - 1;
/** The round of `Call.backOff` that gives the pause after an error, about 100 ms. */
const BACKOFF_ROUND = 4;
/** A waiter tries again after this time even without a removal, because its node may be frozen behind a proxy. */
const WAIT_MS_MAX = 30_000;

export async function acquire(writer: Writer, namespace: string, key: Bytes, options: LockOptions): Promise<Lock> {
  checkOptions(options, ["ttlMs", "timeoutMs", "signal"]);
  const ttlMs = inRange("ttlMs", options.ttlMs ?? 10_000, TTL_MS_MIN, TIMER_MS_MAX);
  const timeoutMs = options.timeoutMs === undefined ? Infinity : inRange("timeoutMs", options.timeoutMs, 0, TIMER_MS_MAX);
  return new Acquisition(writer, namespace, toKey(key), ttlMs, timeoutMs, options.signal).run();
}

class Acquisition {
  readonly #deadline: number;
  readonly #log: ShardLog;

  constructor(
    private readonly writer: Writer,
    private readonly namespace: string,
    private readonly key: Buffer,
    private readonly ttlMs: number,
    private readonly timeoutMs: number,
    private readonly signal: AbortSignal | undefined,
  ) {
    this.#deadline = performance.now() + timeoutMs;
    // A lock is renewed or expires within its time to live, so a longer silence suggests a broken node.
    this.#log = new ShardLog(namespace, key, Math.max(ttlMs, IDLE_MS_MAX));
  }

  async run(): Promise<Lock> {
    let cause: UnderstudyError | undefined;
    do {
      try {
        const claim = new Claim(this.writer, this.namespace, this.key, this.ttlMs);
        const { applied, position, isInSync } = await this.#take(claim);
        if (!isInSync) {
          if (applied) await claim.abandon();
          throw new NotApplied({ reason: "NOT_ALLOWED", message: "a failover could give this lock to two holders; create the namespace with the mode in_sync" });
        }
        cause = undefined;
        if (applied && (await this.#confirm(claim))) return new Lock(claim, position);
        if (!applied && !(await this.#waitForRemoval(position))) break;
      } catch (error) {
        if (!(error instanceof UnderstudyError)) throw error;
        cause = error;
        if (!mayPass(error.reason)) {
          // The caller does not get the lock, so an unknown outcome is of no use to it.
          throw error instanceof OutcomeUnknown ? new NotApplied({ reason: error.reason, message: "the lock was not acquired", cause }) : error;
        }
        await this.#pause();
      }
    } while (this.#remainingMs() > 0);
    throw new NotApplied({ reason: "LOCK_TIMEOUT", message: `the lock was not acquired within ${this.timeoutMs} ms`, cause });
  }

  #remainingMs(): number {
    return this.#deadline - performance.now();
  }

  /** A write gets the time for one attempt even near the deadline, so that a short timeout can still take a free lock. */
  #callOptions() {
    const { timeoutMs, attemptTimeoutMs } = this.writer.sender;
    const wanted = this.timeoutMs === 0 ? timeoutMs : Math.max(Math.ceil(this.#remainingMs()), attemptTimeoutMs);
    return { signal: this.signal, timeoutMs: Math.min(wanted, timeoutMs) };
  }

  #call(): Call {
    return new Call(this.writer.sender.timeoutMs, this.#callOptions());
  }

  async #pause(): Promise<void> {
    if (this.#remainingMs() > 0) await this.#call().backOff(BACKOFF_ROUND);
  }

  /** Sends the write under one id until its outcome is known, or the caller stops waiting. */
  async #take(claim: Claim): Promise<Taken> {
    for (let pending = claim.take(this.#call()); ; ) {
      try {
        return await pending;
      } catch (error) {
        if (!(error instanceof OutcomeUnknown)) throw error;
        if (!isTemporary(error.reason) || this.#remainingMs() <= 0) {
          forget(error);
          void claim.abandon();
          throw error;
        }
        await this.#pause();
        pending = (error as OutcomeUnknown<Taken>).retry(this.#callOptions());
      }
    }
  }

  /** Returns whether the lock can be trusted. If its response was late, that takes a renewal. */
  async #confirm(claim: Claim): Promise<boolean> {
    const isOwner = !claim.isLate || (await claim.renew(this.signal).catch(() => false));
    const trustedMs = claim.trust();
    if (isOwner && trustedMs() > 0) return true;
    void claim.abandon();
    return false;
  }

  /** Returns true once the lock may be free, and false at the deadline. */
  async #waitForRemoval(after: Position): Promise<boolean> {
    const remainingMs = this.#remainingMs();
    if (remainingMs <= 0) return false;
    const stop = new AbortController();
    const timer = setTimeout(() => stop.abort(), Math.min(remainingMs, WAIT_MS_MAX));
    const stopListening = onAbort(this.signal, () => stop.abort(this.signal?.reason));
    if (this.signal?.aborted) stop.abort(this.signal.reason);
    try {
      await withSharedTransport(this.writer.sender.transport, (transport) => this.#followUntilRemoval(transport, stop.signal, after));
      return true;
    } catch (error) {
      if (stop.signal.aborted && !this.signal?.aborted) return remainingMs > WAIT_MS_MAX;
      if (isPositionLost(error) || error instanceof Grown) return true;
      throw error;
    } finally {
      clearTimeout(timer);
      stopListening();
    }
  }

  async #followUntilRemoval(transport: Transport, signal: AbortSignal, after: Position): Promise<void> {
    const { namespace, key } = this;
    const source = { sender: { ...this.writer.sender, transport }, namespace, options: { signal } };
    const layout = await readLayout(source.sender, namespace, newCall(source));
    const shard = shardIndex(key, layout.shardCount);
    const open = (attempt: Attempt) => this.#log.open(transport, { shard, after, follow: true }, attempt);
    const isRemoval = (change: ObjectChange) => change.key.equals(key) && change.components.some(({ kind }) => kind === "remove");
    for await (const steps of reconnecting(source, layout, open)) {
      if (steps.some(({ event }) => event?.changes.some(isRemoval))) return;
      after = steps.at(-1)?.position ?? after;
    }
  }
}

/** The transports on which the callers of each client wait, with their numbers of callers. */
const waiting = new WeakMap<Transport, Set<{ readonly transport: Transport; users: number }>>();

/** Waiting callers share connections, but not the client's own, on which their streams could hold up renewals. */
async function withSharedTransport(parent: Transport, use: (transport: Transport) => Promise<void>): Promise<void> {
  const all = waiting.get(parent) ?? new Set();
  const shared = [...all].find(({ users }) => users < STREAMS_PER_CONNECTION) ?? { transport: parent.dedicated(), users: 0 };
  waiting.set(parent, all.add(shared));
  shared.users++;
  try {
    await use(shared.transport);
  } finally {
    if (--shared.users === 0 && all.delete(shared)) shared.transport.close();
  }
}
