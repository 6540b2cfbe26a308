// The outcome of a write, as callers see it.

import { NotApplied } from "./errors.js";
import { Outcome_FailedOp, Outcome_Status } from "./generated/understudy/v1/types_pb.js";
import type { StoredObject } from "./object.js";
import type { Position } from "./position.js";
import type { Executed } from "./stream-decode.js";

/**
 * The result of one operation. `add` returns the new counter, `append` the new length, and `get` the object or `undefined`.
 * An `add` with `noResult` returns `undefined`. The other operations return whether the object or component existed.
 */
export type Result = boolean | bigint | StoredObject | undefined;

export interface Written {
  /** False if a condition did not hold, so that nothing changed. */
  readonly applied: boolean;
  /** The index of the condition that did not hold, counted among the conditions only. */
  readonly failedCondition: number | undefined;
  /** Set if that condition is a bound that found bytes instead of a counter. */
  readonly notACounter?: boolean;
  /** One result for each operation, if the write was applied. */
  readonly results: readonly Result[];
  /** The position of the write in its shard's log. For a transaction across shards, that is the shard of the smallest key. */
  readonly position: Position;
  /** True if the request had run before, so that this is its first outcome. */
  readonly duplicate: boolean;
}

const OPERATION_FAILURES = new Map<number, { reason: string; problem: string }>([
  [Outcome_FailedOp.WRONG_KIND, { reason: "WRONG_KIND", problem: "adds to bytes, or appends to a counter" }],
  [Outcome_FailedOp.OVERFLOW, { reason: "OVERFLOW", problem: "would overflow a signed 64-bit counter" }],
  [Outcome_FailedOp.TOO_LARGE, { reason: "TOO_LARGE", problem: "would make a value, an object or the log record too large" }],
]);

/** Converts a response, without the results of `implied` operations. Throws `NotApplied` if an operation could not run. */
export function decodeWritten({ status, results, failed, failedIndex, discarded, position, duplicate }: Executed, implied: readonly number[]): Written {
  if (Outcome_Status[status] === "APPLIED") {
    return { applied: true, failedCondition: undefined, results: implied.length === 0 ? results : results.filter((_, index) => !implied.includes(index)), position, duplicate };
  }
  if (Outcome_Status[status] === "CONDITION_FAILED") {
    const notACounter = Outcome_FailedOp[failed] === "WRONG_KIND";
    return { applied: false, failedCondition: failedIndex, ...(notACounter && { notACounter }), results: [], position, duplicate };
  }
  if (discarded) throw new NotApplied({ reason: "DISCARDED", message: "a failover cut off the write, and it was discarded" });
  throw operationFailed(failed, failedIndex, implied);
}

export function operationFailed(kind: number, failedIndex: number, implied: readonly number[]): NotApplied {
  const { reason, problem } = OPERATION_FAILURES.get(kind) ?? { reason: "FAILED", problem: "could not run" };
  const operation = String(failedIndex - implied.filter((index) => index <= failedIndex).length);
  return new NotApplied({ reason, message: `operation ${operation} ${problem}`, metadata: { operation } });
}
