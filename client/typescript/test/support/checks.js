// Helpers for assertions on errors and events.

import assert from "node:assert/strict";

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

export async function collect(iterator) {
  const items = [];
  for await (const item of iterator) items.push(item);
  return items;
}
