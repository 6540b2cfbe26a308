// Repeats the attempts of a request over the endpoints, and tracks whether any attempt may have run.

import type { Call } from "./call.js";
import { NotApplied } from "./errors.js";
import { Failure } from "./failure.js";
import type { Gate } from "./gate.js";
import type { Routes } from "./routes.js";
import type { Attempt, Transport } from "./transport.js";

/** The connections and the timeouts with which a client sends its requests. */
export interface Sender {
  readonly transport: Transport;
  /** Undefined if direct routing is off. */
  readonly routes: Routes | undefined;
  /** The gate for calls whose primary is unknown. */
  readonly gate: Gate;
  /** The caller's site, or the empty string. */
  readonly site: string;
  readonly timeoutMs: number;
  readonly attemptTimeoutMs: number;
}

export type Ending<T> = { response: T; failure?: undefined } | { failure: Failure; mayHaveRun: boolean };

/** Sends attempts until one succeeds, a failure is final, or the deadline is near. */
export async function retry<T>(
  sender: Sender,
  call: Call,
  send: (attempt: Attempt) => Promise<T>,
  addresses = sender.transport.addresses(),
): Promise<Ending<T>> {
  let attemptTimeoutMs = sender.attemptTimeoutMs;
  let mayHaveRun = false;
  let last: Failure | undefined;
  let lastAddress: string | undefined;
  for (let round = 0; ; round++) {
    let timedOut = false;
    for (const address of addresses) {
      const remainingMs = Math.floor(call.remainingMs());
      if (remainingMs < 1 || (last && !call.canRetry())) {
        const failure = sender.transport.cancellation(call.signal, "no") ?? last;
        return { failure: failure ?? Failure.local("DEADLINE_PASSED", "no time was left for an attempt", "no"), mayHaveRun };
      }
      try {
        return { response: await send({ address, timeoutMs: Math.min(attemptTimeoutMs, remainingMs), signal: call.signal }) };
      } catch (failure) {
        if (!(failure instanceof Failure)) throw failure;
        mayHaveRun ||= failure.mayHaveRun;
        timedOut ||= failure.timedOut;
        if (failure.reason === "UNIMPLEMENTED" && addresses.length > 1) {
          // Managers and data nodes serve different calls, so the call continues with the other addresses.
          addresses = addresses.filter((other) => other !== address);
        } else if (failure.isRetryable) {
          // The silence of another node says less about the request than a node's error.
          const hidesReason = last && last.reason !== "NO_RESPONSE" && failure.reason === "NO_RESPONSE" && address !== lastAddress;
          if (!hidesReason) {
            last = failure;
            lastAddress = address;
          }
        } else {
          // The node may be the only one that is cut off from the managers.
          if (failure.blamesNode) sender.transport.avoid(address);
          return { failure, mayHaveRun };
        }
        sender.transport.avoid(address);
      }
    }
    // A large message on a slow link would never fit into a constant timeout.
    if (timedOut) attemptTimeoutMs *= 2;
    await call.backOff(round);
  }
}

/** Retries a request that changes nothing. */
export async function retryRead<T>(sender: Sender, call: Call, send: (attempt: Attempt) => Promise<T>): Promise<T> {
  const ending = await retry(sender, call, send);
  if (ending.failure) throw new NotApplied(ending.failure);
  return ending.response;
}

/** Like `retryRead`, within the limit on calls in flight. `send` must not wait for that limit again. */
export async function retryReadInTurn<T>(sender: Sender, call: Call, bytes: number, send: (attempt: Attempt) => Promise<T>): Promise<T> {
  const { gate, transport } = sender;
  const failure = gate.tryEnter(bytes, false) ? undefined : await gate.enter(bytes, transport, call);
  if (failure) throw new NotApplied(failure);
  return retryRead(sender, call, send).finally(() => gate.leave(bytes));
}
