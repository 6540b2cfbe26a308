// Objects as reads return them.

import type * as wire from "./generated/understudy/v1/types_pb.js";
import { type Bytes, toName } from "./input.js";
import { type Position, toPosition } from "./position.js";

/** The value of a component: bytes, or a counter. */
export type Value = Buffer | bigint;

export interface Component {
  readonly name: Buffer;
  readonly value: Value;
}

export class StoredObject {
  constructor(
    readonly key: Buffer,
    /**
     * The log position of the object's last write, for `ifPosition`. It is 0.0, which no condition matches, if a transaction across
     * shards wrote and then read the object outside the shard of its smallest key.
     */
    readonly position: Position,
    /** The components, in the order of their names. */
    readonly components: readonly Component[],
    /** The time at which the object expires, on the cluster's clock. `undefined` means never. */
    readonly expiresAt?: Date,
    /**
     * The remaining time at the moment of the read. 0 means that the object is about to be deleted. It is `undefined` without
     * `expiresAt`, in a transaction's results, and if the node lacks the cluster's time.
     */
    readonly ttlMs?: number,
  ) {}

  /** The plain value, which is the component with the empty name. */
  get value(): Value | undefined {
    const first = this.components[0];
    return first?.name.length === 0 ? first.value : undefined;
  }

  component(name: Bytes): Value | undefined {
    const wanted = toName(name);
    return this.components.find((component) => component.name.equals(wanted))?.value;
  }
}

/** Returns a view of the same memory. */
export function asBuffer(bytes: Uint8Array): Buffer {
  return Buffer.from(bytes.buffer, bytes.byteOffset, bytes.length);
}

export function decodeValue(value: wire.Value | undefined): Value | undefined {
  return value?.kind.case === "data" ? asBuffer(value.kind.value) : value?.kind.value;
}

export function decodeTime(unixMs: bigint | undefined): Date | undefined {
  return unixMs === undefined ? undefined : new Date(Number(unixMs));
}

export function decodeObject(object: wire.Object$): StoredObject {
  const components = object.components.map(({ name, value }) => ({ name: asBuffer(name), value: decodeValue(value) ?? Buffer.alloc(0) }));
  const ttlMs = object.ttlMs === undefined ? undefined : Number(object.ttlMs);
  return new StoredObject(asBuffer(object.key), toPosition(object.pair), components, decodeTime(object.expiresAtMs), ttlMs);
}
