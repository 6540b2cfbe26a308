// Follows the request logs of all shards that can have the prefix, with one stream for each shard.

import { Cursor, extend, isAhead, rewind, type Trail } from "./cursor.js";
import { type ChangeEvent, decodeRecord, type GapEvent, type ProgressEvent, type StreamOptions, type UndoEvent } from "./events.js";
import { FollowRequest_View, RequestLog } from "./generated/understudy/v1/request_log_pb.js";
import { acrossGrowths } from "./growth.js";
import { checkOptions } from "./input.js";
import { merge } from "./merge.js";
import { parsePosition, type Position, START, toPosition } from "./position.js";
import type { Layout } from "./reads.js";
import { checkCancelled, checkNamespace, firstMessage, isPositionLost, newCall, reconnecting, type Source, toPrefix } from "./reconnect.js";
import { retryRead } from "./retry.js";
import { shardsOfPrefix } from "./shards.js";
import { type Attempt, STREAMS_PER_CONNECTION } from "./transport.js";

export type FollowEvent = ChangeEvent | UndoEvent | GapEvent | ProgressEvent;

export interface FollowOptions extends StreamOptions {
  /** Yields a part of an applied transaction across shards even if it changes nothing. */
  allParts?: boolean | undefined;
}

/** An event of one shard, with the shard's trail after it. The cursor is added when the event is delivered. */
interface Step {
  shard: number;
  trail: Trail;
  event: Omit<ChangeEvent, "cursor"> | Omit<UndoEvent, "cursor"> | Omit<GapEvent, "cursor"> | Omit<ProgressEvent, "cursor">;
}

const LAST_VERSION = 2n ** 64n - 1n;

export function follow(given: Source, from: string | undefined): AsyncGenerator<FollowEvent, void> {
  checkOptions(given.options, ["timeoutMs", "signal", "prefix", "allParts"]);
  const { allParts = false, ...options }: FollowOptions = given.options;
  const source = { ...given, options };
  const prefix = toPrefix(source);
  return acrossGrowths<Cursor, FollowEvent>(source, from, {
    start: (layout) => (from === undefined ? new Cursor(layout, [START]) : Cursor.parse(from, layout)),
    run: (layout, cursor) => followLayout(source, layout, prefix, cursor, allParts),
    *move(old, cursor, grown) {
      // The shard of a tag may have another index now.
      const shards = new Set(shardsOfPrefix(prefix, grown.shardCount));
      for (const shard of shardsOfPrefix(prefix, old.shardCount)) if (!shards.has(shard)) yield { kind: "gap", shard, cursor: cursor.toString() };
      // The log of a new shard has no version 1, so each of these shards begins with a gap.
      return new Cursor(grown, [START]);
    },
  });
}

async function* followLayout(source: Source, layout: Layout, prefix: Buffer, cursor: Cursor, allParts: boolean): AsyncGenerator<FollowEvent, void> {
  const indexes = shardsOfPrefix(prefix, layout.shardCount);
  const senders = [];
  const shards = [];
  for (let first = 0; first < indexes.length; first += STREAMS_PER_CONNECTION) {
    const sender = { ...source.sender, transport: source.sender.transport.dedicated() };
    senders.push(sender);
    for (const shard of indexes.slice(first, first + STREAMS_PER_CONNECTION)) {
      shards.push(followShard({ ...source, sender }, layout, shard, prefix, cursor.trail(shard), allParts));
    }
  }
  try {
    for await (const { shard, trail, event } of merge(shards)) {
      checkCancelled(source);
      cursor.set(shard, trail);
      yield { ...event, cursor: cursor.toString() };
    }
  } finally {
    // Closing the transports also ends the generators of the shards.
    for (const { transport } of senders) transport.close();
  }
}

async function* followShard(source: Source, layout: Layout, shard: number, keyPrefix: Buffer, trail: Trail, allParts: boolean): AsyncGenerator<Step, never> {
  const open = (attempt: Attempt) => {
    const after = trail.at(-1);
    const start = after && lacksEpoch(after) ? { fromVersion: after.version + 1n } : { after };
    const request = { namespace: source.namespace, shard, shardCount: layout.shardCount, keyPrefix, ...start, follow: true, view: FollowRequest_View.CHANGES };
    return source.sender.transport.stream(RequestLog.method.follow, request, attempt, undefined);
  };
  for (;;) {
    if (trail.length === 0) {
      trail = [await endOfLog(source, shard)];
      await checkNamespace(source, layout);
      yield { shard, trail, event: { kind: "gap", shard } };
    }
    try {
      for await (const { records, through } of reconnecting(source, layout, open)) {
        let reported = trail;
        for (const record of records) {
          const position = toPosition(record.pair);
          if (!isAhead(position, trail)) continue;
          trail = extend(trail, position);
          const event = decodeRecord(shard, record, keyPrefix, allParts);
          if (!event) continue;
          reported = trail;
          yield { shard, trail, event };
        }
        if (through && isAhead(through, trail)) trail = extend(trail, toPosition(through));
        if (trail !== reported) yield { shard, trail, event: { kind: "progress" } };
      }
    } catch (error) {
      if (!isPositionLost(error)) throw error;
      const first = error.metadata.first ?? "";
      if (layout.earlier.length > 0 && trail.at(-1)?.version === 0n && /^[1-9]\d{0,18}$/.test(first)) {
        // A shard from a growth is read from its first record, so that the gap ends at the growth.
        trail = [{ epoch: 0n, version: BigInt(first) - 1n }];
        yield { shard, trail, event: { kind: "gap", shard } };
        continue;
      }
      const cut = error.reason === "FORKED" ? parsePosition(error.metadata.cut ?? "") : undefined;
      const rewound = cut ? rewind(trail, cut) : [];
      const [after, last] = [rewound.at(-1), trail.at(-1)];
      // A rewind that does not move back would get the same error again, so it becomes a gap.
      trail = last && after && !lacksEpoch(after) && isAhead(last, rewound) ? rewound : [];
      if (after && trail.length > 0) yield { shard, trail, event: { kind: "undo", shard, after } };
    }
  }
}

/** True for the position before the first kept record, of which a server reports only the version. */
function lacksEpoch({ epoch, version }: Position): boolean {
  return epoch === 0n && version > 0n;
}

function endOfLog(source: Source, shard: number): Promise<Position> {
  return retryRead(source.sender, newCall(source), async (attempt) => {
    const request = { namespace: source.namespace, shard, fromVersion: LAST_VERSION };
    const stream = source.sender.transport.stream(RequestLog.method.follow, request, attempt, undefined);
    const { end } = await firstMessage(stream);
    await stream.return();
    return toPosition(end);
  });
}
