// Helpers for assertions on errors and events.

import assert from "node:assert/strict";
import { setTimeout as sleep } from "node:timers/promises";

/** Returns the error of a promise, after checking its class and reason. */
export async function failure(promise, type, reason) {
  const error = await promise.then(() => assert.fail("the call succeeded"), (error) => error);
  assert.ok(error instanceof type, `expected ${type.name}, but got ${error.stack}`);
  if (reason) assert.equal(error.reason, reason, error.message);
  return error;
}

/** Returns the next event of this kind, and leaves the iterator open. Only progress events may come before it. */
export async function next(events, kind) {
  for (;;) {
    const { value } = await events.next();
    if (value.kind === kind) return value;
    assert.equal(value.kind, "progress");
  }
}

/** Repeats a check until it returns a true value. */
export async function eventually(check) {
  for (const deadline = performance.now() + 60_000; !(await check()); await sleep(20)) assert.ok(performance.now() < deadline, `never true: ${check}`);
}
