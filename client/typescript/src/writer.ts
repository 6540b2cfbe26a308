// Sends a write under one id until its outcome is known, and chooses between NotApplied and OutcomeUnknown.

import { Call, type CallOptions, retryCall } from "./call.js";
import { type Content, keysOf } from "./content.js";
import { type ErrorDetails, NotApplied, OutcomeUnknown } from "./errors.js";
import { Level } from "./generated/understudy/v1/objects_pb.js";
import { Outcome_Status } from "./generated/understudy/v1/types_pb.js";
import { type Bytes, toIdempotencyKey } from "./input.js";
import { Lines } from "./lines.js";
import { isResponseLost } from "./lost-response.js";
import type { Sender } from "./retry.js";
import { retryAtPrimary } from "./routing.js";
import { Sessions } from "./sessions.js";
import type { Executed } from "./stream-decode.js";
import { sizeBound, type WriteId } from "./stream-encode.js";
import { decodeWritten, type Written } from "./written.js";

/** The time for which the release of locks can keep the process alive after `close`. It has to allow for a silent endpoint. */
const CLEANUP_LIMITS = { timeoutMs: 2000, attemptTimeoutMs: 700 };

/** Turns the outcome into the result of the caller's method. `OutcomeUnknown.retry` runs the same function. */
export type Finish<T> = (written: Written, call: Call, isInSync: boolean) => T | Promise<T>;

interface Write<T> {
  readonly content: Content;
  readonly id: WriteId;
  readonly finish: Finish<T>;
  /** The result of `finish`, which may send further writes and therefore must not run again in a second retry. */
  result?: T | Promise<T>;
}

export class Writer {
  readonly modifyLines = new Lines();
  readonly lockLines = new Lines();
  readonly #sessions = new Sessions();
  readonly #unknownWrites = new WeakMap<object, Write<unknown>>();
  /** The writer for the cleanup after `close`, while it has writes in flight. */
  #afterClose: { readonly writer: Writer; readonly writes: Set<Promise<void>> } | undefined;

  constructor(readonly sender: Sender) {}

  write<T>(content: Content, call: Call, key: Bytes | undefined, finish: Finish<T>): Promise<T> {
    if (key === undefined) return this.#send({ content, id: this.#newId(), finish }, call, "new");
    const idempotencyKey = toIdempotencyKey(key);
    // Another process may have sent the same key before.
    return this.#send({ content, id: { idempotencyKey }, finish }, call, "maybe-sent");
  }

  /**
   * Sends a write that removes a lock or a waiter, even if the client is closed. It never throws, because the lock also expires.
   * The removal could overtake the write that has ended with the error `cancelled`, so that write gets its outcome first.
   */
  async cleanUp(content: Content, cancelled?: unknown): Promise<void> {
    const { transport, attemptTimeoutMs } = this.sender;
    const isClosed = () => transport.cancellation(undefined, "no") !== undefined;
    const earlier = cancelled instanceof OutcomeUnknown && cancelled.reason === "CANCELLED" ? this.#unknownWrites.get(cancelled) : undefined;
    if (!isClosed()) await this.#tryWrite(content, earlier, attemptTimeoutMs);
    if (!isClosed()) return;
    this.#afterClose ??= { writer: new Writer({ ...this.sender, ...CLEANUP_LIMITS, transport: transport.detached(), routes: undefined }), writes: new Set() };
    const { writer, writes } = this.#afterClose;
    const write = writer.#tryWrite(content, earlier, undefined);
    writes.add(write);
    await write;
    writes.delete(write);
    if (writes.size > 0) return;
    this.#afterClose = undefined;
    writer.sender.transport.close();
  }

  async cleanedUp(): Promise<void> {
    await Promise.all([...(this.#afterClose?.writes ?? [])]);
  }

  async #tryWrite(content: Content, earlier: Write<unknown> | undefined, timeoutMs: number | undefined): Promise<void> {
    const [call, finish] = [new Call(this.sender, { timeoutMs }), () => undefined];
    const forget = (error: unknown) => (error instanceof OutcomeUnknown ? error.forget() : undefined);
    if (earlier) await this.#send({ content: earlier.content, id: earlier.id, finish }, call, "maybe-sent").catch(forget);
    await this.write(content, call, undefined, finish).catch(forget);
  }

  #newId(): WriteId {
    const session = this.#sessions.current();
    return { session, sequence: session.begin() };
  }

  /** `history` describes the id. A "replacement" is new as well, but is not replaced a second time. */
  async #send<T>(write: Write<T>, call: Call, history: "new" | "replacement" | "maybe-sent"): Promise<T> {
    const { id } = write;
    const { sender } = this;
    const { namespace, implied, isOfLock, bytes } = write.content;
    const keys = keysOf(write.content);
    const request = { namespace, site: sender.site, keys, write, bytes: sizeBound(namespace, sender.site, keys.length, bytes, true) };
    const ending = await retryAtPrimary(sender, call, request, (attempt) => sender.transport.send(request, attempt) as Promise<Executed>);

    if (!ending.failure) {
      const { response } = ending;
      if (!isOfLock && isResponseLost(namespace, keys)) {
        throw this.#unknown(write, { reason: "NO_RESPONSE", message: "the test has lost the response", metadata: { applied: "unknown" } });
      }
      if (response.conflict) {
        throw this.#unknown(write, { reason: "CONFLICT", message: "a failover cut off the write, and an operator has to resolve the conflict" });
      }
      if (!response.status || !(response.status in Outcome_Status)) {
        throw this.#unknown(write, { reason: "UNIMPLEMENTED", message: "this version of the library does not know the write's outcome" });
      }
      release(id);
      const isInSync = Level[response.level] === "IN_SYNC";
      return (write.result ??= write.finish(decodeWritten(response, implied), call, isInSync));
    }

    const { failure } = ending;
    if (failure.endsSession && id.session) this.#sessions.retire(id.session, failure);
    if ((ending.mayHaveRun || history === "maybe-sent") && !failure.coversAllAttempts) throw this.#unknown(write, failure);
    release(id);
    if (failure.endsSession && history === "new") return this.#send({ ...write, id: this.#newId() }, call, "replacement");
    throw new NotApplied(failure);
  }

  #unknown<T>(write: Write<T>, details: ErrorDetails): OutcomeUnknown<T> {
    const resend = async (options: CallOptions = {}) => {
      if (write.result !== undefined) return write.result;
      const call = retryCall(this.sender, options, (details) => this.#unknown(write, details));
      return this.#send(write, call, "maybe-sent");
    };
    const error = new OutcomeUnknown(details, resend, () => release(write.id));
    this.#unknownWrites.set(error, write);
    return error;
  }
}

function release(id: WriteId): void {
  id.session?.finish(id.sequence);
}
