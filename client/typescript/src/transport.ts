// The connections to the endpoints and to advertised nodes. Each method that sends makes exactly one attempt.

import { create, type DescMessage, fromBinary, type MessageInitShape, type MessageShape, toBinary } from "@bufbuild/protobuf";
import { EmptySchema } from "@bufbuild/protobuf/wkt";
import * as grpc from "@grpc/grpc-js";
import { onAbort } from "./abort.js";
import { Connections } from "./connections.js";
import { Dialer, isConnected } from "./dialer.js";
import { Failure } from "./failure.js";
import { invalid, tooLarge } from "./input.js";
import { checkReachable } from "./reachable.js";
import { failureOf } from "./status.js";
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

/** A server limits the concurrent streams of one connection, and further streams would wait. */
export const STREAMS_PER_CONNECTION = 64;
const ENDPOINTS_MAX = 1000;
const CLUSTER_HEADER = "understudy-cluster-id";
const MEMBER_HEADER = "understudy-member-id";
/** The library reads only the headers of the response. */
const HEALTH = { name: "Check", parent: { typeName: "grpc.health.v1.Health" }, input: EmptySchema, output: EmptySchema };
const ENDPOINT = /^(?:(https?):\/\/)?([\w.-]{1,253}|\[[\da-fA-F:.]{2,45}\]):(\d{1,5})\/?$/;
/** gRPC closes an unused connection to an advertised address after this time. */
const NODE_CHANNEL_OPTIONS: grpc.ChannelOptions = { "grpc.client_idle_timeout_ms": 60_000 };

/** The state that a client's transport shares with the transports of its watches and followers. */
interface Shared {
  readonly addresses: readonly string[];
  readonly dialer: Dialer;
  readonly token: string | undefined;
  clusterId: string | undefined;
  preferred: number;
}

export class Transport {
  readonly #shared: Shared;
  readonly #connections: Connections;
  /** The channels that have passed a probe, by the key of their node. */
  readonly #nodeChannels = new Map<string, grpc.Client>();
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
    return new Transport({ addresses, dialer, token: token?.trim(), clusterId, preferred });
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
    return [...addresses.slice(preferred), ...addresses.slice(0, preferred)];
  }

  /** Makes later calls begin at another address. */
  avoid(address: string): void {
    const shared = this.#shared;
    if (shared.addresses[shared.preferred] === address) shared.preferred = (shared.preferred + 1) % shared.addresses.length;
  }

  /** A probe needs the cluster's id. The id is unknown before the first response, and old nodes send none. */
  canProbe(): boolean {
    return this.#shared.clusterId !== undefined;
  }

  /** Connects to an advertised address, and keeps the connection if it leads to this node of this cluster. Sends no token. */
  async probe({ node, address, key }: NodeAddress, timeoutMs: number): Promise<boolean> {
    if (this.cancellation(undefined, "no")) return false;
    for (const [other, channel] of this.#nodeChannels) if (!isConnected(channel)) this.#disconnect(other, channel);
    let channel = this.#nodeChannels.get(key);
    if (!channel) {
      const check = checkReachable(address, this.#shared.dialer.secureContext, timeoutMs);
      const isReachable = await check.isReachable.finally(this.#track(check, undefined));
      if (!isReachable || this.cancellation(undefined, "no")) return false;
      channel = this.#shared.dialer.open(address, NODE_CHANNEL_OPTIONS);
    }
    const headers = await this.#identify(channel, timeoutMs);
    const isExpected = headers[CLUSTER_HEADER] === this.#shared.clusterId?.toLowerCase() && headers[MEMBER_HEADER] === `node-${node.toString()}`;
    if (!isExpected || this.cancellation(undefined, "no")) {
      this.#nodeChannels.delete(key);
      channel.close();
      return false;
    }
    // A channel that was closed during the probe is harmless, because an attempt checks the connection first.
    this.#nodeChannels.set(key, channel);
    return true;
  }

  unary<I extends DescMessage, O extends DescMessage>(method: Method<I, O>, request: MessageInitShape<I>, attempt: Attempt) {
    return new Promise<MessageShape<O>>((resolve, reject) => {
      const channel = this.#channel(attempt);
      let headers: grpc.Metadata | undefined;
      const options = { deadline: Date.now() + attempt.timeoutMs };
      const call = channel.makeUnaryRequest(...codec(method), request, this.#headers(), options, (error, response) => {
        release();
        if (response && !error) {
          this.#pinCluster(headers);
          resolve(response);
        } else {
          reject(error ? this.#failure(attempt, channel, error) : Failure.local("NO_RESPONSE", "the response is empty", "unknown"));
        }
      });
      call.on("metadata", (metadata: grpc.Metadata) => (headers = metadata));
      const release = this.#track(call, attempt.signal, this.#connections.use(channel));
    });
  }

  /** Yields a stream's messages. The attempt's timeout applies to the first message, and `idleMs` to each later one. */
  async *stream<I extends DescMessage, O extends DescMessage>(
    method: Method<I, O>,
    request: MessageInitShape<I>,
    attempt: Attempt,
    idleMs: number | undefined,
  ): AsyncGenerator<MessageShape<O>, void> {
    const channel = this.#channel(attempt);
    const call = channel.makeServerStreamRequest(...codec(method), request, this.#headers());
    const release = this.#track(call, attempt.signal, this.#connections.use(channel, call));
    let headers: grpc.Metadata | undefined;
    call.on("metadata", (metadata: grpc.Metadata) => (headers = metadata));
    // A cancelled call emits an error, which would end the process if the iterator had already removed its listener.
    call.on("error", () => undefined);
    const onSilence = () => call.destroy(new Failure("NO_RESPONSE", `${attempt.address}: the stream is silent`, {}, true));
    let timer: NodeJS.Timeout | undefined = setTimeout(onSilence, attempt.timeoutMs);
    try {
      for await (const message of call) {
        clearTimeout(timer);
        this.#pinCluster(headers);
        yield message as MessageShape<O>;
        timer = idleMs === undefined ? undefined : setTimeout(onSilence, idleMs);
      }
    } catch (error) {
      throw this.#failure(attempt, channel, error as Failure | grpc.ServiceError);
    } finally {
      clearTimeout(timer);
      release();
      call.cancel();
    }
  }

  /** Cancels the calls and closes the connections of this transport and its dedicated ones. */
  close(): void {
    this.#isClosed = true;
    this.#leaveParent?.();
    for (const call of this.#calls) call.cancel();
    this.#connections.close();
    for (const channel of this.#nodeChannels.values()) channel.close();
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

  #channel({ address, node, signal }: Attempt): grpc.Client {
    const cancelled = this.cancellation(signal, "no");
    if (cancelled) throw cancelled;
    if (node) {
      const probed = this.#nodeChannels.get(node.key);
      if (probed && isConnected(probed)) return probed;
      if (probed) this.#disconnect(node.key, probed);
      throw Failure.local("NO_RESPONSE", `${address}: the connection to the node is closed`, "no");
    }
    return this.#connections.to(address);
  }

  #disconnect(key: string, channel: grpc.Client): void {
    if (this.#nodeChannels.get(key) !== channel) return;
    this.#nodeChannels.delete(key);
    channel.close();
  }

  /** Returns the headers with which a server responds to an empty call. */
  #identify(channel: grpc.Client, timeoutMs: number): Promise<Record<string, unknown>> {
    // No node has the id 0. So a server refuses the call with its own ids before it asks for credentials, and its audit log
    // records no unauthenticated call.
    const expected = new grpc.Metadata();
    expected.set(MEMBER_HEADER, "node-0");
    return new Promise((resolve) => {
      let headers = {};
      const call = channel.makeUnaryRequest(...codec(HEALTH), {}, expected, { deadline: Date.now() + timeoutMs }, (error) => {
        release();
        resolve({ ...headers, ...error?.metadata.getMap() });
      });
      call.on("metadata", (metadata: grpc.Metadata) => (headers = metadata.getMap()));
      const release = this.#track(call, undefined);
    });
  }

  #headers(): grpc.Metadata {
    const { token, clusterId } = this.#shared;
    const headers = new grpc.Metadata();
    if (token !== undefined) headers.set("authorization", `Bearer ${token}`);
    if (clusterId !== undefined) headers.set(CLUSTER_HEADER, clusterId);
    return headers;
  }

  #pinCluster(headers: grpc.Metadata | undefined): void {
    this.#shared.clusterId ??= headers?.get(CLUSTER_HEADER)[0]?.toString();
  }

  /** Lets the signal and `close` cancel the call, until the returned function is called. */
  #track(call: { cancel(): void }, signal: AbortSignal | undefined, onRelease?: () => void): () => void {
    this.#calls.add(call);
    const stopListening = onAbort(signal, () => call.cancel());
    return () => {
      this.#calls.delete(call);
      stopListening();
      onRelease?.();
    };
  }

  #failure({ address, node, signal }: Attempt, channel: grpc.Client, error: Failure | grpc.ServiceError): Failure {
    const isWrongServer = !(error instanceof Failure) && error.metadata.get("understudy-mismatch").length > 0;
    const failure = this.cancellation(signal, "unknown") ?? (error instanceof Failure ? error : failureOf(address, error));
    if (node) {
      // gRPC would otherwise reconnect to an advertised address on its own.
      if (isWrongServer || failure.reason === "NO_RESPONSE") this.#disconnect(node.key, channel);
    } else if (isWrongServer || failure.blamesNode) {
      this.#connections.retire(channel, isWrongServer);
    }
    return failure;
  }
}

/** Returns whether the text is `host:port`, without a scheme. */
export function isAddress(text: string): boolean {
  const [, , host, port] = ENDPOINT.exec(text) ?? [];
  return host !== undefined && text === `${host}:${Number(port)}` && Number(port) >= 1 && Number(port) <= 65_535;
}

/** Returns the path, the encoder and the decoder of a method. */
function codec<I extends DescMessage, O extends DescMessage>({ parent, name, input, output }: Method<I, O>) {
  const encode = (request: MessageInitShape<I>) => {
    const bytes = toBinary(input, create(input, request));
    return Buffer.from(bytes.buffer, bytes.byteOffset, bytes.length);
  };
  return [`/${parent.typeName}/${name}`, encode, (bytes: Buffer) => fromBinary(output, bytes)] as const;
}

function toAddress(endpoint: string, expectedScheme: string): string {
  const [, scheme, host, port] = ENDPOINT.exec(endpoint) ?? [];
  if (host === undefined || Number(port) < 1 || Number(port) > 65_535) throw invalid("endpoints", `must be host:port, but one is '${endpoint}'`);
  if (scheme !== undefined && scheme !== expectedScheme) {
    throw invalid("endpoints", `must use https:// with the option tls and http:// without it, but one is '${endpoint}'`);
  }
  return `${host}:${Number(port)}`;
}
