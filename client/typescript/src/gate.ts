// Limits the reads and writes that a client has in flight for one node. Further calls wait in the client, in order of arrival.

import { type Call, RETRY_MS_MIN, sleep } from "./call.js";
import { Failure } from "./failure.js";
import type { Transport } from "./transport.js";

// Both are far below a server's limits for one client.
const CALLS_MAX = 1024;
const BYTES_MAX = 16 * 1024 * 1024;

interface Waiter {
  readonly bytes: number;
  state: "waiting" | "admitted" | "gone";
  wake?: () => void;
  next?: Waiter;
}

export class Gate {
  #calls = 0;
  #bytes = 0;
  #first: Waiter | undefined;
  #last: Waiter | undefined;

  /** An `urgent` call always enters. */
  tryEnter(bytes: number, isUrgent: boolean): boolean {
    if (!isUrgent && (this.#first || !this.#hasRoom(bytes))) return false;
    this.#calls++;
    this.#bytes += bytes;
    return true;
  }

  /** Returns a failure if the call was cancelled, or has no time left for an attempt. */
  async enter(bytes: number, transport: Transport, call: Call): Promise<Failure | undefined> {
    const waiter: Waiter = { bytes, state: "waiting" };
    if (this.#first && this.#last) this.#last.next = waiter;
    else this.#first = waiter;
    this.#last = waiter;
    const remainingMs = call.remainingMs();
    await sleep(transport, call.signal, Math.floor(Math.max(remainingMs - RETRY_MS_MIN, remainingMs / 2)), (wake) => (waiter.wake = wake));
    if (waiter.state === "admitted") return undefined;
    waiter.state = "gone";
    this.#admit();
    return transport.cancellation(call.signal, "no") ?? Failure.local("DEADLINE_PASSED", "the client had too many calls in flight", "no");
  }

  leave(bytes: number): void {
    this.#calls--;
    this.#bytes -= bytes;
    if (this.#first) this.#admit();
  }

  #hasRoom(bytes: number): boolean {
    return this.#calls < CALLS_MAX && this.#bytes + bytes <= BYTES_MAX;
  }

  #admit(): void {
    for (let waiter = this.#first; waiter; waiter = this.#first = waiter.next) {
      if (waiter.state === "gone") continue;
      if (!this.#hasRoom(waiter.bytes)) return;
      this.tryEnter(waiter.bytes, true);
      waiter.state = "admitted";
      waiter.wake?.();
    }
    this.#last = undefined;
  }
}
