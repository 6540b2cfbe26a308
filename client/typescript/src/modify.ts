// The loop of `modify` and `update`: read an object, compute its new state, and write that if the object is still unchanged.

import { types } from "node:util";
import { type Call, RETRY_MS_MIN, sleep } from "./call.js";
import { startTimer } from "./clock.js";
import { NotApplied, OutcomeUnknown, UpdaterFailed } from "./errors.js";
import { type Bytes, type Integer, toInt64 } from "./input.js";
import type { StoredObject } from "./object.js";
import type { Reader } from "./reads.js";
import { Transaction } from "./transaction.js";
import type { Writer } from "./writer.js";
import type { Written } from "./written.js";

// These are not unique symbols, which TypeScript would widen to `symbol` in the result of an async function.

/** The result of a modifier that writes nothing. */
export const KEEP = Symbol.for("understudy-client:KEEP") as symbol & { readonly modification: "keep" };
/** The result of a modifier that deletes the object with all its components. */
export const DELETE = Symbol.for("understudy-client:DELETE") as symbol & { readonly modification: "delete" };

export type Modification = Bytes | typeof KEEP | typeof DELETE;

/** Computes the new value of one component from the object's current state. */
export type Modifier = (current: StoredObject | undefined) => Modification | Promise<Modification>;

/** Like `Modifier`, but an integer sets a counter. */
export type CounterModifier = (current: StoredObject | undefined) => Modification | Integer | Promise<Modification | Integer>;

/** The component to modify, and the object's new time to live. */
interface Target {
  readonly namespace: string;
  readonly key: Buffer;
  readonly name: Buffer;
  readonly ttlMs: number | undefined;
}

/** After this time the next call of the client starts too, because the modifier may be waiting for that call. */
const TURN_MS_MAX = 500;

/** The calls of one client take turns at a key. Otherwise all but one of them would fail in each round. */
export async function modify(writer: Writer, reader: Reader, target: Target, modifier: CounterModifier, firstCall: Call): Promise<Written | undefined> {
  const { namespace, key } = target;
  async function run(call: Call, round: number): Promise<Written | undefined> {
    const [current] = await reader.read([key], call);
    let value;
    try {
      value = await modifier(current);
    } catch (error) {
      throw fromFunction(error);
    }
    if (value === KEEP) return undefined;
    // The next round is part of `finish`, so that `OutcomeUnknown.retry` also continues after a failed condition.
    return addWrite(new Transaction(writer, namespace).ifUnchanged(key, current), target, current, value).send(call, undefined, async (written, call) => {
      if (written.applied) return written;
      await backOffOrGiveUp(call, round);
      return run(call, round + 1);
    });
  }

  const place = writer.modifyLines.enter(namespace, key);
  const isTurn = () => place.isFirst;
  let timer;
  try {
    const waitMs = firstCall.remainingMs() - 2 * RETRY_MS_MIN;
    if (waitMs > 0 && !isTurn()) {
      await sleep(writer.sender.transport, firstCall.signal, waitMs, (wake) => (place.onFirst = wake));
      // The read reports an outage or a cancellation by its own reason.
      if (!isTurn()) throw await reader.read([key], firstCall).then(contended);
    }
    timer = startTimer(() => place.leave(), TURN_MS_MAX);
    return await run(firstCall, 0);
  } finally {
    timer?.close();
    place.leave();
  }
}

/** Keeps the component's kind, because bytes in place of a counter would fail all later additions and bounds. */
function addWrite(transaction: Transaction, { key, name, ttlMs }: Target, current: StoredObject | undefined, value: unknown): Transaction {
  if (value === DELETE) return transaction.delete(key);
  const old = current?.component(name);
  if (typeof value === "string" || types.isUint8Array(value)) {
    if (typeof old === "bigint") throw new NotApplied({ reason: "WRONG_KIND", message: "the component is a counter, so modify needs a bigint or a safe integer for it" });
    return transaction.set(key, name, value, { ttlMs });
  }
  if (typeof value !== "bigint" && !Number.isSafeInteger(value)) throw new TypeError("the modifier must return a string, a Uint8Array, a bigint, a safe integer, KEEP or DELETE");
  if (typeof old === "object") throw new NotApplied({ reason: "WRONG_KIND", message: "the component has bytes, so its new value must be a string or a Uint8Array" });
  return transaction.moveCounter(key, name, toInt64("value", value) - (old ?? 0n), ttlMs);
}

/** Wraps an `OutcomeUnknown` from the caller's function. Its `retry` repeats only the function's own write, and would never run the update. */
export function fromFunction(cause: unknown): unknown {
  return cause instanceof OutcomeUnknown ? new UpdaterFailed({ reason: cause.reason, message: "a write inside the function has an unknown outcome", cause }) : cause;
}

/** Pauses after a round that another writer has won. */
export async function backOffOrGiveUp(call: Call, round: number): Promise<void> {
  await call.backOff(round);
  call.checkCancelled();
  if (!call.canRetry()) throw contended();
}

export function contended(): NotApplied {
  return new NotApplied({ reason: "CONTENDED", message: "other writers kept changing the objects until the deadline" });
}
