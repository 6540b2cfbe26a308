// Allocates request ids, and tracks the requests whose outcomes the servers still have to keep.

import { randomBytes } from "node:crypto";
import { wallClock } from "./clock.js";
import type { Failure } from "./failure.js";

/** A session is replaced after this idle time, long before the cluster ends it after a day. */
const IDLE_MS_MAX = 3_600_000;
/**
 * A session is replaced when it is this far ahead of its oldest open request. A shard keeps 10,000 outcomes for each client
 * by default, so more writes in the same session would push out the outcome that a retry needs.
 */
const OPEN_SPAN_MAX = 4096;

export class Session {
  readonly clientId: Uint8Array;
  /** No request up to this sequence number is open. */
  answeredUpto = 0;
  #last = 0;
  /** The sequence numbers without a known outcome. */
  readonly #open = new Set<number>();

  /** Creates a UUIDv7 with the given time. */
  constructor(timeMs: number) {
    const id = randomBytes(16);
    id.writeUIntBE(timeMs, 0, 6);
    id.writeUInt8(0x70 | (id.readUInt8(6) & 0x0f), 6);
    id.writeUInt8(0x80 | (id.readUInt8(8) & 0x3f), 8);
    this.clientId = id;
  }

  begin(): number {
    this.#open.add(++this.#last);
    return this.#last;
  }

  finish(sequence: number): void {
    this.#open.delete(sequence);
    while (this.answeredUpto < this.#last && !this.#open.has(this.answeredUpto + 1)) this.answeredUpto++;
  }

  isFull(): boolean {
    return this.#last - this.answeredUpto >= OPEN_SPAN_MAX;
  }
}

export class Sessions {
  #current: Session | undefined;
  #pid = 0;
  #usedAtMs = 0;
  /** The cluster's time minus this machine's time. */
  #skewMs = 0;

  /** Returns the session for a new write. */
  current(): Session {
    // The wall clock also counts the time for which the machine was suspended.
    const now = wallClock.now();
    // A process that was cloned with its heap must not use the ids of the original.
    const isStale = this.#pid !== process.pid || Math.abs(now - this.#usedAtMs) > IDLE_MS_MAX;
    if (!this.#current || isStale || this.#current.isFull()) this.#current = new Session(Math.max(now + this.#skewMs, 0));
    this.#pid = process.pid;
    this.#usedAtMs = now;
    return this.#current;
  }

  /** Stops using a session that the cluster has refused, and dates later sessions by the cluster's clock. */
  retire(session: Session, refusal: Failure): void {
    const clusterTime = refusal.metadata.table_time_ms ?? "";
    if (/^\d{1,14}$/.test(clusterTime)) this.#skewMs = Number(clusterTime) - wallClock.now();
    if (this.#current === session) this.#current = undefined;
  }
}
