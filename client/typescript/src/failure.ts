// The failure of one attempt, and the rules of docs/reference/errors.md that say what follows from it.

import type { ErrorDetails } from "./errors.js";

/** The reasons after which another attempt may succeed. */
const RETRYABLE = new Set([
  ...["NOT_PRIMARY", "STALE_EPOCH", "NOT_LEADER", "NO_LEASE", "STARTING", "STOPPING", "OVERLOADED", "COPY_BEHIND"],
  ...["AWAITS_CONSENT", "IN_SYNC_TOO_FEW", "NO_MANAGER", "NO_PRIMARY", "PEER_UNREACHABLE", "DEADLINE_PASSED", "INTERNAL"],
  ...["STORAGE_FULL", "STORAGE_FAILED", "STORAGE_CORRUPT"],
]);
/** The retryable reasons that another node would give as well. */
const SAME_AT_EVERY_NODE = new Set(["OVERLOADED", "AWAITS_CONSENT", "IN_SYNC_TOO_FEW"]);
/** The reasons with which the servers refuse every attempt that has the same content. */
const CONTENT_REFUSED = new Set(["FIELD_INVALID", "TOO_LARGE", "CROSS_SHARD", "REQUEST_ID_REUSED"]);
/** The reasons after which a client stops. */
const FINAL = new Set([
  ...CONTENT_REFUSED,
  ...["NAMESPACE_UNKNOWN", "NOT_FOUND", "ALREADY_EXISTS", "UNAUTHENTICATED", "PERMISSION_DENIED", "NOT_ALLOWED"],
  ...["UNIMPLEMENTED", "FORKED", "COMPACTED", "REQUEST_EXPIRED", "CLIENT_ID_REFUSED", "CANCELLED"],
]);

export function isKnownReason(reason: string): boolean {
  return RETRYABLE.has(reason) || FINAL.has(reason);
}

/** True if the reason says that the cluster is unavailable at the moment. */
export function isTemporary(reason: string): boolean {
  return RETRYABLE.has(reason) || reason === "NO_RESPONSE";
}

/** True if the reason says that the servers refuse every attempt with this content. */
export function refusesContent(reason: string): boolean {
  return CONTENT_REFUSED.has(reason);
}

/** True if the reason says that a new request needs a new client id. */
export function endsSession(reason: string): boolean {
  return reason === "REQUEST_EXPIRED" || reason === "CLIENT_ID_REFUSED";
}

/** A failure is internal to the library. Callers get `NotApplied` or `OutcomeUnknown`, which cover all attempts. */
export class Failure extends Error implements ErrorDetails {
  /** True if the server at the other end of the connection is not the expected one. */
  isWrongServer = false;

  constructor(
    readonly reason: string,
    message: string,
    readonly metadata: Readonly<Record<string, string>>,
    /** True if the attempt used up its time, so that the next attempt needs more. */
    readonly timedOut = false,
    /** True if the status code says that the server lacks the method. An older node sends no reason with this code. */
    readonly unimplemented = false,
  ) {
    super(message);
  }

  /** Returns a failure that the library has detected itself. */
  static local(reason: string, message: string, applied: "no" | "unknown", cause?: unknown): Failure {
    return Object.assign(new Failure(reason, message, { applied }), { cause });
  }

  get mayHaveRun(): boolean {
    return this.metadata.applied !== "no" && this.metadata.attempt !== "refused";
  }

  get isRetryable(): boolean {
    return !FINAL.has(this.reason) && !(this.reason === "NO_MANAGER" && this.metadata.lasting === "true");
  }

  /** True if the cause may be the node at the other end of the connection. */
  get blamesNode(): boolean {
    return !FINAL.has(this.reason) && !SAME_AT_EVERY_NODE.has(this.reason);
  }

  /** True if the failure proves that earlier attempts have not run either. */
  get coversAllAttempts(): boolean {
    return CONTENT_REFUSED.has(this.reason) && this.metadata.applied === "no" && this.metadata.attempt === undefined;
  }

  get endsSession(): boolean {
    return endsSession(this.reason);
  }
}
