// The operations and conditions of a write, in the shape of the generated messages.

import type { Position } from "./position.js";

export type Operation =
  | { case: "put"; value: { key: Buffer; value: Buffer } }
  | { case: "delete"; value: { key: Buffer } }
  | { case: "setComponent"; value: { key: Buffer; name: Buffer; value: Buffer } }
  | { case: "removeComponent"; value: { key: Buffer; name: Buffer } }
  | { case: "add"; value: { key: Buffer; name: Buffer; delta: bigint; noResult: boolean } }
  | { case: "append"; value: { key: Buffer; name: Buffer; data: Buffer } }
  | { case: "get"; value: { key: Buffer } }
  | { case: "expire"; value: { key: Buffer; afterMs: bigint; onlyIfUnset: boolean } };

export type Condition =
  | { case: "pair"; value: Position }
  | { case: "component"; value: { name: Buffer; value: { kind: { case: "data"; value: Buffer } | { case: "counter"; value: bigint } } } }
  | { case: "absent"; value: boolean }
  | { case: "atLeast"; value: { name: Buffer; bound: bigint } }
  | { case: "atMost"; value: { name: Buffer; bound: bigint } };

export interface Content {
  readonly namespace: string;
  readonly ops: { kind: Operation }[];
  readonly preconditions: { key: Buffer; kind: Condition }[];
  /** The indexes of the operations that the library has added, as for the option `ttlMs`. The caller sees no results for them. */
  readonly implied: number[];
  /** True for the writes of a lock, whose responses the test fixture never loses. */
  readonly isOfLock: boolean;
  /** The size of all keys, names and values. */
  bytes: number;
}

export function keysOf({ ops, preconditions }: Content): Buffer[] {
  const keys = ops.map(({ kind }) => kind.value.key);
  for (const { key } of preconditions) keys.push(key);
  return keys;
}
