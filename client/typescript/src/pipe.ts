// A *pipe* is one `ExecuteStream`. It sends the reads and writes of one turn of the event loop as one message, and matches responses by tag.
//
// A request has no timer or HTTP/2 stream of its own. A broken pipe is never repaired: its requests fail, and the next one opens a new pipe.

import type { OutgoingHttpHeaders } from "node:http2";
import { onAbort } from "./abort.js";
import type { Channel } from "./channel.js";
import { afterTurn, now, startTimer } from "./clock.js";
import type { Failure } from "./failure.js";
import type { Listener, Rpc } from "./rpc.js";
import { Code, failureOf, lostResponse, reportedFailure, type Status } from "./status.js";
import { decodeBatch, type Executed, type Snapshot } from "./stream-decode.js";
import { encodeBatch, type Item, type Request } from "./stream-encode.js";
import { type Attempt, serverDeadlineMs } from "./transport.js";

const BATCH_ITEMS_MAX = 1024;
/** A larger request gets a message of its own. */
const BATCH_BYTES_MAX = 1024 * 1024;
/** An unused pipe closes after about this time, before a proxy would cut it off. */
const IDLE_MS = 5000;
const TIMED_OUT = { code: Code.DEADLINE_EXCEEDED, message: "the attempt has timed out" };

export interface PipeOwner {
  onSuccess(rpc: Rpc): void;
  /** Returns the failure that the caller gets. */
  onFailure(attempt: Attempt, failure: Failure): Failure;
}

interface Pending extends Item {
  readonly attempt: Attempt;
  readonly expiresAt: number;
  /** 0 until the request is sent. */
  deadlineMs: number;
  readonly resolve: (response: Snapshot | Executed) => void;
  readonly reject: (failure: Failure) => void;
  stopListening: (() => void) | undefined;
}

export class Pipe implements Listener {
  readonly #rpc: Rpc;
  readonly #pending = new Map<number, Pending>();
  /** May include requests that have failed since. */
  #unsent: Pending[] = [];
  #lastTag = 0;
  #lastTagAtCheck = 0;
  #startedAt: number | undefined;
  /** Fires at or before the earliest timeout, and keeps the process alive while requests are pending. */
  #timer: NodeJS.Timeout | undefined;
  #timerAt = Infinity;

  constructor(
    private readonly channel: Channel,
    readonly headers: OutgoingHttpHeaders,
    private readonly owner: PipeOwner,
  ) {
    this.#rpc = channel.call("/understudy.v1.Objects/ExecuteStream", headers, this);
  }

  send(request: Request, attempt: Attempt): Promise<Snapshot | Executed> {
    return new Promise((resolve, reject) => {
      const [tag, expiresAt] = [++this.#lastTag, now() + attempt.timeoutMs];
      const pending: Pending = { tag, request, attempt, expiresAt, deadlineMs: 0, resolve, reject, stopListening: undefined };
      if (attempt.signal) pending.stopListening = onAbort(attempt.signal, () => this.#lose(pending, { code: Code.UNAVAILABLE, message: "the call was aborted" }));
      if (expiresAt < this.#timerAt) this.#setTimer(expiresAt);
      if (this.#pending.set(tag, pending).size === 1) this.#timer?.ref();
      if (this.#unsent.push(pending) === 1) afterTurn(this.#flush);
    });
  }

  /** Takes no further requests, and closes after the last response. */
  drain(): void {
    if (this.channel.pipe === this) this.channel.pipe = undefined;
    if (this.#pending.size === 0) this.#rpc.cancel();
  }

  onWritable(): void {
    this.#startedAt ??= now();
    this.#flush();
  }

  onMessage(message: Buffer): void {
    for (const { tag, response, failure } of decodeBatch(message)) {
      const pending = this.#pending.get(tag);
      if (!pending) continue;
      if (failure) {
        // The server identifies the caller when the stream starts.
        if (failure.reason === "UNAUTHENTICATED") this.drain();
        this.#fail(pending, reportedFailure(this.channel.address, failure));
      } else if (response?.kind === (pending.request.write ? "write" : "read")) {
        this.owner.onSuccess(this.#rpc);
        this.#remove(pending);
        pending.resolve(response);
      } else {
        this.#lose(pending, { code: Code.UNAVAILABLE, message: "the response has an unknown kind" });
      }
    }
  }

  onEnd(status: Status): void {
    if (this.channel.pipe === this) this.channel.pipe = undefined;
    this.#timer?.close();
    this.#timer = undefined;
    this.#unsent = [];
    for (const pending of this.#pending.values()) {
      // A later status describes the stream, and says nothing about the requests that the server has read.
      if (status.isRefusal) this.#fail(pending, failureOf(this.channel.address, status, pending.deadlineMs > 0));
      else this.#lose(pending, status);
    }
  }

  /** Requests stay here while the connection is congested, so that a timeout can report them as not applied. */
  readonly #flush = (): void => {
    const { stream } = this.#rpc;
    while (this.#unsent.length > 0 && stream?.writable && !stream.writableNeedDrain) {
      const [time, batch] = [now(), [] as Pending[]];
      let [taken, bytes] = [0, 0];
      for (const pending of this.#unsent) {
        if (batch.length === BATCH_ITEMS_MAX || (batch.length > 0 && bytes + pending.request.bytes > BATCH_BYTES_MAX)) break;
        taken++;
        if (pending.expiresAt <= time || !this.#pending.has(pending.tag)) continue;
        pending.deadlineMs = serverDeadlineMs({ timeoutMs: pending.expiresAt - time });
        bytes += pending.request.bytes;
        batch.push(pending);
      }
      this.#unsent = this.#unsent.slice(taken);
      if (batch.length > 0) stream.write(encodeBatch(batch, Math.max(Math.round((time - (this.#startedAt ?? time)) * 1000), 1)));
    }
  };

  #setTimer(time: number): void {
    this.#timer?.close();
    this.#timerAt = time;
    // If the event loop was blocked, the responses that have arrived meanwhile are read first.
    this.#timer = startTimer(() => afterTurn(() => this.#checkTimeouts()), Math.max(Math.ceil(time - now()), 1));
  }

  #checkTimeouts(): void {
    const time = now();
    let next = time + IDLE_MS;
    for (const pending of this.#pending.values()) {
      if (pending.expiresAt <= time) this.#lose(pending, TIMED_OUT);
      else next = Math.min(next, pending.expiresAt);
    }
    this.#unsent = this.#unsent.filter(({ tag }) => this.#pending.has(tag));
    if (this.#pending.size === 0 && this.#lastTag === this.#lastTagAtCheck) this.drain();
    this.#lastTagAtCheck = this.#lastTag;
    if (!this.#timer) return;
    this.#setTimer(next);
    if (this.#pending.size === 0) this.#timer.unref();
  }

  #lose(pending: Pending, status: Pick<Status, "code" | "message">): void {
    this.#fail(pending, lostResponse(this.channel.address, status, pending.deadlineMs > 0));
  }

  #fail(pending: Pending, failure: Failure): void {
    this.#remove(pending);
    pending.reject(this.owner.onFailure(pending.attempt, failure));
  }

  #remove({ tag, stopListening }: Pending): void {
    stopListening?.();
    this.#pending.delete(tag);
    if (this.#pending.size > 0) return;
    if (this.channel.pipe === this) this.#timer?.unref();
    else this.#rpc.cancel();
  }
}
