// Decodes a `StreamResponse` straight into the objects that callers get. The generated code would take most of a call's time.

import { fromBinary } from "@bufbuild/protobuf";
import { type StreamFailure, StreamFailureSchema } from "./generated/understudy/v1/objects_pb.js";
import { type Component, StoredObject, type Value } from "./object.js";
import { type Position, START } from "./position.js";
import type { Result } from "./written.js";

export interface Snapshot {
  readonly kind: "read";
  readonly objects: (StoredObject | undefined)[];
  /** The log position of the moment that the objects show. */
  position: Position;
  /** The node that has responded. */
  node: bigint;
}

/** An `ExecuteResponse` with the fields of its `Outcome`. */
export interface Executed {
  readonly kind: "write";
  status: number;
  readonly results: Result[];
  failedIndex: number;
  failed: number;
  discarded: boolean;
  position: Position;
  duplicate: boolean;
  conflict: boolean;
  level: number;
  node: bigint;
}

export interface Answer {
  tag: number;
  /** Both are undefined for a kind of a later version. */
  response: Snapshot | Executed | undefined;
  failure: StreamFailure | undefined;
}

/** Values are views of their message. In a larger message each answer is copied, so that one value does not keep the others in memory. */
const SHARED_BYTES_MAX = 16 * 1024;
const NOTHING = Buffer.alloc(0);
// The functions below compare a field's tag, which is its number times 8, plus 2 if the field has a length.

let buffer: Buffer = NOTHING;
let at = 0;

export function decodeBatch(message: Buffer): Answer[] {
  const answers = [];
  for (buffer = message, at = 0; isBefore(message.length); ) {
    const tag = number();
    if (tag !== 10) {
      skip(tag);
    } else if (message.length <= SHARED_BYTES_MAX) {
      answers.push(answer(endOfField()));
    } else {
      const [copy, next] = [Buffer.from(bytes()), at];
      [buffer, at] = [copy, 0];
      answers.push(answer(copy.length));
      [buffer, at] = [message, next];
    }
  }
  buffer = NOTHING;
  return answers;
}

function answer(end: number): Answer {
  const result: Answer = { tag: 0, response: undefined, failure: undefined };
  while (isBefore(end)) {
    const tag = number();
    if (tag === 8) result.tag = number();
    else if (tag === 18) result.response = executed(endOfField());
    else if (tag === 26) result.response = snapshot(endOfField());
    else if (tag === 34) result.failure = fromBinary(StreamFailureSchema, bytes());
    else skip(tag);
  }
  return result;
}

function snapshot(end: number): Snapshot {
  const result: Snapshot = { kind: "read", objects: [], position: START, node: 0n };
  while (isBefore(end)) {
    const tag = number();
    if (tag === 10) result.objects.push(objectOrAbsent(endOfField()));
    else if (tag === 18) result.position = position(endOfField());
    else if (tag === 32) result.node = unsigned();
    else skip(tag);
  }
  return result;
}

function executed(end: number): Executed {
  const result: Executed = { kind: "write", status: 0, results: [], failedIndex: 0, failed: 0, discarded: false, position: START, duplicate: false, conflict: false, level: 0, node: 0n };
  while (isBefore(end)) {
    const tag = number();
    if (tag === 10) outcome(endOfField(), result);
    else if (tag === 18) result.position = position(endOfField());
    else if (tag === 32) result.duplicate = number() !== 0;
    else if (tag === 40) result.conflict = number() !== 0;
    else if (tag === 56) result.level = number();
    else if (tag === 64) result.node = unsigned();
    else skip(tag);
  }
  return result;
}

function outcome(end: number, result: Executed): void {
  while (isBefore(end)) {
    const tag = number();
    if (tag === 8) result.status = number();
    else if (tag === 18) result.results.push(operationResult(endOfField()));
    else if (tag === 24) result.failedIndex = number();
    else if (tag === 32) result.failed = number();
    else if (tag === 48) result.discarded = number() !== 0;
    else skip(tag);
  }
}

function operationResult(end: number): Result {
  let result;
  while (isBefore(end)) {
    const tag = number();
    if (tag === 8) result = number() !== 0;
    else if (tag === 16) result = signed();
    else if (tag === 24) result = unsigned();
    else if (tag === 34) result = objectOrAbsent(endOfField());
    else skip(tag);
  }
  return result;
}

function objectOrAbsent(end: number): StoredObject | undefined {
  let result;
  while (isBefore(end)) {
    const tag = number();
    if (tag === 10) result = object(endOfField());
    else skip(tag);
  }
  return result;
}

function object(end: number): StoredObject {
  const components = [];
  let key, pair, expiresAt, ttlMs;
  while (isBefore(end)) {
    const tag = number();
    if (tag === 10) key = bytes();
    else if (tag === 18) pair = position(endOfField());
    else if (tag === 26) components.push(component(endOfField()));
    else if (tag === 32) expiresAt = new Date(number());
    else if (tag === 40) ttlMs = number();
    else skip(tag);
  }
  return new StoredObject(key ?? NOTHING, pair ?? START, components, expiresAt, ttlMs);
}

function component(end: number): Component {
  const result: { name: Buffer; value: Value } = { name: NOTHING, value: NOTHING };
  while (isBefore(end)) {
    const tag = number();
    if (tag === 10) result.name = bytes();
    else if (tag === 18) result.value = value(endOfField());
    else skip(tag);
  }
  return result;
}

function value(end: number): Value {
  let result: Value = NOTHING;
  while (isBefore(end)) {
    const tag = number();
    if (tag === 10) result = bytes();
    else if (tag === 16) result = signed();
    else skip(tag);
  }
  return result;
}

function position(end: number): Position {
  const result = { epoch: 0n, version: 0n };
  while (isBefore(end)) {
    const tag = number();
    if (tag === 8) result.epoch = unsigned();
    else if (tag === 16) result.version = unsigned();
    else skip(tag);
  }
  return result;
}

function isBefore(end: number): boolean {
  if (at > end || end > buffer.length) throw new RangeError("a field exceeds its message");
  return at < end;
}

/** Reads the length of a field. */
function endOfField(): number {
  const length = number();
  return at + length;
}

function bytes(): Buffer {
  const end = endOfField();
  return buffer.subarray(at, (at = end));
}

function skip(tag: number): void {
  const type = tag & 7;
  if (type === 0) number();
  else if (type === 2) at = endOfField();
  else if (type === 1 || type === 5) at += type === 1 ? 8 : 4;
  else throw new RangeError("a field has an unknown wire type");
}

/** The result is exact up to 2^53. */
function number(): number {
  let byte = buffer[at++] ?? 0;
  let result = byte & 127;
  for (let scale = 128; byte > 127; scale *= 128) {
    byte = buffer[at++] ?? 0;
    result += (byte & 127) * scale;
  }
  return result;
}

function unsigned(): bigint {
  const start = at;
  const small = number();
  if (small <= Number.MAX_SAFE_INTEGER) return BigInt(small);
  return BigInt.asUintN(64, buffer.subarray(start, Math.min(at, start + 10)).reduceRight((high, byte) => (high << 7n) | BigInt(byte & 127), 0n));
}

function signed(): bigint {
  const zigzag = unsigned();
  return (zigzag >> 1n) ^ -(zigzag & 1n);
}
