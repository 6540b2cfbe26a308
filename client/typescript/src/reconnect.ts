// Keeps a server stream open through lost connections and failovers.

import { Call } from "./call.js";
import { NotApplied } from "./errors.js";
import type { StreamOptions } from "./events.js";
import { Failure } from "./failure.js";
import { type Layout, readLayout } from "./reads.js";
import { retryRead, type Sender } from "./retry.js";
import type { Attempt } from "./transport.js";

/** The source of a watch or follower. Its sender has dedicated connections. */
export interface Source {
  readonly sender: Sender;
  readonly namespace: string;
  readonly options: StreamOptions;
}

export function newCall({ sender, options }: Source): Call {
  return new Call(sender.timeoutMs, options, ["prefix"]);
}

/** Throws if the caller has ended the stream, so that buffered events are not delivered afterwards. */
export function checkCancelled({ sender, options }: Source): void {
  const cancelled = sender.transport.cancellation(options.signal, "no");
  if (cancelled) throw new NotApplied(cancelled);
}

/** Yields the messages of one stream after another. `open` must resume after the messages that were already yielded. */
export async function* reconnecting<T>(source: Source, layout: Layout, open: (attempt: Attempt) => AsyncGenerator<T, void>): AsyncGenerator<T, never> {
  const { sender, namespace } = source;
  for (let call = newCall(source); ; ) {
    const { address, stream, first } = await retryRead(sender, call, async (attempt) => {
      const stream = open(attempt);
      return { address: attempt.address, stream, first: await firstMessage(stream) };
    });
    try {
      yield first;
      yield* stream;
    } catch (failure) {
      if (!(failure instanceof Failure)) throw failure;
      if (!failure.isRetryable) throw new NotApplied(failure);
      sender.transport.avoid(address);
    } finally {
      await stream.return();
    }
    call = newCall(source);
    await call.backOff(3);
    // The positions would be meaningless in another namespace that has the same name.
    if ((await readLayout(sender, namespace, call)).namespaceId !== layout.namespaceId) {
      throw new NotApplied({ reason: "NAMESPACE_UNKNOWN", message: `the namespace '${namespace}' was deleted and created again` });
    }
  }
}

export async function firstMessage<T>(stream: AsyncGenerator<T, void>): Promise<T> {
  const first = await stream.next();
  if (first.done) throw Failure.local("NO_RESPONSE", "the stream ended without a message", "no");
  return first.value;
}
