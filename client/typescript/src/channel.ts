// One HTTP/2 connection, on a socket that the library owns and can destroy at any time. A broken channel is never repaired.

import { type ClientHttp2Session, connect, type OutgoingHttpHeaders } from "node:http2";
import type { Socket } from "node:net";
import { TLSSocket } from "node:tls";
import { now, startTimer } from "./clock.js";
import type { Pipe } from "./pipe.js";
import { type Listener, Rpc } from "./rpc.js";

/** A channel with calls sends a ping this often. */
const TICK_MS = 5000;
/** A channel breaks if its handshake or a ping is unanswered for this number of ticks. */
const SILENT_TICKS_MAX = 2;
const STREAM_WINDOW_BYTES = 256 * 1024;
const CONNECTION_WINDOW_BYTES = 16 * 1024 * 1024;

export class Channel {
  /** A *retired* channel gets no new calls, and closes after its last one. */
  state: "connecting" | "ready" | "retired" | "closed" = "connecting";
  /** The time of the opening, or of the last decision to retire the channel. */
  since = now();
  /** The stream for reads and writes, if one is open. */
  pipe: Pipe | undefined;
  /** The calls that can last for ever. They keep the process alive, as the timers of other calls do. */
  readonly streams = new Set<Rpc>();
  #wasReady = false;
  #closedBecause = "";
  readonly #session: ClientHttp2Session;
  readonly #calls = new Set<Rpc>();
  readonly #timer = startTimer(() => this.#tick(), TICK_MS).unref();
  #idleMs = 0;
  #silentTicks = 0;
  #awaitsPeer = true;

  /** The channel closes after `idleMsMax` without calls. */
  constructor(
    readonly address: string,
    private readonly socket: Socket,
    private readonly idleMsMax: number,
  ) {
    // The default limit on a session's memory would end it under a few large writes.
    const options = { createConnection: () => socket, maxSessionMemory: 1024 * 1024, settings: { enablePush: false, initialWindowSize: STREAM_WINDOW_BYTES } };
    this.#session = connect("http://understudy.invalid", options)
      .once("remoteSettings", () => this.#onReady())
      .on("goaway", () => this.retire())
      .on("error", (error: Error) => this.close(error instanceof AggregateError ? error.errors.join("; ") : error.message));
    // Node.js forgets `unref` when it moves on to another IP address.
    socket.on("close", () => this.close()).on("connect", () => this.#updateRef()).unref();
    this.#session.on("close", () => this.close());
  }

  get hasFailedToConnect(): boolean {
    return this.state === "closed" && !this.#wasReady;
  }

  /** Returns a call, which starts once the caller has had the time to store it. */
  call(path: string, headers: OutgoingHttpHeaders, listener: Listener, isStream = false): Rpc {
    const scheme = this.socket instanceof TLSSocket ? "https" : "http";
    const rpc: Rpc = new Rpc({ ":scheme": scheme, ":authority": this.address, ":path": path, ...headers }, listener, () => {
      this.#calls.delete(rpc);
      if (this.streams.delete(rpc)) this.#updateRef();
      if (this.state === "retired" && this.#calls.size === 0) this.close();
    });
    this.#calls.add(rpc);
    this.#idleMs = 0;
    if (isStream) this.streams.add(rpc);
    this.#updateRef();
    void Promise.resolve().then(() => this.#start(rpc));
    return rpc;
  }

  retire(): void {
    if (this.state === "closed") return;
    this.state = "retired";
    this.pipe?.drain();
    if (this.#calls.size === 0) this.close();
  }

  close(why = "the connection was closed"): void {
    if (this.state === "closed") return;
    this.state = "closed";
    this.#closedBecause = why;
    this.#timer.close();
    for (const rpc of this.#calls) rpc.cancel(why);
    this.#session.destroy();
    this.socket.destroy();
  }

  #updateRef(): void {
    if (this.state === "closed") return;
    if (this.streams.size > 0) this.socket.ref();
    else this.socket.unref();
  }

  #start(rpc: Rpc): void {
    if (this.state === "closed") rpc.cancel(this.#closedBecause);
    else if (this.#wasReady && !rpc.stream && this.#calls.has(rpc)) rpc.start(this.#session);
  }

  #onReady(): void {
    if (this.#session.destroyed) return;
    if (this.state === "connecting") this.state = "ready";
    this.#wasReady = true;
    this.#awaitsPeer = false;
    this.#session.setLocalWindowSize(CONNECTION_WINDOW_BYTES);
    for (const rpc of this.#calls) this.#start(rpc);
  }

  #tick(): void {
    this.#timer.refresh();
    if (this.#awaitsPeer) {
      if (++this.#silentTicks >= SILENT_TICKS_MAX) this.close("the server does not respond");
    } else if (this.#calls.size === 0) {
      if ((this.#idleMs += TICK_MS) >= this.idleMsMax) this.close();
    } else if (!this.#session.destroyed) {
      [this.#awaitsPeer, this.#silentTicks] = [true, 0];
      // After a GOAWAY, Node.js refuses pings at once, and the calls depend on their own timeouts.
      this.#session.ping(() => (this.#awaitsPeer = false));
    }
  }
}
