// The public API of the package.

export { Client, type ClientOptions } from "./client.js";
export { applyEvent, mapKey } from "./apply.js";
export { type CounterModifier, DELETE, KEEP, type Modification, type Modifier } from "./modify.js";
export { NotApplied, OutcomeUnknown, UnderstudyError, UpdaterFailed } from "./errors.js";
export type { CreateNamespaceOptions, DeleteNamespaceOptions, NamespaceOptions } from "./admin.js";
export type { CallOptions, WriteOptions } from "./call.js";
export type { ChangeEvent, ComponentChange, GapEvent, ObjectChange, ProgressEvent, StreamOptions, UndoEvent } from "./events.js";
export type { FollowEvent, FollowOptions } from "./follow.js";
export type { Bytes, Integer } from "./input.js";
export type { LockOptions } from "./lock-acquire.js";
export type { Lock } from "./lock.js";
export type { LoadedEvent, MirrorEvent, PageEvent, ResetEvent } from "./mirror.js";
export type { Namespace, Updater } from "./namespace.js";
export type { Component, StoredObject, Value } from "./object.js";
export { comparePositions, type Position } from "./position.js";
export type { RangeOptions, ScanOptions } from "./reads.js";
export type { TransactionHandle } from "./transact-handle.js";
export type { Committed, Transacted, TransactFunction } from "./transact.js";
export type { AddOptions, ComponentOptions, ExpireOptions, Transaction, TtlOptions } from "./transaction.js";
export type { TlsOptions } from "./tls.js";
export type { WatchEvent } from "./watch.js";
export type { Result, Written } from "./written.js";
