// Checks and converts the caller's arguments before anything is sent.

import { NotApplied } from "./errors.js";

/** A key, name or value. A string is encoded as UTF-8. */
export type Bytes = string | Uint8Array;
/** A signed 64-bit integer. A number must be a safe integer. */
export type Integer = bigint | number;

const KEY_BYTES_MAX = 4096;
const NAME_BYTES_MAX = 256;
const IDEMPOTENCY_KEY_BYTES_MAX = 255;
const VALUE_BYTES_MAX = 1024 * 1024;
/** Up to this length, which every field allows, a loop encodes ASCII faster than Node.js does. */
const SHORT_TEXT_MAX = 64;
const EMPTY = Buffer.alloc(0);
/** The longest time to live is 100 years. */
export const TTL_MS_MAX = 36_525 * 86_400_000;

export function invalid(field: string, problem: string): NotApplied {
  return new NotApplied({ reason: "FIELD_INVALID", message: `${field} ${problem}`, metadata: { field } });
}

export function tooLarge(field: string, limit: number, unit: string): NotApplied {
  const metadata = { field, limit: String(limit) };
  return new NotApplied({ reason: "TOO_LARGE", message: `${field} may have at most ${limit} ${unit}`, metadata });
}

/** Returns a copy, so that every retry has the same content even if the caller reuses its buffer. */
export function toBytes(field: string, input: unknown, min: 0 | 1, max: number): Buffer {
  const ascii = typeof input === "string" && input.length >= min && input.length <= SHORT_TEXT_MAX ? fromAscii(input) : undefined;
  if (ascii) return ascii;
  if (typeof input !== "string" && !(input instanceof Uint8Array)) throw invalid(field, "must be a string or a Uint8Array");
  // UTF-8 has no encoding for half of a surrogate pair, so different strings would become the same key.
  if (typeof input === "string" && /\p{Surrogate}/u.test(input)) throw invalid(field, "must be well-formed Unicode");
  const length = Buffer.byteLength(input);
  if (length < min) throw invalid(field, "must not be empty");
  if (length > max) throw tooLarge(field, max, "bytes");
  return Buffer.from(input);
}

function fromAscii(text: string): Buffer | undefined {
  const bytes = text.length === 0 ? EMPTY : Buffer.allocUnsafe(text.length);
  for (let index = 0; index < text.length; index++) if ((bytes[index] = text.charCodeAt(index)) > 127) return undefined;
  return bytes;
}

export const toKey = (key: Bytes): Buffer => toBytes("key", key, 1, KEY_BYTES_MAX);
export const toKeyBound = (field: string, bound: Bytes = ""): Buffer => toBytes(field, bound, 0, KEY_BYTES_MAX);
export const toName = (name: Bytes = ""): Buffer => toBytes("name", name, 0, NAME_BYTES_MAX);
export const toIdempotencyKey = (key: Bytes): Buffer => toBytes("idempotencyKey", key, 1, IDEMPOTENCY_KEY_BYTES_MAX);
export const toValue = (value: Bytes): Buffer => toBytes("value", value, 0, VALUE_BYTES_MAX);

export function toInt64(field: string, input: unknown): bigint {
  const value = Number.isSafeInteger(input) ? BigInt(input as number) : input;
  if (typeof value !== "bigint") throw invalid(field, "must be a bigint or a safe integer");
  if (BigInt.asIntN(64, value) !== value) throw invalid(field, "must fit into a signed 64-bit integer");
  return value;
}

export function inRange(field: string, value: number, min: number, max: number): number {
  if (!Number.isInteger(value) || value < min || value > max) throw invalid(field, `must be an integer from ${min} to ${max}`);
  return value;
}

/** Refuses 0, which the servers would read as "never expires". */
export const toTtlMs = (ttlMs: number): number => inRange("ttlMs", ttlMs, 1, TTL_MS_MAX);

/** Refuses unknown options. An ignored option, such as a misspelt `idempotencyKey`, would silently remove a guarantee. */
export function checkOptions(options: unknown, known: readonly string[], further: readonly string[] = []): void {
  if (typeof options !== "object" || options === null) throw invalid("options", "must be an object");
  for (const name of Object.keys(options)) {
    if (known.includes(name) || further.includes(name) || Reflect.get(options, name) === undefined) continue;
    throw invalid(name, `is not an option here; the options are ${[...known, ...further].join(", ")}`);
  }
}
