// Sends the first attempt of a request straight to its shard's primary, if the client can reach that node.
//
// - A route is only a hint. A request names no shard and allows forwarding, so any node can serve it. A response from another
//   node than the expected one causes a new lookup.
// - No call waits for a lookup or a connection. Both happen in the background, while calls use the endpoints.
// - An advertised address first gets a *probe*: an empty call without the token. Requests follow only if the response names the
//   expected cluster and node, and only while that connection stays open. So an unreachable address gets no attempt, which would
//   make the outcome of a write unknown.
// - A direct attempt takes at most half of the call's time. All further attempts go to the endpoints.

import { type Call, RETRY_MS_MIN } from "./call.js";
import { Failure } from "./failure.js";
import { Naming } from "./generated/understudy/v1/naming_pb.js";
import type { ExecuteResponse, ReadResponse } from "./generated/understudy/v1/objects_pb.js";
import { asBuffer } from "./object.js";
import { type Ending, retry, type Sender } from "./retry.js";
import type { Node, Route } from "./routes.js";
import type { Attempt, Transport } from "./transport.js";

const BACKGROUND_TIMEOUT_MS = 2000;
/** A call with less time could not fall back to an endpoint, so it starts there. */
const DIRECT_MS_MIN = 4 * RETRY_MS_MIN;

/** Like `retry`, for a request with these keys. It belongs to the shard of the bytewise smallest key. */
export async function retryAtPrimary<T extends ExecuteResponse | ReadResponse>(
  sender: Sender,
  call: Call,
  namespace: string,
  keys: readonly Uint8Array[],
  send: (attempt: Attempt) => Promise<T>,
): Promise<Ending<T>> {
  const { transport, routes } = sender;
  const remainingMs = call.remainingMs();
  if (!routes || keys.length === 0 || !transport.canProbe() || remainingMs < DIRECT_MS_MIN) return retry(sender, call, send);
  const route = routes.route(namespace);
  if (route.isStale) route.lookups.run(() => lookUp(sender, namespace, route));
  const location = route.primaryOf(asBuffer(keys.reduce((smallest, key) => (Buffer.compare(key, smallest) < 0 ? key : smallest))));
  const node = location && routes.node(location);
  let ending: Ending<T> | undefined;
  let mayHaveRun = false;
  if (location && node?.isUsable) {
    const timeoutMs = Math.min(sender.attemptTimeoutMs, Math.floor(remainingMs / 2));
    node.onRequestSent();
    try {
      ending = { response: await send({ address: location.address, node: location, timeoutMs, signal: call.signal }) };
      node.onRequestSuccess();
    } catch (failure) {
      if (!(failure instanceof Failure)) throw failure;
      mayHaveRun = failure.mayHaveRun;
      if (!failure.isRetryable) return { failure, mayHaveRun };
      node.onRequestFailure();
      route.isStale = true;
    }
  } else {
    node?.probes.run(() => probe(transport, route, node));
  }
  ending ??= await retry(sender, call, send);
  if (ending.failure) return { failure: ending.failure, mayHaveRun: mayHaveRun || ending.mayHaveRun };
  if (responder(ending.response) !== location?.node) route.isStale = true;
  return ending;
}

function responder(response: ExecuteResponse | ReadResponse): bigint {
  return "primaryNode" in response ? response.primaryNode : response.node;
}

async function lookUp({ transport, site }: Sender, namespace: string, route: Route): Promise<boolean> {
  const [address = ""] = transport.addresses();
  try {
    route.update(await transport.unary(Naming.method.route, { namespace, site }, { address, timeoutMs: BACKGROUND_TIMEOUT_MS, signal: undefined }));
    return true;
  } catch (failure) {
    // While all requests are direct, only a lookup can notice that the endpoint is down.
    if (failure instanceof Failure && failure.isRetryable) transport.avoid(address);
    return false;
  }
}

async function probe(transport: Transport, route: Route, node: Node): Promise<boolean> {
  const isExpectedNode = await transport.probe(node.location, BACKGROUND_TIMEOUT_MS);
  if (isExpectedNode) node.markUsable();
  // The node may have moved to another address.
  else route.isStale = true;
  return isExpectedNode;
}
