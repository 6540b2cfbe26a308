// The public API of the package.

export { Client, type ClientOptions } from "./client.js";
export { NotApplied, OutcomeUnknown, UnderstudyError, UpdaterFailed } from "./errors.js";
export type { CallOptions, WriteOptions } from "./call.js";
export type { ChangeEvent, ComponentChange, GapEvent, ObjectChange, ProgressEvent, StreamOptions, UndoEvent } from "./events.js";
export type { FollowEvent } from "./follow.js";
export type { Bytes, Integer } from "./input.js";
export type { Namespace, Updater } from "./namespace.js";
export type { Component, StoredObject, Value } from "./object.js";
export { comparePositions, type Position } from "./position.js";
export type { RangeOptions, ScanOptions } from "./reads.js";
export type { ComponentOptions, ExpireOptions, Transaction, TtlOptions } from "./transaction.js";
export type { TlsOptions } from "./transport.js";
export type { WatchEvent } from "./watch.js";
export type { Result, Written } from "./written.js";
