// A lock that was acquired: its renewal, its loss and its release.
//
// The lock is an object whose plain value is the owner, with a time to live. The cluster starts that time when a write runs, which is
// after its first send. So the holder counts from the first send, and stops trusting the lock before the cluster can delete it.

import { randomBytes } from "node:crypto";
import { Call, type CallOptions } from "./call.js";
import { now, startTimer, wallClock } from "./clock.js";
import { OutcomeUnknown, UnderstudyError } from "./errors.js";
import { endsSession, isTemporary } from "./failure.js";
import type { Position } from "./position.js";
import { Transaction } from "./transaction.js";
import type { Writer } from "./writer.js";
import type { Written } from "./written.js";

/** The share of the time to live for which the holder trusts the lock. The rest allows for clocks that run at different rates. */
const TRUSTED_SHARE = 0.9;
/** An acquisition whose response takes this share of the time to live leaves too little time for a renewal in the background. */
const LATE_SHARE = 2 / 3;
const RENEWALS_PER_TTL = 3;
const RENEWAL_TIMEOUT_MS_MIN = 500;
const RENEWAL_PAUSE_MS = 50;
/** The time that the first waiter has to take a released lock. If that waiter is dead, the queue expires, and the others join again. */
const HANDOVER_MS = 1000;

/** Returns the time since its start. The monotonic clock stops while the machine is suspended, so the wall clock counts too. */
type Stopwatch = () => number;

function startStopwatch(): Stopwatch {
  const [monotonic, wall] = [now(), wallClock.now()];
  return () => Math.max(now() - monotonic, wallClock.now() - wall);
}

export interface Taken extends Written {
  /** False in a namespace of the mode `lazy`, where a failover can orphan the write. */
  readonly isInSync: boolean;
}

/** The writes of one acquisition of a lock. */
export class Claim {
  readonly owner = randomBytes(16).toString("hex");
  /** Starts at the first send of the last successful write. */
  #age: Stopwatch = () => Infinity;

  constructor(
    private readonly writer: Writer,
    private readonly namespace: string,
    readonly key: Buffer,
    private readonly ttlMs: number,
  ) {}

  /** Returns a function that says for how much longer the writes so far can be trusted. */
  trust(): () => number {
    const age = this.#age;
    return () => this.ttlMs * TRUSTED_SHARE - age();
  }

  get isLate(): boolean {
    return this.#age() >= this.ttlMs * LATE_SHARE;
  }

  get msUntilRenewal(): number {
    return this.ttlMs / RENEWALS_PER_TTL - this.#age();
  }

  onClientClosed(callback: () => void): () => void {
    return this.writer.sender.transport.onClose(callback);
  }

  /** Creates the lock's object. With the name of a `waiter`, takes over an object that has only waiters: the bound fails on an owner's bytes. */
  take(call: Call, waiter: string | undefined): Promise<Taken> {
    const { key, owner, ttlMs } = this;
    if (waiter === undefined) return this.#extend(this.#transaction().ifAbsent(key).put(key, owner, { ttlMs }), call);
    return this.#extend(this.#transaction().ifPresent(key).ifAtMost(key, 0).set(key, "", owner).remove(key, waiter).expire(key, ttlMs), call);
  }

  /** Returns whether the lock was still this owner's. A renewal is short, so that a silent node leaves time for another one. */
  async renew(signal: AbortSignal | undefined): Promise<boolean> {
    const timeoutMs = Math.min(Math.max(Math.ceil(this.ttlMs / RENEWALS_PER_TTL), RENEWAL_TIMEOUT_MS_MIN), this.writer.sender.timeoutMs);
    try {
      return (await this.#extend(this.#ifOwner().expire(this.key, this.ttlMs), new Call(this.writer.sender, { signal, timeoutMs }))).applied;
    } catch (error) {
      forget(error);
      throw error;
    }
  }

  /** Releases the lock if it is still this owner's, and returns whether it was. */
  async release(options: CallOptions): Promise<boolean> {
    const call = new Call(this.writer.sender, options);
    try {
      return await this.#release().send(call, undefined, ({ applied }) => applied);
    } catch (error) {
      forget(error);
      throw error;
    }
  }

  /** Tries to release the lock, and never throws. If that fails, the lock expires. */
  abandon(cause?: unknown): Promise<void> {
    return this.writer.cleanUp(this.#release().content, cause);
  }

  /** Without waiters, the object is absent afterwards. */
  #release(): Transaction {
    return this.#ifOwner().remove(this.key, "").expire(this.key, HANDOVER_MS);
  }

  #extend(transaction: Transaction, call: Call): Promise<Taken> {
    const age = startStopwatch();
    return transaction.send(call, undefined, (written, _, isInSync) => {
      if (written.applied) this.#age = age;
      return { ...written, isInSync };
    });
  }

  #ifOwner(): Transaction {
    return this.#transaction().ifEquals(this.key, this.owner);
  }

  #transaction(): Transaction {
    return new Transaction(this.writer, this.namespace, true);
  }
}

export class Lock {
  readonly key: Buffer;
  /** The lock's plain value. A transaction with `ifEquals(lock.key, lock.owner)` runs only while the lock is held. */
  readonly owner: string;
  /** The fencing token, which is the position of the acquisition. It rises from holder to holder: see `comparePositions`. */
  readonly token: Position;
  /** Aborts when the lock is lost, with a reason of `LOCK_LOST`. A release does not abort it. */
  readonly signal: AbortSignal;
  readonly #claim: Claim;
  readonly #lost = new AbortController();
  /** Aborts at the loss or the release. */
  readonly #ended = new AbortController();
  /** The time for which the lock is still held. A renewal whose response arrives later does not count. */
  #trustedMs = () => 0;
  #renewal: NodeJS.Timeout | undefined;
  #expiry: NodeJS.Timeout | undefined;
  #isReleased = false;

  /** @internal */
  constructor(claim: Claim, token: Position) {
    this.key = Buffer.from(claim.key);
    this.owner = claim.owner;
    this.token = token;
    this.signal = this.#lost.signal;
    this.#claim = claim;
    this.#onConfirmed();
    const stopListening = claim.onClientClosed(() => {
      this.#lose("the client is closed");
      void claim.abandon();
    });
    this.#ended.signal.addEventListener("abort", stopListening);
  }

  /** False for good once the lock is released or may have expired. */
  get held(): boolean {
    if (this.#trustedMs() <= 0) this.#lose("the lock could not be renewed in time");
    return !this.#ended.signal.aborted;
  }

  /**
   * Stops the renewal, releases the lock unless another owner has it, and returns whether it was still held. A further call returns false.
   * If the cluster is unavailable, the result is the value that `held` had, and the lock expires. A cancelled release continues in the background.
   */
  async release(options: CallOptions = {}): Promise<boolean> {
    if (this.#isReleased) return false;
    const wasHeld = this.held;
    this.#end();
    try {
      const wasOwner = await this.#claim.release(options);
      this.#isReleased = true;
      return wasHeld && wasOwner;
    } catch (error) {
      if (!(error instanceof UnderstudyError) || !(mayPass(error.reason) || error.reason === "CANCELLED")) throw error;
      if (error.reason === "CANCELLED" && wasHeld) void this.#claim.abandon();
      return wasHeld;
    }
  }

  /** Releases the lock at the end of an `await using` block. If the release fails, the lock expires. */
  async [Symbol.asyncDispose](): Promise<void> {
    await this.release().catch(() => undefined);
  }

  #onConfirmed(): void {
    this.#trustedMs = this.#claim.trust();
    this.#expiry?.close();
    this.#renewal = inBackground(this.#claim.msUntilRenewal, () => this.#renew());
    this.#checkExpiry();
  }

  /** Timers stop while the machine is suspended, so the holder reads the clocks at least once a second. */
  #checkExpiry(): void {
    if (this.held) this.#expiry = inBackground(Math.min(this.#trustedMs(), 1000), () => this.#checkExpiry());
  }

  #renew(): void {
    if (!this.held) return;
    this.#claim.renew(this.#ended.signal).then(
      (isOwner) => {
        if (!isOwner) this.#lose("the lock was deleted, or has another owner");
        else if (this.held) this.#onConfirmed();
      },
      () => {
        if (this.held) this.#renewal = inBackground(RENEWAL_PAUSE_MS, () => this.#renew());
      },
    );
  }

  #lose(message: string): void {
    if (this.#ended.signal.aborted) return;
    this.#end();
    this.#lost.abort(new UnderstudyError({ reason: "LOCK_LOST", message }));
  }

  #end(): void {
    this.#renewal?.close();
    this.#expiry?.close();
    this.#ended.abort();
  }
}

/** Starts a timer that does not keep the process alive. */
function inBackground(delayMs: number, callback: () => void): NodeJS.Timeout {
  return startTimer(callback, Math.max(delayMs, 1)).unref();
}

/** True if a later write with a new id may succeed. */
export function mayPass(reason: string): boolean {
  return isTemporary(reason) || endsSession(reason);
}

/** Declares that a write with an unknown outcome gets no retry. */
export function forget(error: unknown): void {
  if (error instanceof OutcomeUnknown) error.forget();
}
