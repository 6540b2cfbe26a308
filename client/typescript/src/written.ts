// The outcome of a write, as callers see it.

import { NotApplied } from "./errors.js";
import type { ExecuteResponse } from "./generated/understudy/v1/objects_pb.js";
import { type OpResult, Outcome_FailedOp, Outcome_Status } from "./generated/understudy/v1/types_pb.js";
import { decodeObject, type StoredObject } from "./object.js";
import { type Position, toPosition } from "./position.js";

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

const OPERATION_FAILURES = new Map([
  [Outcome_FailedOp.WRONG_KIND, { reason: "WRONG_KIND", problem: "adds to bytes, or appends to a counter" }],
  [Outcome_FailedOp.OVERFLOW, { reason: "OVERFLOW", problem: "would overflow a signed 64-bit counter" }],
  [Outcome_FailedOp.TOO_LARGE, { reason: "TOO_LARGE", problem: "would make a value, an object or the log record too large" }],
]);

/** Converts a response, without the results of `implied` operations. Throws `NotApplied` if an operation could not run. */
export function decodeWritten({ outcome, pair, duplicate }: ExecuteResponse, implied: readonly number[]): Written {
  const common = { position: toPosition(pair), duplicate };
  if (outcome?.status === Outcome_Status.APPLIED) {
    const results = outcome.results.filter((_, index) => !implied.includes(index)).map(decodeResult);
    return { applied: true, failedCondition: undefined, results, ...common };
  }
  if (outcome?.status === Outcome_Status.CONDITION_FAILED) {
    const notACounter = outcome.failed === Outcome_FailedOp.WRONG_KIND;
    return { applied: false, failedCondition: outcome.failedIndex, ...(notACounter && { notACounter }), results: [], ...common };
  }
  if (outcome?.discarded) {
    throw new NotApplied({ reason: "DISCARDED", message: "a failover cut off the write, and it was discarded" });
  }
  throw operationFailed(outcome?.failed ?? Outcome_FailedOp.UNSPECIFIED, outcome?.failedIndex ?? 0, implied);
}

export function operationFailed(kind: Outcome_FailedOp, failedIndex: number, implied: readonly number[]): NotApplied {
  const { reason, problem } = OPERATION_FAILURES.get(kind) ?? { reason: "FAILED", problem: "could not run" };
  const operation = String(failedIndex - implied.filter((index) => index <= failedIndex).length);
  return new NotApplied({ reason, message: `operation ${operation} ${problem}`, metadata: { operation } });
}

function decodeResult({ kind }: OpResult): Result {
  return kind.case === "object" ? kind.value.object && decodeObject(kind.value.object) : kind.value;
}
