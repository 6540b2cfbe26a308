// The connections to the endpoints and to advertised nodes. Each method that sends makes exactly one attempt.

import type { OutgoingHttpHeaders } from "node:http2";
import { create, type DescMessage, fromBinary, type MessageInitShape, type MessageShape, toBinary } from "@bufbuild/protobuf";
import { onAbort } from "./abort.js";
import type { Channel } from "./channel.js";
import { startTimer } from "./clock.js";
import { Connections } from "./connections.js";
import { Dialer } from "./dialer.js";
import { Failure } from "./failure.js";
import { invalid, tooLarge } from "./input.js";
import { Pipe } from "./pipe.js";
import type { Rpc } from "./rpc.js";
import { Code, failureOf, type Status } from "./status.js";
import type { Executed, Snapshot } from "./stream-decode.js";
import type { Request } from "./stream-encode.js";
import { type TlsOptions, toSecureContext } from "./tls.js";

export interface SecurityOptions {
  /** Encrypts the connections. */
  tls?: TlsOptions | undefined;
  /** An access token, in place of a client certificate. A token requires `tls`. */
  token?: string | undefined;
  /** The UUID of the cluster. By default the client pins the cluster of its first successful response. */
  clusterId?: string | undefined;
}

/** A gRPC method, as the generated code describes it. */
export interface Method<I extends DescMessage, O extends DescMessage> {
  name: string;
  parent: { typeName: string };
  input: I;
  output: O;
}

/** A node's id, and the address that it advertises. */
export interface NodeAddress {
  readonly node: bigint;
  readonly address: string;
  /** Both fields as one text, for use in maps. */
  readonly key: string;
}

/** The destination and the limits of one attempt. */
export interface Attempt {
  address: string;
  /** Set if the address is not an endpoint. The attempt then uses the connection of the node's probe, or fails without being sent. */
  node?: NodeAddress;
  timeoutMs: number;
  signal: AbortSignal | undefined;
}

/** Returns the server's time limit. It is shorter than the attempt's, so that the server's reason arrives in time. */
export function serverDeadlineMs({ timeoutMs }: Pick<Attempt, "timeoutMs">): number {
  return Math.ceil(timeoutMs * 0.9);
}

/** A server limits the concurrent streams of one connection, and further streams would wait. */
export const STREAMS_PER_CONNECTION = 64;
const ENDPOINTS_MAX = 1000;
const CLUSTER_HEADER = "understudy-cluster-id";
const MEMBER_HEADER = "understudy-member-id";
const ENDPOINT = /^(?:(https?):\/\/)?([\w.-]{1,253}|\[[\da-fA-F:.]{2,45}\]):(\d{1,5})\/?$/;
/** An unused connection to an advertised address closes after this time. */
const NODE_IDLE_MS_MAX = 60_000;

/** The state that a client's transport shares with the transports of its watches and followers. */
interface Shared {
  readonly addresses: readonly string[];
  readonly dialer: Dialer;
  /** The token, and the cluster's id once it is known. The object is replaced when it changes. */
  headers: Readonly<Record<string, string>>;
  preferred: number;
}

export class Transport {
  readonly #shared: Shared;
  readonly #connections: Connections;
  /** The channels that have passed a probe, by the key of their node. */
  readonly #nodeChannels = new Map<string, Channel>();
  readonly #calls = new Set<{ cancel(): void }>();
  #isClosed = false;
  #leaveParent: (() => void) | undefined;

  private constructor(shared: Shared) {
    this.#shared = shared;
    this.#connections = new Connections(shared.dialer);
  }

  /** Checks the options. Connections open at their first use. */
  static create(endpoints: readonly string[], { tls, token, clusterId }: SecurityOptions): Transport {
    if (!(endpoints instanceof Array) || endpoints.length === 0) throw invalid("endpoints", "must be an array of at least one address");
    if (endpoints.length > ENDPOINTS_MAX) throw tooLarge("endpoints", ENDPOINTS_MAX, "addresses");
    if (token !== undefined && !tls) throw invalid("token", "requires the option tls");
    if (token !== undefined && (typeof token !== "string" || !/^\s*[!-~]{1,4096}\s*$/.test(token))) {
      throw invalid("token", "must be a string of 1 to 4096 printable ASCII characters");
    }
    if (clusterId !== undefined && !/^[\da-f]{8}(-[\da-f]{4}){3}-[\da-f]{12}$/i.test(clusterId)) throw invalid("clusterId", "must be a UUID");
    const addresses = [...new Set(endpoints.map((endpoint) => toAddress(endpoint, tls ? "https" : "http")))];
    const dialer = new Dialer(tls ? toSecureContext(tls) : undefined);
    const preferred = Math.floor(Math.random() * addresses.length);
    const headers = { ...(token && { authorization: `Bearer ${token.trim()}` }), ...(clusterId && { [CLUSTER_HEADER]: clusterId }) };
    return new Transport({ addresses, dialer, headers, preferred });
  }

  /** Returns a transport with its own connections, so that a stream with a slow reader cannot stall other calls. */
  dedicated(): Transport {
    const transport = new Transport(this.#shared);
    transport.#leaveParent = this.onClose(() => transport.close());
    return transport;
  }

  /** Returns a transport that outlasts this one. */
  detached(): Transport {
    return new Transport(this.#shared);
  }

  /** Returns all addresses, beginning with the preferred one. */
  addresses(): string[] {
    const { addresses, preferred } = this.#shared;
    return addresses.slice(preferred).concat(addresses.slice(0, preferred));
  }

  /** Makes later calls begin at another address. */
  avoid(address: string): void {
    const shared = this.#shared;
    if (shared.addresses[shared.preferred] === address) shared.preferred = (shared.preferred + 1) % shared.addresses.length;
  }

  /** A probe needs the cluster's id. The id is unknown before the first response, and old nodes send none. */
  canProbe(): boolean {
    return CLUSTER_HEADER in this.#shared.headers;
  }

  /** Connects to an advertised address, and keeps the connection if it leads to this node of this cluster. Sends no token. */
  async probe({ node, address, key }: NodeAddress, timeoutMs: number): Promise<boolean> {
    if (this.cancellation(undefined, "no")) return false;
    for (const [other, { state }] of this.#nodeChannels) if (state !== "ready") this.#nodeChannels.delete(other);
    const channel = this.#nodeChannels.get(key) ?? this.#connections.open(address, NODE_IDLE_MS_MAX);
    // No node has the id 0. So a server refuses the call with its own ids before it asks for credentials, and its audit log
    // records no unauthenticated call.
    const { rpc, status } = await this.#call(channel, "/grpc.health.v1.Health/Check", { [MEMBER_HEADER]: "node-0" }, new Uint8Array(), { address, timeoutMs, signal: undefined });
    const headers = { ...rpc.responseHeaders, ...status.headers };
    const isExpected = headers[CLUSTER_HEADER] === this.#shared.headers[CLUSTER_HEADER]?.toLowerCase() && headers[MEMBER_HEADER] === `node-${node.toString()}`;
    if (isExpected) this.#nodeChannels.set(key, channel);
    else channel.retire();
    return isExpected;
  }

  /** Sends a read or a write on the connection's pipe. It may also throw a failure synchronously. */
  send(request: Request, attempt: Attempt): Promise<Snapshot | Executed> {
    const channel = this.#channel(attempt);
    const { headers } = this.#shared;
    // Only the start of a stream names the expected cluster.
    if (channel.pipe?.headers !== headers) {
      channel.pipe?.drain();
      channel.pipe = new Pipe(channel, headers, { onSuccess: (rpc) => this.#pinCluster(rpc), onFailure: (attempt, failure) => this.#failure(attempt, channel, failure) });
    }
    return channel.pipe.send(request, attempt);
  }

  async unary<I extends DescMessage, O extends DescMessage>(method: Method<I, O>, request: MessageInitShape<I>, attempt: Attempt): Promise<MessageShape<O>> {
    const channel = this.#channel(attempt);
    const { rpc, status, response } = await this.#call(channel, pathOf(method), this.#shared.headers, encode(method, request), attempt, (message) => fromBinary(method.output, message));
    if (status.code !== Code.OK || !response) throw this.#failure(attempt, channel, failureOf(attempt.address, status, rpc.stream !== undefined));
    this.#pinCluster(rpc);
    return response;
  }

  /** Yields a stream's messages. The attempt's timeout applies to the first message, and `idleMs` to each later one. */
  async *stream<I extends DescMessage, O extends DescMessage>(
    method: Method<I, O>,
    request: MessageInitShape<I>,
    attempt: Attempt,
    idleMs: number | undefined,
  ): AsyncGenerator<MessageShape<O>, void> {
    const channel = this.#channel(attempt);
    const [body, messages] = [encode(method, request), [] as MessageShape<O>[]];
    let ending: Status | undefined;
    let wake: (() => void) | undefined;
    const listener = {
      onWritable: () => rpc.sendLast(body),
      onMessage(message: Buffer) {
        if (messages.push(fromBinary(method.output, Buffer.from(message))) > 1) rpc.stream?.pause();
        wake?.();
      },
      onEnd(status: Status) {
        ending = status;
        release();
        wake?.();
      },
    };
    const rpc: Rpc = channel.call(pathOf(method), this.#shared.headers, listener, true);
    const release = this.#track(rpc, attempt.signal);
    try {
      for (let timeoutMs: number | undefined = attempt.timeoutMs; ; timeoutMs = idleMs) {
        if (messages.length === 0 && !ending) {
          const timer = timeoutMs === undefined ? undefined : startTimer(() => rpc.cancel("the stream is silent", Code.DEADLINE_EXCEEDED), timeoutMs);
          rpc.stream?.resume();
          await new Promise<void>((resolve) => (wake = resolve));
          timer?.close();
        }
        const cancelled = this.cancellation(attempt.signal, "unknown");
        if (cancelled) throw cancelled;
        const message = messages.shift();
        if (!message) break;
        this.#pinCluster(rpc);
        yield message;
      }
      if (ending && ending.code !== Code.OK) throw this.#failure(attempt, channel, failureOf(attempt.address, ending, true));
    } finally {
      rpc.cancel();
    }
  }

  /** Cancels the calls and closes the connections of this transport and its dedicated ones. */
  close(): void {
    this.#isClosed = true;
    this.#leaveParent?.();
    for (const call of this.#calls) call.cancel();
    this.#connections.close();
    this.#nodeChannels.clear();
  }

  /** Calls `callback` if this transport is closed before the returned function is called. */
  onClose(callback: () => void): () => void {
    if (this.#isClosed) callback();
    return this.#track({ cancel: callback }, undefined);
  }

  /** Returns the failure for a call that the caller has ended, by its signal or by closing the client. */
  cancellation(signal: AbortSignal | undefined, applied: "no" | "unknown"): Failure | undefined {
    if (signal?.aborted) return Failure.local("CANCELLED", "the call was aborted", applied, signal.reason);
    return !this.#isClosed ? undefined : Failure.local("CANCELLED", "the client is closed", applied);
  }

  #channel({ address, node, signal }: Attempt): Channel {
    const cancelled = this.cancellation(signal, "no");
    if (cancelled) throw cancelled;
    if (!node) return this.#connections.to(address);
    const probed = this.#nodeChannels.get(node.key);
    if (probed?.state === "ready") return probed;
    throw Failure.local("NO_RESPONSE", `${address}: the connection to the node is closed`, "no");
  }

  /** Makes a call with one request and one response. */
  #call<T>(channel: Channel, path: string, headers: OutgoingHttpHeaders, request: Uint8Array, { timeoutMs, signal }: Attempt, decode?: (message: Buffer) => T) {
    return new Promise<{ rpc: Rpc; status: Status; response: T | undefined }>((resolve) => {
      let response: T | undefined;
      const rpc: Rpc = channel.call(path, { ...headers, "grpc-timeout": `${Math.ceil(timeoutMs)}m` }, {
        onWritable: () => rpc.sendLast(request),
        onMessage: (message) => (response = decode?.(message)),
        onEnd(status) {
          timer.close();
          release();
          resolve({ rpc, status, response });
        },
      });
      const timer = startTimer(() => rpc.cancel("the attempt has timed out", Code.DEADLINE_EXCEEDED), timeoutMs);
      const release = this.#track(rpc, signal);
    });
  }

  #pinCluster({ responseHeaders }: Rpc): void {
    const id = this.canProbe() ? undefined : responseHeaders[CLUSTER_HEADER];
    if (typeof id === "string") this.#shared.headers = { ...this.#shared.headers, [CLUSTER_HEADER]: id };
  }

  /** Lets the signal and `close` cancel the call, until the returned function is called. */
  #track(call: { cancel(): void }, signal: AbortSignal | undefined): () => void {
    this.#calls.add(call);
    const stopListening = onAbort(signal, () => call.cancel());
    return () => {
      this.#calls.delete(call);
      stopListening();
    };
  }

  /** Leaves the connection if it may be the cause, and returns the failure for the caller. */
  #failure({ node, signal }: Attempt, channel: Channel, failure: Failure): Failure {
    const cancelled = this.cancellation(signal, failure.mayHaveRun ? "unknown" : "no");
    if (cancelled) return cancelled;
    if (node && (failure.isWrongServer || failure.reason === "NO_RESPONSE")) channel.retire();
    if (!node && (failure.isWrongServer || failure.blamesNode)) this.#connections.retire(channel, failure.isWrongServer);
    return failure;
  }
}

/** Returns whether the text is `host:port`, without a scheme. */
export function isAddress(text: string): boolean {
  const [, , host, port] = ENDPOINT.exec(text) ?? [];
  return host !== undefined && text === `${host}:${Number(port)}` && Number(port) >= 1 && Number(port) <= 65_535;
}

function pathOf({ parent, name }: Method<DescMessage, DescMessage>): string {
  return `/${parent.typeName}/${name}`;
}

function encode<I extends DescMessage>({ input }: Method<I, DescMessage>, request: MessageInitShape<I>): Uint8Array {
  return toBinary(input, create(input, request));
}

function toAddress(endpoint: string, expectedScheme: string): string {
  const [, scheme, host, port] = ENDPOINT.exec(endpoint) ?? [];
  if (host === undefined || Number(port) < 1 || Number(port) > 65_535) throw invalid("endpoints", `must be host:port, but one is '${endpoint}'`);
  if (scheme !== undefined && scheme !== expectedScheme) {
    throw invalid("endpoints", `must use https:// with the option tls and http:// without it, but one is '${endpoint}'`);
  }
  return `${host}:${Number(port)}`;
}
