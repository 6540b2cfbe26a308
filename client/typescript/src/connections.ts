// The connections of one transport to its endpoints.
//
// An address can lead to several nodes, through a load balancer or a DNS name. So a connection whose node has failed an attempt is
// *retired*: later attempts get a new connection, and the old one closes after its last call.

import { isIP } from "node:net";
import * as grpc from "@grpc/grpc-js";
import { now } from "./clock.js";
import { type Dialer, isConnected, splitAddress } from "./dialer.js";

/** A younger connection is not retired, so that a failover does not cause a connection for each attempt. */
const AGE_MS_MIN = 1000;
/** The same limit during the handshake, which may take longer than an attempt. */
const CONNECTING_AGE_MS_MIN = 5000;
/** Streams can keep a retired connection open for ever. Beyond this number of such connections, the oldest one's streams have to reconnect. */
const RETIRED_MAX = 4;

interface Connection {
  readonly address: string;
  readonly streams: Set<{ cancel(): void }>;
  /** The number of calls in flight, including the streams. */
  calls: number;
  /** The time of the opening, or of the last decision to retire the connection. */
  since: number;
}

export class Connections {
  readonly #current = new Map<string, grpc.Client>();
  /** All open channels, including the retired ones, from the oldest to the newest. */
  readonly #open = new Map<grpc.Client, Connection>();

  constructor(private readonly dialer: Dialer) {}

  /** Returns the channel for the next attempt at this address. */
  to(address: string): grpc.Client {
    let channel = this.#current.get(address);
    if (!channel) {
      channel = this.dialer.open(address);
      this.#current.set(address, channel);
      this.#open.set(channel, { address, streams: new Set(), calls: 0, since: now() });
    }
    return channel;
  }

  /** Counts a call as in flight, until the returned function is called. */
  use(channel: grpc.Client, stream?: { cancel(): void }): (() => void) | undefined {
    const connection = this.#open.get(channel);
    if (!connection) return undefined;
    connection.calls++;
    if (stream) connection.streams.add(stream);
    return () => {
      connection.calls--;
      if (stream) connection.streams.delete(stream);
      this.#closeIfDrained(channel, connection);
    };
  }

  /** Retires the channel, unless it is too young. `atOnce` skips that check. */
  retire(channel: grpc.Client, atOnce: boolean): void {
    const connection = this.#open.get(channel);
    if (!connection || !this.#isCurrent(channel, connection)) return;
    const isConnecting = channel.getChannel().getConnectivityState(false) === grpc.connectivityState.CONNECTING;
    if (!atOnce && now() - connection.since < (isConnecting ? CONNECTING_AGE_MS_MIN : AGE_MS_MIN)) return;
    connection.since = now();
    const { address } = connection;
    if (isIP(splitAddress(address).host) || !(isConnected(channel) || isConnecting)) {
      this.dialer.reset(address);
      this.#replace(channel, connection);
    } else {
      // While the name cannot be resolved, the old connection is better than none.
      this.dialer.rotate(address).then(() => this.#replace(channel, connection), () => undefined);
    }
  }

  close(): void {
    for (const channel of this.#open.keys()) channel.close();
    this.#open.clear();
    this.#current.clear();
  }

  #isCurrent(channel: grpc.Client, { address }: Connection): boolean {
    return this.#current.get(address) === channel;
  }

  #replace(channel: grpc.Client, connection: Connection): void {
    if (!this.#isCurrent(channel, connection)) return;
    this.#current.delete(connection.address);
    this.#closeIfDrained(channel, connection);
    const retired = [...this.#open].filter(([channel, connection]) => connection.streams.size > 0 && !this.#isCurrent(channel, connection));
    for (const [, { streams }] of retired.slice(0, -RETIRED_MAX)) for (const stream of streams) stream.cancel();
  }

  #closeIfDrained(channel: grpc.Client, connection: Connection): void {
    if (connection.calls === 0 && !this.#isCurrent(channel, connection) && this.#open.delete(channel)) channel.close();
  }
}
