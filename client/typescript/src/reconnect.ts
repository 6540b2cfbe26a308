// Keeps a server stream open through lost connections and failovers.

import { onAbort } from "./abort.js";
import { Call } from "./call.js";
import { NotApplied } from "./errors.js";
import type { StreamOptions } from "./events.js";
import { Failure } from "./failure.js";
import { toKeyBound } from "./input.js";
import { type Layout, readLayout } from "./reads.js";
import { retryRead, type Sender } from "./retry.js";
import type { Attempt } from "./transport.js";

/** The source of a watch or follower. Its sender has dedicated connections. */
export interface Source {
  readonly sender: Sender;
  readonly namespace: string;
  readonly options: StreamOptions;
}

/** Runs a stream on connections of its own. They close when the caller stops, even while it waits for an event or asks for none. */
export function dedicatedStream<T>(source: Source, run: (source: Source) => AsyncGenerator<T, void>): AsyncGenerator<T, void> {
  let close: (() => void) | undefined;
  const caller = { hasLeft: false };
  async function* generate(): AsyncGenerator<T, void> {
    const transport = source.sender.transport.dedicated();
    let stopListening;
    close = () => transport.close();
    try {
      const events = run({ ...source, sender: { ...source.sender, transport } });
      if (source.options.signal instanceof AbortSignal) stopListening = onAbort(source.options.signal, close);
      yield* events;
    } catch (error) {
      if (!caller.hasLeft) throw error;
    } finally {
      stopListening?.();
      close();
    }
  }
  const events = generate();
  const [finish, raise] = [events.return.bind(events), events.throw.bind(events)];
  // A generator runs `return` and `throw` only after a pending `next`, which may wait for ever. Its disposal calls `return`.
  const leave = () => {
    caller.hasLeft = true;
    close?.();
    return finish();
  };
  return Object.assign(events, { return: leave, throw: (error: unknown) => leave().then(() => raise(error)) });
}

export function newCall({ sender, options }: Source): Call {
  return new Call(sender, options, ["prefix"]);
}

/** Checks the options of a stream, and returns its prefix. */
export function toPrefix(source: Source): Buffer {
  newCall(source);
  return toKeyBound("prefix", source.options.prefix);
}

/** A node sends progress to a watch every second. After this silence the watch moves to another node. */
export const IDLE_MS_MAX = 10_000;

/** Throws if the caller has ended the stream, so that buffered events are not delivered afterwards. */
export function checkCancelled({ sender, options }: Source): void {
  const cancelled = sender.transport.cancellation(options.signal, "no");
  if (cancelled) throw new NotApplied(cancelled);
}

/** Ends a stream whose namespace has grown to this layout. The library handles the error, so applications never see it. */
export class Grown extends Error {
  constructor(readonly layout: Layout) {
    super("the namespace has grown");
  }
}

/** Throws if the name now belongs to another namespace or layout, in which the positions would be meaningless. */
export async function checkNamespace(source: Source, layout: Layout, call = newCall(source)): Promise<void> {
  const current = await readLayout(source.sender, source.namespace, call);
  // Ids rise, so a lower one comes from a node that is behind.
  if (current.namespaceId <= layout.namespaceId) return;
  if (current.earlier.some(({ namespaceId }) => namespaceId === layout.namespaceId)) throw new Grown(current);
  throw new NotApplied({ reason: "NAMESPACE_UNKNOWN", message: `the namespace '${source.namespace}' was deleted and created again` });
}

/** Like `retryRead`, for a request with shard indexes. Any error from a server may be due to a growth, and then becomes `Grown`. */
export function retryInLayout<T>(source: Source, layout: Layout, call: Call, send: (attempt: Attempt) => Promise<T>): Promise<T> {
  return retryRead(source.sender, call, (attempt) =>
    send(attempt).catch(async (failure: unknown) => {
      if (failure instanceof Failure && failure.reason !== "NO_RESPONSE") await checkGrowth(source, layout, call);
      throw failure;
    }),
  );
}

/** Throws only `Grown`, so that a failed lookup does not hide the caller's own error. */
async function checkGrowth(source: Source, layout: Layout, call?: Call): Promise<void> {
  await checkNamespace(source, layout, call).catch((error: unknown) => {
    if (error instanceof Grown) throw error;
  });
}

/** True if the error says that a log cannot be read from the requested position. */
export function isPositionLost(error: unknown): error is NotApplied {
  return error instanceof NotApplied && (error.reason === "FORKED" || error.reason === "COMPACTED");
}

type Open<T> = (attempt: Attempt) => AsyncGenerator<T, void>;

/** Yields the messages of one stream after another. `open` must resume after the messages that were already yielded. */
export async function* reconnecting<T>(source: Source, layout: Layout, open: Open<T>): AsyncGenerator<T, never> {
  for (let call = newCall(source); ; ) {
    yield* oneStream(source, layout, call, open);
    call = newCall(source);
    await call.backOff(3);
    await checkNamespace(source, layout, call);
  }
}

/** Opens a stream with retries, and yields its messages until it ends or breaks. */
export async function* oneStream<T>(source: Source, layout: Layout, call: Call, open: Open<T>): AsyncGenerator<T, void> {
  const { address, stream, first } = await retryInLayout(source, layout, call, async (attempt) => {
    const stream = open(attempt);
    return { address: attempt.address, stream, first: await firstMessage(stream) };
  });
  try {
    yield first;
    yield* stream;
  } catch (failure) {
    if (!(failure instanceof Failure)) throw failure;
    if (!failure.isRetryable) {
      await checkGrowth(source, layout);
      throw new NotApplied(failure);
    }
    source.sender.transport.avoid(address);
  } finally {
    await stream.return();
  }
}

export async function firstMessage<T>(stream: AsyncGenerator<T, void>): Promise<T> {
  const first = await stream.next();
  if (first.done) throw Failure.local("NO_RESPONSE", "the stream ended without a message", "no");
  return first.value;
}
