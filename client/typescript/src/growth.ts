// Continues a watch, a follower or a mirror when its namespace grows, and so gets a new id and more shards.

import { type Layout, readLayout } from "./reads.js";
import { checkCancelled, Grown, newCall, type Source } from "./reconnect.js";

/** The parts of a stream that depend on the layout. `C` is the type of its cursor. */
export interface Stream<C, T> {
  /** Returns the first cursor. The layout is that of the application's cursor, if there is one. */
  start(layout: Layout): C;
  /** Yields the events in one layout, and advances the cursor. Ends only with an error. */
  run(layout: Layout, cursor: C): AsyncGenerator<T, void>;
  /** Yields the events that report a growth, and returns the cursor in the new layout. */
  move(old: Layout, cursor: C, grown: Layout): AsyncGenerator<T, C> | Generator<T, C>;
}

/** Every node is asked this often for a namespace that is newer than its route. That takes about a second. */
const ROUTE_ROUNDS = 8;

export async function* acrossGrowths<C, T>(source: Source, from: unknown, stream: Stream<C, T>): AsyncGenerator<T, void> {
  const id = BigInt((typeof from === "string" ? /^(?:mirror\/)?(\d{1,20})\//.exec(from)?.[1] : undefined) ?? 0);
  let current = await readLayoutSince(source, id);
  const earlier = current.earlier.find(({ namespaceId }) => namespaceId === id);
  let layout = earlier ? { ...current, ...earlier } : current;
  for (let cursor = stream.start(layout); ; layout = current) {
    try {
      if (layout === current) yield* stream.run(layout, cursor);
    } catch (error) {
      if (!(error instanceof Grown)) throw error;
      current = error.layout;
    }
    const events = stream.move(layout, cursor, current);
    let step = await events.next();
    for (; !step.done; step = await events.next()) {
      checkCancelled(source);
      yield step.value;
    }
    cursor = step.value;
  }
}

/** Reads the layout. Ids rise, so a node that reports one below `id` may not have learned of a growth yet. */
async function readLayoutSince(source: Source, id: bigint): Promise<Layout> {
  const { sender, namespace } = source;
  for (let round = 0; ; round++) {
    const call = newCall(source);
    for (const address of sender.transport.addresses()) {
      const layout = await readLayout(sender, namespace, call);
      if (layout.namespaceId >= id || round === ROUTE_ROUNDS) return layout;
      sender.transport.avoid(address);
    }
    await call.backOff(round);
  }
}
