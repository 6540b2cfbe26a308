// The events of watches and log followers.

import type { CallOptions } from "./call.js";
import type { WatchResponse_Change } from "./generated/understudy/v1/objects_pb.js";
import * as wire from "./generated/understudy/v1/types_pb.js";
import type { Bytes } from "./input.js";
import { asBuffer, decodeTime, decodeValue, type Value } from "./object.js";
import { type Position, toPosition } from "./position.js";

/** The option `timeoutMs` limits each attempt to reconnect, not the stream. */
export interface StreamOptions extends CallOptions {
  /** Reports only keys with this prefix. */
  prefix?: Bytes | undefined;
}

export type ComponentChange = { readonly name: Buffer } & (
  | { readonly kind: "set"; readonly old: Value | undefined; readonly value: Value }
  | { readonly kind: "remove"; readonly old: Value | undefined }
  | { readonly kind: "add"; readonly delta: bigint }
  | { readonly kind: "append"; readonly offset: bigint; readonly data: Buffer }
);

/** An object whose last component is removed is absent. */
export interface ObjectChange {
  readonly key: Buffer;
  /** The changed components. There are none if only the time to live has changed. */
  readonly components: readonly ComponentChange[];
  /** The object's expiry time before the change, if it had one. */
  readonly oldExpiresAt?: Date;
  /** The object's expiry time after the change, if it still exists and has one. */
  readonly expiresAt?: Date;
}

interface Resumable {
  /** An opaque string from which a later stream continues after this event. */
  readonly cursor: string;
}

/** One write has changed these objects. */
export interface ChangeEvent extends Resumable {
  readonly kind: "change";
  readonly shard: number;
  readonly position: Position;
  readonly changes: readonly ObjectChange[];
  /** True if the objects were deleted because their time to live was over. */
  readonly expired: boolean;
  /** True if an orphan was merged into objects that had changed since. Only a follower sets it. */
  readonly merged: boolean;
  /** True if the change is this shard's part of a transaction across shards. */
  readonly acrossShards: boolean;
  /** The request id that all parts of such a transaction have. Other changes have none. */
  readonly transactionId?: string;
  /** The number of that transaction's parts. `follow` with `allParts` also yields those without changes. */
  readonly parts?: number;
}

/** Changes of this shard are missing. The application has to scan the shard again. */
export interface GapEvent extends Resumable {
  readonly kind: "gap";
  readonly shard: number;
}

/** A failover has orphaned this shard's changes after the position `after`. The application has to undo them. */
export interface UndoEvent extends Resumable {
  readonly kind: "undo";
  readonly shard: number;
  readonly after: Position;
}

/** The cursor has advanced without a matching change. */
export interface ProgressEvent extends Resumable {
  readonly kind: "progress";
}

/** Converts a record of a log. Returns `undefined` if the record has changed no key with the prefix. */
export function decodeRecord(shard: number, record: wire.LogRecord, prefix: Buffer, allParts = false): Omit<ChangeEvent, "cursor"> | undefined {
  // These two kinds list the changes of an orphan that has not been applied.
  if (record.kind === wire.LogRecord_Kind.CONFLICT || record.kind === wire.LogRecord_Kind.DISCARDED) return undefined;
  const changes = decodeChanges(record.changes, prefix);
  const isWantedPart = allParts && record.acrossShards && record.outcome?.status === wire.Outcome_Status.APPLIED;
  if (changes.length === 0 && !isWantedPart) return undefined;
  const [expired, merged] = [record.kind === wire.LogRecord_Kind.EXPIRED, record.kind === wire.LogRecord_Kind.MERGED];
  return { kind: "change", shard, position: toPosition(record.pair), changes, expired, merged, ...decodeMark(record) };
}

/** Converts a change that a watch has sent. */
export function decodeWatched(change: WatchResponse_Change, prefix: Buffer): Omit<ChangeEvent, "cursor"> {
  const { shard, pair, changes, expired } = change;
  return { kind: "change", shard, position: toPosition(pair), changes: decodeChanges(changes, prefix), expired, merged: false, ...decodeMark(change) };
}

/** Converts the changes of keys with the prefix. Objects that the request only read or tested are left out. */
function decodeChanges(changes: wire.ObjectChange[], prefix: Buffer): ObjectChange[] {
  return changes
    .filter(({ key }) => prefix.equals(key.subarray(0, prefix.length)))
    .filter(({ components, oldExpiresAtMs, expiresAtMs, touched }) => components.length > 0 || (oldExpiresAtMs ?? expiresAtMs) !== undefined || touched)
    .map(decodeObjectChange);
}

/** Returns the fields that mark a part of a transaction across shards. */
function decodeMark({ acrossShards, requestId, parts }: wire.LogRecord | WatchResponse_Change): Pick<ChangeEvent, "acrossShards" | "transactionId" | "parts"> {
  if (!acrossShards || !requestId) return { acrossShards };
  const client = asBuffer(requestId.clientId).toString("hex").replace(/^(.{8})(.{4})(.{4})(.{4})/, "$1-$2-$3-$4-");
  return { acrossShards, transactionId: `${client}:${requestId.sequence.toString()}`, ...(parts !== undefined && { parts }) };
}

function decodeObjectChange(change: wire.ObjectChange): ObjectChange {
  const [oldExpiresAt, expiresAt] = [decodeTime(change.oldExpiresAtMs), decodeTime(change.expiresAtMs)];
  const components = change.components.map(decodeComponentChange);
  return { key: asBuffer(change.key), components, ...(oldExpiresAt && { oldExpiresAt }), ...(expiresAt && { expiresAt }) };
}

function decodeComponentChange(change: wire.ComponentChange): ComponentChange {
  const [name, old, value] = [asBuffer(change.name), decodeValue(change.old), decodeValue(change.new)];
  if (change.added !== undefined) return { kind: "add", name, delta: change.added };
  if (change.appendedAt !== undefined && typeof value === "object") return { kind: "append", name, offset: change.appendedAt, data: value };
  return value === undefined ? { kind: "remove", name, old } : { kind: "set", name, old, value };
}
