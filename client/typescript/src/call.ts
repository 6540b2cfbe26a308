// The deadline and the abort signal of one call, which all of its attempts share.

import { onAbort } from "./abort.js";
import { now, startTimer } from "./clock.js";
import { type ErrorDetails, NotApplied } from "./errors.js";
import { type Bytes, checkOptions, inRange, invalid } from "./input.js";
import type { Sender } from "./retry.js";
import type { Transport } from "./transport.js";

export interface CallOptions {
  /** Cancels the call. A write that was already sent then throws `OutcomeUnknown`. */
  signal?: AbortSignal | undefined;
  /** The time limit for all attempts together. The default is the client's `timeoutMs`. */
  timeoutMs?: number | undefined;
}

export interface WriteOptions extends CallOptions {
  /** Any 1 to 255 bytes. A repetition with the same key and content, from any process, gets the first response. */
  idempotencyKey?: Bytes | undefined;
}

export const TIMEOUT_MS_MAX = 600_000;
const OPTIONS = ["signal", "timeoutMs"];
const BACKOFF_MS_FIRST = 10;
const BACKOFF_MS_MAX = 500;
/** No retry starts with less time than this, because its timeout would turn a definite failure into an unknown outcome. */
export const RETRY_MS_MIN = 100;

export class Call {
  readonly signal: AbortSignal | undefined;
  readonly #transport: Transport;
  readonly #deadline: number;

  /** `otherOptions` names the further options that the calling method accepts. */
  constructor(sender: Sender, options: CallOptions, otherOptions: readonly string[] = []) {
    checkOptions(options, OPTIONS, otherOptions);
    if (options.signal !== undefined && !(options.signal instanceof AbortSignal)) throw invalid("signal", "must be an AbortSignal");
    this.signal = options.signal;
    this.#transport = sender.transport;
    this.#deadline = now() + inRange("timeoutMs", options.timeoutMs ?? sender.timeoutMs, 1, TIMEOUT_MS_MAX);
  }

  remainingMs(): number {
    return this.#deadline - now();
  }

  canRetry(): boolean {
    return this.remainingMs() >= RETRY_MS_MIN;
  }

  /** Throws if the caller has aborted the call or closed the client. */
  checkCancelled(): void {
    const cancelled = this.#transport.cancellation(this.signal, "no");
    if (cancelled) throw new NotApplied(cancelled);
  }

  /** Waits for a random time that doubles with each round. A cancellation ends the wait, and the next attempt reports it. */
  backOff(round: number): Promise<void> {
    const longest = Math.min(BACKOFF_MS_FIRST * 2 ** round, BACKOFF_MS_MAX, Math.max(this.remainingMs() / 2, 0));
    return sleep(this.#transport, this.signal, (longest * (1 + Math.random())) / 2);
  }
}

/** Waits until the time is over, the signal aborts, the transport closes, or the function that `subscribe` gets is called. */
export async function sleep(transport: Transport, signal: AbortSignal | undefined, delayMs: number, subscribe?: (wake: () => void) => void): Promise<void> {
  if (transport.cancellation(signal, "no")) return;
  const { promise: woken, resolve: wake }: PromiseWithResolvers<void> = Promise.withResolvers();
  const timer = delayMs === Infinity ? undefined : startTimer(wake, Math.max(delayMs, 1));
  const stops = [() => timer?.close(), onAbort(signal, wake), transport.onClose(wake)];
  subscribe?.(wake);
  await woken;
  for (const stop of stops) stop();
}

/** Returns the call for `OutcomeUnknown.retry`. Invalid options say nothing about the earlier attempts, so their error comes from `unknown`. */
export function retryCall(sender: Sender, options: CallOptions, unknown: (details: ErrorDetails) => Error): Call {
  try {
    return new Call(sender, options);
  } catch (error) {
    throw error instanceof NotApplied ? unknown({ reason: error.reason, message: "the retry has invalid options", cause: error }) : error;
  }
}
