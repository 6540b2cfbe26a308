// The progress of a stream in all shards of a namespace, and its text form `namespaceId/trail/trail/...`.

import { invalid } from "./input.js";
import { comparePositions, formatPosition, parsePosition, type Position } from "./position.js";
import type { Layout } from "./reads.js";

/**
 * The positions that a stream has passed in one shard, in ascending order. The first is the earliest position to which the
 * reader can undo. Each further one is the last position that was read in an epoch. An empty trail has no position yet.
 */
export type Trail = readonly Position[];

const TRAIL_LENGTH_MAX = 8;
const CURSOR_LENGTH_MAX = 2 * 1024 * 1024;

export class Cursor {
  readonly #namespaceId: bigint;
  readonly #trails: Trail[];
  /** The text of each trail, cached because every event carries the entire cursor. */
  readonly #texts: string[];

  constructor({ namespaceId, shardCount }: Layout, initial: Trail) {
    this.#namespaceId = namespaceId;
    this.#trails = new Array<Trail>(shardCount).fill(initial);
    this.#texts = this.#trails.map(formatTrail);
  }

  static parse(text: unknown, layout: Layout): Cursor {
    const malformed = () => invalid("cursor", "must be the cursor of an event");
    if (typeof text !== "string" || text.length > CURSOR_LENGTH_MAX || !/^\d+\//.test(text)) throw malformed();
    const [namespaceId, ...trails] = text.split("/");
    if (namespaceId !== String(layout.namespaceId)) throw invalid("cursor", "belongs to another namespace, or to a deleted one");
    if (trails.length !== layout.shardCount) throw malformed();
    const cursor = new Cursor(layout, []);
    trails.forEach((trail, shard) => {
      const positions = trail === "" ? [] : trail.split(",").map(parsePosition);
      if (positions.length > TRAIL_LENGTH_MAX || !positions.every((position) => position !== undefined)) throw malformed();
      cursor.set(shard, positions);
    });
    return cursor;
  }

  trail(shard: number): Trail {
    return this.#trails[shard] ?? [];
  }

  set(shard: number, trail: Trail): void {
    this.#trails[shard] = trail;
    this.#texts[shard] = formatTrail(trail);
  }

  toString(): string {
    return `${this.#namespaceId}/${this.#texts.join("/")}`;
  }
}

/** True if the trail has not reached the position yet. */
export function isAhead(position: Position, trail: Trail): boolean {
  const last = trail.at(-1);
  return !last || comparePositions(position, last) > 0;
}

export function extend(trail: Trail, position: Position): Trail {
  const replacesLast = trail.length > 1 && trail.at(-1)?.epoch === position.epoch;
  return [...(replacesLast ? trail.slice(0, -1) : trail), position].slice(-TRAIL_LENGTH_MAX);
}

/**
 * Shortens a trail to the last record that was read and is not after `cut`. That record need not be `cut` itself, which may
 * belong to an epoch that the reader never saw. The result is empty if the reader cannot undo that far.
 */
export function rewind(trail: Trail, cut: Position): Trail {
  const kept = trail.filter((position) => comparePositions(position, cut) <= 0);
  return kept.length > 0 && trail[kept.length]?.epoch === cut.epoch ? extend(kept, cut) : kept;
}

function formatTrail(trail: Trail): string {
  return trail.map(formatPosition).join(",");
}
