// Follows the request logs of all shards, with one stream for each shard.

import { Cursor, extend, isAhead, rewind, type Trail } from "./cursor.js";
import { NotApplied } from "./errors.js";
import { type ChangeEvent, decodeChanges, decodeMark, type GapEvent, type ProgressEvent, type UndoEvent } from "./events.js";
import { FollowRequest_View, RequestLog } from "./generated/understudy/v1/request_log_pb.js";
import { LogRecord_Kind } from "./generated/understudy/v1/types_pb.js";
import { toKeyBound } from "./input.js";
import { merge } from "./merge.js";
import { parsePosition, type Position, START, toPosition } from "./position.js";
import { type Layout, readLayout } from "./reads.js";
import { checkCancelled, firstMessage, newCall, reconnecting, type Source } from "./reconnect.js";
import { retryRead } from "./retry.js";
import type { Attempt } from "./transport.js";

export type FollowEvent = ChangeEvent | UndoEvent | GapEvent | ProgressEvent;

/** An event of one shard, with the shard's trail after it. The cursor is added when the event is delivered. */
interface Step {
  shard: number;
  trail: Trail;
  event: Omit<ChangeEvent, "cursor"> | Omit<UndoEvent, "cursor"> | Omit<GapEvent, "cursor"> | Omit<ProgressEvent, "cursor">;
}

/** A server limits the concurrent streams of one connection, and further streams would wait. */
const STREAMS_PER_CONNECTION = 64;
const LAST_VERSION = 2n ** 64n - 1n;

export async function* follow(source: Source, from: string | undefined): AsyncGenerator<FollowEvent, void> {
  const call = newCall(source);
  const prefix = toKeyBound("prefix", source.options.prefix);
  const layout = await readLayout(source.sender, source.namespace, call);
  const cursor = from === undefined ? new Cursor(layout, [START]) : Cursor.parse(from, layout);

  const senders = [];
  const shards = [];
  for (let first = 0; first < layout.shardCount; first += STREAMS_PER_CONNECTION) {
    const sender = { ...source.sender, transport: source.sender.transport.dedicated() };
    senders.push(sender);
    for (let shard = first; shard < Math.min(first + STREAMS_PER_CONNECTION, layout.shardCount); shard++) {
      shards.push(followShard({ ...source, sender }, layout, shard, prefix, cursor.trail(shard)));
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

async function* followShard(source: Source, layout: Layout, shard: number, keyPrefix: Buffer, trail: Trail): AsyncGenerator<Step, never> {
  const open = (attempt: Attempt) => {
    const request = { namespace: source.namespace, shard, keyPrefix, after: trail.at(-1), follow: true, view: FollowRequest_View.CHANGES };
    return source.sender.transport.stream(RequestLog.method.follow, request, attempt, undefined);
  };
  for (;;) {
    if (trail.length === 0) {
      trail = [await endOfLog(source, shard)];
      yield { shard, trail, event: { kind: "gap", shard } };
    }
    try {
      for await (const { records, through } of reconnecting(source, layout, open)) {
        let reported = trail;
        for (const record of records) {
          const position = toPosition(record.pair);
          if (!isAhead(position, trail)) continue;
          trail = extend(trail, position);
          // These two kinds list the changes of a write that was cut off and has not been applied.
          if (record.kind === LogRecord_Kind.CONFLICT || record.kind === LogRecord_Kind.DISCARDED) continue;
          const changes = decodeChanges(record.changes, keyPrefix);
          if (changes.length === 0) continue;
          reported = trail;
          const [expired, merged] = [record.kind === LogRecord_Kind.EXPIRED, record.kind === LogRecord_Kind.MERGED];
          yield { shard, trail, event: { kind: "change", shard, position, changes, expired, merged, ...decodeMark(record) } };
        }
        if (through && isAhead(through, trail)) trail = extend(trail, toPosition(through));
        if (trail !== reported) yield { shard, trail, event: { kind: "progress" } };
      }
    } catch (error) {
      if (!(error instanceof NotApplied) || (error.reason !== "FORKED" && error.reason !== "COMPACTED")) throw error;
      const cut = error.reason === "FORKED" ? parsePosition(error.metadata.cut ?? "") : undefined;
      const rewound = cut ? rewind(trail, cut) : [];
      const [after, last] = [rewound.at(-1), trail.at(-1)];
      // A rewind that does not move back would get the same error again, so it becomes a gap.
      trail = last && isAhead(last, rewound) ? rewound : [];
      if (after && trail.length > 0) yield { shard, trail, event: { kind: "undo", shard, after } };
    }
  }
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
