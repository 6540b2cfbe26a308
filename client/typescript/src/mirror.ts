// Yields the objects with a prefix, and then their changes.
//
// After each event, the application's copy of a shard equals the shard's state at the cursor's position, for the keys loaded so
// far. A page is the shard's exact state at a later position, so the loaded keys first catch up with that position from the log.
// Every later read starts at that position, so the servers report it if a failover has cut off anything that the copy has.

import { Call } from "./call.js";
import { now } from "./clock.js";
import { NotApplied } from "./errors.js";
import { type ChangeEvent, decodeWatched, type ProgressEvent } from "./events.js";
import { Objects } from "./generated/understudy/v1/objects_pb.js";
import { acrossGrowths } from "./growth.js";
import { type Bytes, toKey } from "./input.js";
import { MirrorCursor } from "./mirror-cursor.js";
import { asBuffer, decodeObject, type StoredObject } from "./object.js";
import { comparePositions, type Position, toPosition } from "./position.js";
import type { Layout } from "./reads.js";
import { checkCancelled, checkNamespace, Grown, IDLE_MS_MAX, isPositionLost, newCall, oneStream, reconnecting, retryInLayout, type Source, toPrefix } from "./reconnect.js";
import { ShardLog } from "./shard-log.js";
import { shardIndex } from "./shards.js";
import { type Attempt, serverDeadlineMs } from "./transport.js";

/** The application has to add these objects to its copy. */
export interface PageEvent {
  readonly kind: "page";
  readonly shard: number;
  /** At least one object, in the order of the keys. */
  readonly objects: readonly StoredObject[];
  readonly cursor: string;
}

/** The application has to remove its objects of this shard. Pages of the shard follow. */
export interface ResetEvent {
  readonly kind: "reset";
  readonly shard: number;
  /** Returns whether the key is in the shard. */
  readonly covers: (key: Bytes) => boolean;
  readonly cursor: string;
}

/** The copy has all shards. Changes follow. */
export interface LoadedEvent {
  readonly kind: "loaded";
  readonly cursor: string;
}

export type MirrorEvent = PageEvent | ChangeEvent | ResetEvent | LoadedEvent | ProgressEvent;

/** A load that finds only empty shards reports its progress at this interval. */
const PROGRESS_INTERVAL_MS = 1000;

export function mirror(source: Source, from: string | undefined): AsyncGenerator<MirrorEvent, void> {
  const prefix = toPrefix(source);
  return acrossGrowths<MirrorCursor, MirrorEvent>(source, from, {
    start: (layout) => new MirrorCursor(layout, prefix, from),
    run: (layout, cursor) => mirrorLayout(source, layout, prefix, cursor),
    *move(old, cursor, grown) {
      // The cursor keeps the old id until the copy is empty, so it can resume between the resets.
      for (const shard of cursor.shards) if (cursor.get(shard)) yield reset(old, cursor, shard);
      return new MirrorCursor(grown, prefix, undefined);
    },
  });
}

function reset({ shardCount }: Layout, cursor: MirrorCursor, shard: number): ResetEvent {
  cursor.delete(shard);
  return { kind: "reset", shard, covers: (key) => shardIndex(toKey(key), shardCount) === shard, cursor: cursor.toString() };
}

async function* mirrorLayout(source: Source, layout: Layout, prefix: Buffer, cursor: MirrorCursor): AsyncGenerator<MirrorEvent, void> {
  try {
    for await (const event of new Mirror(source, layout, prefix, cursor).run()) {
      checkCancelled(source);
      yield event;
    }
  } catch (error) {
    throw error instanceof NotApplied ? await explain(source, layout, error) : error;
  }
}

/** Returns NAMESPACE_UNKNOWN or `Grown` in place of the error if the namespace was created again or has grown, which can cause any error. */
async function explain(source: Source, layout: Layout, error: NotApplied): Promise<NotApplied | Grown> {
  if (error.reason === "NAMESPACE_UNKNOWN") return error;
  try {
    await checkNamespace(source, layout, new Call(source.sender, { signal: source.options.signal, timeoutMs: source.sender.attemptTimeoutMs }));
  } catch (other) {
    if (other instanceof Grown || (other instanceof NotApplied && other.reason === "NAMESPACE_UNKNOWN")) return other;
  }
  return error;
}

class Mirror {
  readonly #log: ShardLog;
  #reportedAt = now();

  constructor(
    private readonly source: Source,
    private readonly layout: Layout,
    private readonly prefix: Buffer,
    private readonly cursor: MirrorCursor,
  ) {
    this.#log = new ShardLog(source.namespace, prefix);
  }

  async *run(): AsyncGenerator<MirrorEvent, never> {
    for (;;) {
      for (const shard of this.cursor.shards) while (!this.cursor.isComplete(shard)) yield* this.#loadPageOrReset(shard);
      await checkNamespace(this.source, this.layout);
      yield { kind: "loaded", cursor: this.#report() };
      yield* this.#watchUntilGap();
    }
  }

  #report(): string {
    this.#reportedAt = now();
    return this.cursor.toString();
  }

  async #reset(shard: number): Promise<ResetEvent> {
    await checkNamespace(this.source, this.layout);
    this.#reportedAt = now();
    return reset(this.layout, this.cursor, shard);
  }

  async *#loadPageOrReset(shard: number): AsyncGenerator<MirrorEvent, void> {
    try {
      yield* this.#loadPage(shard);
    } catch (error) {
      if (!isPositionLost(error) || !this.cursor.get(shard)) throw error;
      yield await this.#reset(shard);
    }
  }

  async *#loadPage(shard: number): AsyncGenerator<MirrorEvent, void> {
    for (let call = newCall(this.source), round = 0; ; round++) {
      const state = this.cursor.get(shard);
      const { position, objects, pageToken } = await this.#scan(shard, state?.loading?.pageToken, call);
      if (!state?.loading || (yield* this.#catchUp(shard, state.position, state.loading, position))) {
        // The key is copied, because the application may change the object's buffer.
        const lastKey = Buffer.from(objects.at(-1)?.key ?? state?.loading?.lastKey ?? []);
        this.cursor.set(shard, { position, loading: pageToken.length > 0 ? { lastKey, pageToken } : undefined });
        if (objects.length > 0) yield { kind: "page", shard, objects, cursor: this.#report() };
        else if (now() - this.#reportedAt >= PROGRESS_INTERVAL_MS) yield { kind: "progress", cursor: this.#report() };
        return;
      }
      // The timeout limits only the further rounds without progress.
      if (round === 0 || this.cursor.get(shard) !== state) call = newCall(this.source);
      await call.backOff(round);
      if (!call.canRetry()) throw new NotApplied({ reason: "DEADLINE_PASSED", message: `the log of shard ${shard} did not reach the position of its scan` });
      await checkNamespace(this.source, this.layout, call);
    }
  }

  async #scan(shard: number, pageToken: Buffer | undefined, call: Call) {
    const { sender, namespace } = this.source;
    const request = { namespace, shard, shardCount: this.layout.shardCount, prefix: this.prefix, pageToken };
    const page = await retryInLayout(this.source, this.layout, call, (attempt) =>
      sender.transport.unary(Objects.method.scan, { ...request, deadlineMs: serverDeadlineMs(attempt) }, attempt),
    );
    const position = page.tokens[shard];
    if (!position) throw new NotApplied({ reason: "INTERNAL", message: `the scan of shard ${shard} has no log position` });
    return { position: toPosition(position), objects: page.objects.map(decodeObject), pageToken: asBuffer(page.pageToken) };
  }

  /** Yields the changes of the loaded keys after `after`, up to `target`. Returns false if the page has to be read again. */
  async *#catchUp(shard: number, after: Position, loading: { lastKey: Buffer; pageToken: Buffer }, target: Position): AsyncGenerator<ChangeEvent, boolean> {
    const order = comparePositions(target, after);
    if (order === 0) return true;
    if (order < 0) throw new NotApplied({ reason: "FORKED", message: "the scan is behind the copy" });
    const open = (attempt: Attempt) => this.#log.open(this.source.sender.transport, { shard, after, follow: false }, attempt);
    let call = newCall(this.source);
    for await (const steps of oneStream(this.source, this.layout, call, open)) {
      for (const { position, event } of steps) {
        // A later epoch does not prove that the log contains `target`. Its branch may be cut off now, and return with another failover.
        if (comparePositions(position, target) > 0) return position.epoch === target.epoch;
        if (comparePositions(position, after) <= 0) continue;
        after = position;
        this.cursor.set(shard, { position, loading });
        const changes = event?.changes.filter(({ key }) => key.compare(loading.lastKey) <= 0) ?? [];
        if (event && changes.length > 0) yield { ...event, changes, cursor: this.#report() };
        if (comparePositions(position, target) === 0) return true;
        call = newCall(this.source);
      }
      if (call.remainingMs() <= 0) break;
    }
    return false;
  }

  /** Yields changes until a shard has a gap, and then the reset of that shard. */
  async *#watchUntilGap(): AsyncGenerator<MirrorEvent, void> {
    const { source, layout, prefix, cursor } = this;
    const { sender, namespace } = source;
    let isChecked = false;
    const open = (attempt: Attempt) => {
      isChecked = false;
      return sender.transport.stream(Objects.method.watch, { namespace, prefix, after: cursor.positions(), shardCount: layout.shardCount }, attempt, IDLE_MS_MAX);
    };
    const advance = (shard: number, position: Position) => {
      const state = cursor.get(shard);
      const isAhead = state !== undefined && comparePositions(position, state.position) > 0;
      if (isAhead) cursor.set(shard, { position });
      return isAhead;
    };
    for await (const { kind } of reconnecting(source, layout, open)) {
      // The application may have paused for any time since the last check. An open watch ends with its namespace.
      if (!isChecked) await checkNamespace(source, layout);
      isChecked = true;
      if (kind.case === "gap" && cursor.get(kind.value.shard)) {
        yield await this.#reset(kind.value.shard);
        return;
      } else if (kind.case === "change" && advance(kind.value.shard, toPosition(kind.value.pair))) {
        yield { ...decodeWatched(kind.value, prefix), cursor: this.#report() };
      } else if (kind.case === "progress") {
        const advanced = Object.entries(kind.value.positions).filter(([shard, pair]) => advance(Number(shard), toPosition(pair)));
        if (advanced.length > 0) yield { kind: "progress", cursor: this.#report() };
      }
    }
  }
}
