// Acquires a lock. After a failed try, the caller joins the lock's queue, and follows the log of the key's shard until its turn.
//
// Each waiter is a component of the lock's object. Its name has the position of its first failed try, so the smallest name is the
// next holder. If the object disappears, as after the release by a library without queues, the waiters try and join again.

import { onAbort } from "./abort.js";
import { Call, sleep } from "./call.js";
import { now, startTimer } from "./clock.js";
import { NotApplied, OutcomeUnknown, UnderstudyError } from "./errors.js";
import { isTemporary } from "./failure.js";
import { type Bytes, checkOptions, inRange, toKey } from "./input.js";
import type { Place } from "./lines.js";
import { Claim, Lock, mayPass, type Taken } from "./lock.js";
import type { Position } from "./position.js";
import { Reader, readLayout } from "./reads.js";
import { Grown, IDLE_MS_MAX, isPositionLost, newCall, reconnecting } from "./reconnect.js";
import { ShardLog } from "./shard-log.js";
import { shardIndex } from "./shards.js";
import { Transaction } from "./transaction.js";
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
/** A waiter reads the lock again after this time, because its node may be frozen behind a proxy. */
const WAIT_MS_MAX = 30_000;
const COMPONENTS_MAX = 1024;
/** If the queue is lost, a waiter delays its try by this time for each waiter that was ahead of it. */
const RANK_DELAY_MS = 25;
const RANK_MAX = 20;

/** `try` needs an absent object, and `take` an object with only waiters. `wait` finds the next step. */
type Step = "try" | "join" | "wait" | "take";

export async function acquire(writer: Writer, namespace: string, key: Bytes, options: LockOptions): Promise<Lock> {
  checkOptions(options, ["ttlMs", "timeoutMs", "signal"]);
  const ttlMs = inRange("ttlMs", options.ttlMs ?? 10_000, TTL_MS_MIN, TIMER_MS_MAX);
  const timeoutMs = options.timeoutMs === undefined ? Infinity : inRange("timeoutMs", options.timeoutMs, 0, TIMER_MS_MAX);
  return new Acquisition(writer, namespace, toKey(key), ttlMs, timeoutMs, options.signal).run();
}

class Acquisition {
  readonly #deadline: number;
  readonly #log: ShardLog;
  /** The name of this waiter's component. It is empty until the first try has failed. */
  #name = "";
  #place: Place | undefined;
  #shared: SharedTransport | undefined;
  #mayJoin = true;
  #mayBeQueued = false;
  /** The number of waiters that were last seen ahead of this one. */
  #rank = 0;

  constructor(
    private readonly writer: Writer,
    private readonly namespace: string,
    private readonly key: Buffer,
    private readonly ttlMs: number,
    private readonly timeoutMs: number,
    private readonly signal: AbortSignal | undefined,
  ) {
    this.#deadline = now() + timeoutMs;
    // A lock is renewed or expires within its time to live, so a longer silence suggests a broken node.
    this.#log = new ShardLog(namespace, key, Math.max(ttlMs, IDLE_MS_MAX));
  }

  async run(): Promise<Lock> {
    let cause: UnderstudyError | undefined;
    let step = "try" as Step;
    try {
      do {
        try {
          const next: Step | Lock = await (step === "wait" ? this.#wait() : step === "join" ? this.#join() : this.#claim(step));
          if (next instanceof Lock) return next;
          [step, cause] = [next, undefined];
        } catch (error) {
          if (!(error instanceof UnderstudyError)) throw error;
          [step, cause] = [this.#name ? "wait" : "try", error];
          if (!mayPass(error.reason)) break;
          await this.#pause();
        }
      } while (this.#remainingMs() > 0);
    } finally {
      this.#place?.leave();
      this.#shared?.leave();
      if (this.#mayBeQueued) void this.writer.cleanUp(new Transaction(this.writer, this.namespace, true).remove(this.key, this.#name).content, cause);
    }
    if (cause instanceof NotApplied) throw cause;
    // The caller does not get the lock, so an unknown outcome is of no use to it.
    if (cause) throw new NotApplied({ reason: cause.reason, message: "the lock was not acquired", cause });
    throw new NotApplied({ reason: "LOCK_TIMEOUT", message: `the lock had another holder for ${this.timeoutMs} ms` });
  }

  #remainingMs(): number {
    return this.#deadline - now();
  }

  /** A request gets the time for one attempt even near the deadline, so that a short timeout can still take a free lock. */
  #callOptions() {
    const { timeoutMs, attemptTimeoutMs } = this.writer.sender;
    const wanted = this.timeoutMs === 0 ? timeoutMs : Math.max(Math.ceil(this.#remainingMs()), attemptTimeoutMs);
    return { signal: this.signal, timeoutMs: Math.min(wanted, timeoutMs) };
  }

  #call(): Call {
    return new Call(this.writer.sender, this.#callOptions());
  }

  async #pause(): Promise<void> {
    if (this.#remainingMs() > 0) await this.#call().backOff(BACKOFF_ROUND);
  }

  async #claim(step: "try" | "take"): Promise<Lock | Step> {
    const claim = new Claim(this.writer, this.namespace, this.key, this.ttlMs);
    const { applied, position, isInSync } = await this.#outcomeOf(claim, claim.take(this.#call(), step === "take" ? this.#name : undefined));
    if (!isInSync) {
      if (applied) await claim.abandon();
      throw new NotApplied({ reason: "NOT_ALLOWED", message: "a failover could give this lock to two holders; create the namespace with the mode in_sync" });
    }
    if (applied) {
      this.#mayBeQueued = false;
      // A lock whose response was late can be trusted only after a renewal.
      const isOwner = !claim.isLate || (await claim.renew(this.signal).catch(() => false));
      if (isOwner && claim.trust()() > 0) return new Lock(claim, position);
      void claim.abandon();
      throw new NotApplied({ reason: "DEADLINE_PASSED", message: "the lock may have expired before the response arrived" });
    }
    this.#name ||= `waiter/${[position.epoch, position.version].map((part) => part.toString(16).padStart(16, "0")).join("")}`;
    this.#place ??= this.writer.lockLines.enter(this.namespace, this.key, this.#name);
    return step === "try" && this.#mayJoin ? "join" : "wait";
  }

  /** Sends the write under one id until its outcome is known, or the caller stops waiting. */
  async #outcomeOf(claim: Claim, pending: Promise<Taken>): Promise<Taken> {
    for (;;) {
      try {
        return await pending;
      } catch (error) {
        if (!(error instanceof OutcomeUnknown)) throw error;
        if (!isTemporary(error.reason) || this.#remainingMs() <= 0) {
          forgetUnlessCancelled(error);
          void claim.abandon(error);
          throw error;
        }
        await this.#pause();
        pending = (error as OutcomeUnknown<Taken>).retry(this.#callOptions());
      }
    }
  }

  async #join(): Promise<Step> {
    const { key } = this;
    const wasQueued = this.#mayBeQueued;
    const join = new Transaction(this.writer, this.namespace, true).ifPresent(key).ifAtMost(key, 0, { name: this.#name }).set(key, this.#name, "");
    try {
      this.#mayBeQueued = true;
      await join.commit(this.#callOptions());
    } catch (error) {
      forgetUnlessCancelled(error);
      if (!(error instanceof NotApplied)) throw error;
      this.#mayBeQueued = wasQueued;
      if (mayPass(error.reason) || error.reason === "CANCELLED") throw error;
      // Either the object is full, or the cluster is too old for the condition.
      if (error.metadata.operation === undefined) this.#mayJoin = false;
      else await this.#pause();
    }
    return "wait";
  }

  async #wait(): Promise<Step> {
    const { sender } = this.writer;
    const place = this.#place;
    const { transport } = (this.#shared ??= SharedTransport.enter(sender.transport));
    // Only the first waiter of a client follows the log.
    if (place && !place.isFirst) await sleep(sender.transport, this.signal, this.#remainingMs(), (wake) => (place.onFirst = wake));
    const call = this.#call();
    call.checkCancelled();
    if (!place?.isFirst || this.#remainingMs() <= 0) return "wait";
    const { objects, position } = await new Reader(sender, this.namespace).snapshot([this.key], call);
    const names = new Set(objects[0]?.components.map(({ name }) => name.toString("latin1")));
    const step = this.#stepFor(names) ?? (await this.#follow(transport, names, position));
    if (step === "try" && this.#rank > 0) {
      await sleep(sender.transport, this.signal, Math.min(Math.min(this.#rank, RANK_MAX) * RANK_DELAY_MS, this.#remainingMs()));
      this.#rank = 0;
    }
    return step;
  }

  /** Returns what to do if the lock's object has these components, or `undefined` to wait for a change. */
  #stepFor(names: ReadonlySet<string>): Step | undefined {
    if (names.size === 0) return "try";
    const ahead = [...names].filter((name) => name < this.#name);
    this.#rank = ahead.length - Number(names.has(""));
    // An object with other components is no lock, and must not get a time to live.
    if (names.has(this.#name)) return ahead.length === 0 && [...names].every((name) => name.startsWith("waiter/")) ? "take" : undefined;
    return this.#mayJoin && names.size < COMPONENTS_MAX ? "join" : undefined;
  }

  /** Applies the log after this position to the names, until they call for a step or have to be read again. */
  async #follow(transport: Transport, names: Set<string>, after: Position): Promise<Step> {
    const { namespace, key, signal } = this;
    const stop = new AbortController();
    const timer = startTimer(() => stop.abort(), Math.max(Math.min(this.#remainingMs(), WAIT_MS_MAX), 1));
    const stopListening = onAbort(signal, () => stop.abort(signal?.reason));
    if (signal?.aborted) stop.abort(signal.reason);
    const source = { sender: { ...this.writer.sender, transport }, namespace, options: { signal: stop.signal } };
    try {
      const layout = await readLayout(source.sender, namespace, newCall(source));
      const open = (attempt: Attempt) => this.#log.open(transport, { shard: shardIndex(key, layout.shardCount), after, follow: true }, attempt);
      for await (const records of reconnecting(source, layout, open)) {
        for (const { event } of records) {
          for (const { name, kind } of event?.changes.find((change) => change.key.equals(key))?.components ?? []) {
            if (kind === "remove") names.delete(name.toString("latin1"));
            else names.add(name.toString("latin1"));
          }
        }
        const step = this.#stepFor(names);
        if (step) return step;
        after = records.at(-1)?.position ?? after;
      }
    } catch (error) {
      if (!(stop.signal.aborted && !signal?.aborted) && !isPositionLost(error) && !(error instanceof Grown)) throw error;
    } finally {
      timer.close();
      stopListening();
    }
    return "wait";
  }
}

/** The cleanup repeats a cancelled write under its id. */
function forgetUnlessCancelled(error: unknown): void {
  if (error instanceof OutcomeUnknown && error.reason !== "CANCELLED") error.forget();
}

/** Waiting callers share connections, but not the client's own, on which their streams could hold up renewals. */
class SharedTransport {
  static readonly #byClient = new WeakMap<Transport, Set<SharedTransport>>();
  #users = 0;

  private constructor(
    readonly transport: Transport,
    private readonly all: Set<SharedTransport>,
  ) {}

  static enter(parent: Transport): SharedTransport {
    const all = this.#byClient.get(parent) ?? new Set();
    const shared = [...all].find((each) => each.#users < STREAMS_PER_CONNECTION) ?? new SharedTransport(parent.dedicated(), all);
    this.#byClient.set(parent, all.add(shared));
    shared.#users++;
    return shared;
  }

  leave(): void {
    if (--this.#users === 0 && this.all.delete(this)) this.transport.close();
  }
}
