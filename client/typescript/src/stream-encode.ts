// Encodes a `StreamRequest`. The generated code would take most of a call's time.
//
// The encoder writes from the end of its buffer to the start, so the length of a nested message is known when it is needed.

import type { Condition, Content, Operation } from "./content.js";
import { PREFIX_BYTES } from "./rpc.js";
import type { Session } from "./sessions.js";

export type WriteId = { readonly session: Session; readonly sequence: number } | { readonly session?: undefined; readonly idempotencyKey: Buffer };

/** A read, or a write with all keys of its operations and conditions. */
export interface Request {
  readonly namespace: string;
  readonly site: string;
  readonly keys: readonly Buffer[];
  readonly write: { readonly content: Content; readonly id: WriteId } | undefined;
  /** An upper bound of the encoded size, from `sizeBound`. */
  readonly bytes: number;
}

export interface Item {
  readonly tag: number;
  readonly request: Request;
  readonly deadlineMs: number;
}

/** Allows for the tags, lengths and numbers around each key, for an idempotency key, and for three bytes for each character. */
export function sizeBound(namespace: string, site: string, keys: number, bytes: number, isWrite: boolean): number {
  return 3 * (namespace.length + site.length) + bytes + 48 * keys + (isWrite ? 320 : 32);
}

const NOTHING = Buffer.alloc(0);
let buffer = NOTHING;
let at = 0;

/** Returns the message with gRPC's prefix. */
export function encodeBatch(items: readonly Item[], sentUs: number): Buffer {
  const end = items.reduce((sum, { request }) => sum + request.bytes, 16);
  buffer = Buffer.allocUnsafe((at = end));
  number(2, sentUs);
  for (let index = items.length - 1; index >= 0; index--) item(items[index] as Item);
  buffer.writeUInt32BE(end - at, at - 4);
  buffer[(at -= PREFIX_BYTES)] = 0;
  const message = buffer.subarray(at);
  buffer = NOTHING;
  return message;
}

function item({ tag, request, deadlineMs }: Item): void {
  const { namespace, site, keys, write } = request;
  const end = at;
  if (write) {
    const { content, id } = write;
    if (!id.session) bytes(15, id.idempotencyKey);
    text(11, site);
    number(8, id.session?.answeredUpto ?? 0);
    number(7, deadlineMs);
    for (const each of content.preconditions.toReversed()) condition(each);
    for (const each of content.ops.toReversed()) operation(each);
    text(2, namespace);
    if (id.session) {
      const idEnd = at;
      number(2, id.sequence);
      bytes(1, id.session.clientId);
      nest(1, idEnd);
    }
  } else {
    text(10, site);
    number(7, deadlineMs);
    for (let index = keys.length - 1; index >= 0; index--) bytes(2, keys[index] as Buffer);
    text(1, namespace);
  }
  nest(write ? 2 : 3, end);
  number(1, tag);
  nest(1, end);
}

const OPERATION_FIELDS = { put: 1, delete: 2, setComponent: 3, removeComponent: 4, add: 5, append: 6, get: 7, expire: 8 };

function operation({ kind }: { kind: Operation }): void {
  const end = at;
  if (kind.case === "put") bytes(2, kind.value.value);
  else if (kind.case === "setComponent") bytes(3, kind.value.value);
  else if (kind.case === "append") bytes(3, kind.value.data);
  else if (kind.case === "add") {
    number(4, Number(kind.value.noResult));
    signed(3, kind.value.delta);
  } else if (kind.case === "expire") {
    number(3, Number(kind.value.onlyIfUnset));
    unsigned(2, kind.value.afterMs);
  }
  if ("name" in kind.value) name(2, kind.value.name);
  bytes(1, kind.value.key);
  nest(OPERATION_FIELDS[kind.case], end);
  nest(4, end);
}

function condition({ key, kind }: { key: Buffer; kind: Condition }): void {
  const end = at;
  if (kind.case === "absent") {
    unsigned(4, kind.value ? 1n : 0n);
  } else if (kind.case === "pair") {
    unsigned(2, kind.value.version);
    unsigned(1, kind.value.epoch);
    nest(2, end);
  } else if (kind.case === "component") {
    const value = kind.value.value.kind;
    if (value.case === "data") bytes(1, value.value);
    else signed(2, value.value);
    nest(2, end);
    name(1, kind.value.name);
    nest(3, end);
  } else {
    signed(2, kind.value.bound);
    name(1, kind.value.name);
    nest(kind.case === "atLeast" ? 5 : 6, end);
  }
  bytes(1, key);
  nest(5, end);
}

/** Makes everything up to `end` the content of a field. All field numbers are below 16, so a tag has one byte. */
function nest(field: number, end: number): void {
  varint(end - at);
  buffer[--at] = (field << 3) | 2;
}

function bytes(field: number, value: Uint8Array): void {
  buffer.set(value, (at -= value.length));
  nest(field, at + value.length);
}

function name(field: number, value: Buffer): void {
  if (value.length > 0) bytes(field, value);
}

/** Copying a short ASCII text is faster than a call of Node's encoder. */
function text(field: number, value: string): void {
  const end = at;
  for (let index = value.length - 1; index >= 0; index--) {
    const code = value.charCodeAt(index);
    if (code > 127) {
      buffer.write(value, (at = end - Buffer.byteLength(value)));
      break;
    }
    buffer[--at] = code;
  }
  if (at < end) nest(field, end);
}

/** Omits 0, which is the default. */
function number(field: number, value: number): void {
  if (value === 0) return;
  varint(value);
  buffer[--at] = field << 3;
}

function signed(field: number, value: bigint): void {
  unsigned(field, value < 0n ? -2n * value - 1n : 2n * value);
}

function unsigned(field: number, value: bigint): void {
  const small = Number(value);
  if (small <= Number.MAX_SAFE_INTEGER) {
    varint(small);
  } else {
    varint(Number(value >> 28n));
    for (let shift = 21n; shift >= 0n; shift -= 7n) buffer[--at] = Number((value >> shift) & 127n) | 128;
  }
  buffer[--at] = field << 3;
}

function varint(value: number): void {
  if (value >= 128) varint(Math.floor(value / 128));
  buffer[--at] = value >= 128 ? (value & 127) | 128 : value;
}
