// Scripted servers that report their ids, as direct routing requires.

import { APPLIED, startFake } from "./fake.js";

export const CLUSTER = "5a1f27c0-93b1-4f6e-8d0e-2f6b1c9a7e44";

/** Each write takes one step from `script`, and each probe calls `onProbe`. `tokens` has the header `authorization` of each call. */
export async function startNode(t, id, { cluster = CLUSTER, member = `node-${id}`, route, ...server } = {}) {
  const node = { id, script: [], tokens: [], onProbe: () => ({}) };
  const recorded = (handler) => (request, count, call) => {
    node.tokens.push(call.headers.authorization);
    return handler();
  };
  const handlers = {
    execute: recorded(() => node.script.shift() ?? APPLIED),
    read: recorded(() => ({ objects: [{}] })),
    check: recorded(() => node.onProbe()),
    route,
  };
  const headers = { "understudy-cluster-id": cluster, "understudy-member-id": member };
  return Object.assign(node, await startFake(t, handlers, { timeoutMs: 60_000 }, { ...server, headers }));
}

/** Starts a node whose route has one shard for each element of `primaries`. */
export function startEndpoint(t, primaries, server = {}) {
  const route = () => ({
    shardCount: primaries.length,
    shards: primaries.map(({ id }, index) => ({ index, primary: BigInt(id) })),
    nodes: primaries.map(({ id, address }) => ({ node: BigInt(id), address })),
  });
  return startNode(t, 99, { ...server, route });
}
