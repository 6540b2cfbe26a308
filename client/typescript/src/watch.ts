// Watches the keys with a prefix in all shards that can have them, over one stream.

import { Cursor, isAhead } from "./cursor.js";
import { type ChangeEvent, decodeWatched, type GapEvent, type ProgressEvent } from "./events.js";
import { Objects } from "./generated/understudy/v1/objects_pb.js";
import { acrossGrowths } from "./growth.js";
import { type Position, toPosition } from "./position.js";
import type { Layout } from "./reads.js";
import { checkCancelled, IDLE_MS_MAX, newCall, reconnecting, type Source, toPrefix } from "./reconnect.js";
import { retryRead } from "./retry.js";
import { shardsOfPrefix } from "./shards.js";
import { type Attempt, serverDeadlineMs } from "./transport.js";

export type WatchEvent = ChangeEvent | GapEvent | ProgressEvent;

export function watch(source: Source, from: string | undefined): AsyncGenerator<WatchEvent, void> {
  const prefix = toPrefix(source);
  return acrossGrowths<Cursor, WatchEvent>(source, from, {
    start: (layout) => (from === undefined ? new Cursor(layout, []) : Cursor.parse(from, layout)),
    run: (layout, cursor) => watchLayout(source, layout, prefix, cursor, from !== undefined),
    move: (old, cursor, grown) => gapsOfGrowth(source, prefix, old, cursor, grown),
  });
}

/** Yields a gap for each old and new shard. Only the last one has the new cursor, so a reader that stops earlier gets them all again. */
async function* gapsOfGrowth(source: Source, prefix: Buffer, old: Layout, cursor: Cursor, grown: Layout): AsyncGenerator<GapEvent, Cursor> {
  const { sender, namespace } = source;
  // The new positions are read first, so that the application's scan after a gap covers all of it. Only the limit 1 makes a node
  // read the shards that cannot have the prefix.
  const request = { namespace, prefix, limit: shardsOfPrefix(prefix, grown.shardCount).length > 1 ? 1 : 2, keysOnly: true };
  const { tokens } = await retryRead(sender, newCall(source), (attempt) =>
    sender.transport.unary(Objects.method.scan, { ...request, deadlineMs: serverDeadlineMs(attempt) }, attempt),
  );
  const moved = new Cursor(grown, []);
  for (const shard of shardsOfPrefix(prefix, grown.shardCount)) moved.set(shard, [toPosition(tokens[shard])]);
  const shards = [...new Set([old, grown].flatMap(({ shardCount }) => shardsOfPrefix(prefix, shardCount)))];
  for (const shard of shards) yield { kind: "gap", shard, cursor: (shard === shards.at(-1) ? moved : cursor).toString() };
  return moved;
}

/** `isResumed` is true if a shard without a position has missed changes, because the watch began before the current stream. */
async function* watchLayout(source: Source, layout: Layout, prefix: Buffer, cursor: Cursor, isResumed: boolean): AsyncGenerator<WatchEvent, void> {
  const { sender, namespace } = source;
  const shards = shardsOfPrefix(prefix, layout.shardCount);
  // A node also reports positions of other shards, and an older node even their gaps.
  const watched = new Set(shards);
  const withoutPosition = new Set(shards.filter((shard) => cursor.trail(shard).length === 0));
  let reported: string | undefined;

  function open(attempt: Attempt) {
    // Progress without a position does not begin the watch.
    isResumed ||= withoutPosition.size < shards.length;
    const after: Record<number, Position> = {};
    for (const shard of shards) {
      const position = cursor.trail(shard).at(-1);
      if (position) after[shard] = position;
    }
    return sender.transport.stream(Objects.method.watch, { namespace, prefix, after, shardCount: layout.shardCount }, attempt, IDLE_MS_MAX);
  }

  /** Moves the cursor, and returns whether the shard has missed changes. */
  function moveTo(shard: number, position: Position): boolean {
    cursor.set(shard, [position]);
    return withoutPosition.delete(shard) && isResumed;
  }

  const report = () => (reported = cursor.toString());

  for await (const { kind } of reconnecting(source, layout, open)) {
    checkCancelled(source);
    if (kind.case === "change") {
      const { shard, pair } = kind.value;
      const position = toPosition(pair);
      if (!isAhead(position, cursor.trail(shard))) continue;
      if (moveTo(shard, position)) yield { kind: "gap", shard, cursor: report() };
      else yield { ...decodeWatched(kind.value, prefix), cursor: report() };
    } else if (kind.case === "gap" && watched.has(kind.value.shard)) {
      moveTo(kind.value.shard, toPosition(kind.value.first));
      yield { kind: "gap", shard: kind.value.shard, cursor: report() };
    } else if (kind.case === "progress" && Object.keys(kind.value.positions).length > 0) {
      for (const [index, pair] of Object.entries(kind.value.positions)) {
        const shard = Number(index);
        if (!watched.has(shard)) continue;
        // The gap is reported only now that its end is known, so that the application's scan covers all of it.
        if (isAhead(pair, cursor.trail(shard)) && moveTo(shard, toPosition(pair))) yield { kind: "gap", shard, cursor: report() };
      }
      if (withoutPosition.size === 0 && cursor.toString() !== reported) yield { kind: "progress", cursor: report() };
    }
  }
}
