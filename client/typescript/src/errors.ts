// The errors that calls throw. The class of an error says whether the request may have run.

import type { CallOptions } from "./call.js";

/** The facts that an error reports. */
export interface ErrorDetails {
  readonly reason: string;
  readonly message: string;
  readonly metadata?: Readonly<Record<string, string>>;
  readonly cause?: unknown;
}

/** The base class of all errors of this library. */
export class UnderstudyError extends Error {
  /** The server's reason, such as `CROSS_SHARD`, or one of the library's own, such as `CANCELLED`. */
  readonly reason: string;
  /** The server's metadata for the last attempt. Only the error's class describes the whole request. */
  readonly metadata: Readonly<Record<string, string>>;
  /** With `REQUEST_ID_REUSED`, whether the first write under the idempotency key took effect. `undefined` if that is unknown. */
  readonly firstApplied: boolean | undefined;

  constructor(details: ErrorDetails) {
    super(`${details.reason}: ${details.message}`, details.cause === undefined ? {} : { cause: details.cause });
    this.reason = details.reason;
    this.metadata = details.metadata ?? {};
    const first = this.metadata.first_applied;
    this.firstApplied = first === "yes" || first === "no" ? first === "yes" : undefined;
  }
}

/** The request has changed nothing, and never will. Every error of a read has this class. */
export class NotApplied extends UnderstudyError {
  override readonly name = "NotApplied";
}

/** The function of `transact`, `modify` or `update` threw `OutcomeUnknown`, which is the `cause`. The update was not applied, but the function's own write may have run. */
export class UpdaterFailed extends UnderstudyError {
  override readonly name = "UpdaterFailed";
}

/** The write may have run, or may still run. A new call without an idempotency key could run it a second time. */
export class OutcomeUnknown<T = unknown> extends UnderstudyError {
  override readonly name = "OutcomeUnknown";
  readonly #retry: (options?: CallOptions) => Promise<T>;
  readonly #forget: () => void;

  constructor(details: ErrorDetails, retry: (options?: CallOptions) => Promise<T>, forget: () => void) {
    super(details);
    this.#retry = retry;
    this.#forget = forget;
  }

  /** Sends the same request under the same id, and returns the result of the original call. */
  retry(options?: CallOptions): Promise<T> {
    return this.#retry(options);
  }

  /** Declares that no retry will follow, so that the servers may drop the outcome early. */
  forget(): void {
    this.#forget();
  }
}
