// The channels of one transport.
//
// An address can lead to several nodes, through a load balancer or a DNS name. So a channel whose node has failed an attempt is
// retired: later attempts get a new channel, and the old one closes after its last call.

import { isIP } from "node:net";
import type { Channel } from "./channel.js";
import { now } from "./clock.js";
import { type Dialer, splitAddress } from "./dialer.js";

/** A younger channel is not retired, so that a failover does not cause a connection for each attempt. */
const AGE_MS_MIN = 1000;
/** The same limit during the handshake, which may take longer than an attempt. */
const CONNECTING_AGE_MS_MIN = 5000;
/** An address that refuses connections is dialled at most this often. Attempts in between fail at once. */
const REDIAL_MS_MIN = 100;
/** Streams can keep a retired channel open for ever. Beyond this number of such channels, the oldest one's streams have to reconnect. */
const RETIRED_MAX = 4;
const ENDPOINT_IDLE_MS_MAX = 1_800_000;

export class Connections {
  readonly #current = new Map<string, Channel>();
  /** All channels that may be open, from the oldest to the newest. */
  #all: Channel[] = [];

  constructor(private readonly dialer: Dialer) {}

  /** Returns the channel for the next attempt at this endpoint. */
  to(address: string): Channel {
    const current = this.#current.get(address);
    if (current) {
      if (current.state === "ready" || current.state === "connecting" || (current.hasFailedToConnect && now() - current.since < REDIAL_MS_MIN)) return current;
      this.dialer.reset(address);
    }
    const channel = this.open(address, ENDPOINT_IDLE_MS_MAX);
    this.#current.set(address, channel);
    return channel;
  }

  open(address: string, idleMsMax: number): Channel {
    const channel = this.dialer.open(address, idleMsMax);
    this.#all = [...this.#all.filter(({ state }) => state !== "closed"), channel];
    return channel;
  }

  /** Retires the channel of an endpoint, unless it is too young. `atOnce` skips that check. */
  retire(channel: Channel, atOnce: boolean): void {
    const { address, state } = channel;
    if (state !== "ready" && state !== "connecting") return;
    if (!atOnce && now() - channel.since < (state === "connecting" ? CONNECTING_AGE_MS_MIN : AGE_MS_MIN)) return;
    channel.since = now();
    if (isIP(splitAddress(address).host)) this.#replace(channel);
    // While the name cannot be resolved, the old connection is better than none.
    else this.dialer.rotate(address).then(() => this.#replace(channel), () => undefined);
  }

  close(): void {
    this.#current.clear();
    for (const channel of this.#all.splice(0)) channel.close();
  }

  #replace(channel: Channel): void {
    if (this.#current.get(channel.address) !== channel) return;
    this.#current.delete(channel.address);
    channel.retire();
    const retired = this.#all.filter(({ state, streams }) => state === "retired" && streams.size > 0);
    for (const { streams } of retired.slice(0, -RETIRED_MAX)) for (const stream of streams) stream.cancel();
  }
}
