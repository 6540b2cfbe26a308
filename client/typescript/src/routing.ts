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
import { type Ending, retry, type Sender } from "./retry.js";
import type { Node, Route } from "./routes.js";
import type { Executed, Snapshot } from "./stream-decode.js";
import type { Request } from "./stream-encode.js";
import type { Attempt } from "./transport.js";

const BACKGROUND_TIMEOUT_MS = 2000;
/** A call with less time could not fall back to an endpoint, so it starts there. */
const DIRECT_MS_MIN = 4 * RETRY_MS_MIN;

/** Like `retry`, for a read or a write. `send` makes one attempt. */
export async function retryAtPrimary<T extends Executed | Snapshot>(sender: Sender, call: Call, request: Request, send: (attempt: Attempt) => Promise<T>): Promise<Ending<T>> {
  const { transport } = sender;
  let node = primaryOf(sender, request, call);
  // Each node has its own gate, so that a failover does not hold up the calls for other nodes. A lock's renewal must not wait at all.
  const { gate } = node ?? sender;
  if (!gate.tryEnter(request.bytes, request.write?.content.isOfLock === true)) {
    const failure = await gate.enter(request.bytes, transport, call);
    if (failure) return { failure, mayHaveRun: false };
    node = primaryOf(sender, request, call);
  }
  try {
    let ending: Ending<T> | undefined;
    let mayHaveRun = false;
    if (node?.beginRequest()) {
      const timeoutMs = Math.min(sender.attemptTimeoutMs, Math.floor(call.remainingMs() / 2));
      try {
        ending = { response: await send({ address: node.location.address, node: node.location, timeoutMs, signal: call.signal }) };
        node.onRequestSuccess();
      } catch (failure) {
        if (!(failure instanceof Failure)) throw failure;
        mayHaveRun = failure.mayHaveRun;
        if (!failure.isRetryable) return { failure, mayHaveRun };
        node.onRequestFailure();
        markStale(sender, request);
      }
    } else if (node) {
      probe(sender, request, node);
    }
    ending ??= await retry(sender, call, send);
    if (ending.failure) return { failure: ending.failure, mayHaveRun: mayHaveRun || ending.mayHaveRun };
    if (ending.response.node !== node?.location.node && (node || call.remainingMs() >= DIRECT_MS_MIN)) markStale(sender, request);
    return ending;
  } finally {
    gate.leave(request.bytes);
  }
}

/** A request belongs to the shard of its bytewise smallest key. */
function primaryOf(sender: Sender, { namespace, keys }: Request, call: Call): Node | undefined {
  const { transport, routes } = sender;
  if (!routes || keys.length === 0 || !transport.canProbe() || call.remainingMs() < DIRECT_MS_MIN) return undefined;
  const route = routes.route(namespace);
  if (route.isStale) route.lookups.run(() => lookUp(sender, namespace, route));
  const location = route.primaryOf(keys.reduce(smaller));
  return location && routes.node(location);
}

const smaller = (a: Buffer, b: Buffer) => (a === b || a.compare(b) < 0 ? a : b);

function markStale({ routes }: Sender, { namespace }: Request): void {
  if (routes) routes.route(namespace).isStale = true;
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

function probe(sender: Sender, request: Request, node: Node): void {
  node.probes.run(async () => {
    const isExpectedNode = await sender.transport.probe(node.location, BACKGROUND_TIMEOUT_MS);
    if (isExpectedNode) node.markUsable();
    // The node may have moved to another address.
    else markStale(sender, request);
    return isExpectedNode;
  });
}
