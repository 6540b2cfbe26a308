// A gRPC server whose responses a test scripts, for errors that a real cluster gives only under faults.

import { once } from "node:events";
import { createSecureServer, createServer } from "node:http2";
import { create, fromBinary, toBinary } from "@bufbuild/protobuf";
import { anyPack, EmptySchema } from "@bufbuild/protobuf/wkt";
import { Client } from "understudy-client";

export const generated = (name) => import(new URL(`generated/${name}_pb.js`, import.meta.resolve("understudy-client")));
const { Objects } = await generated("understudy/v1/objects");
const { Naming } = await generated("understudy/v1/naming");
const { Cluster } = await generated("understudy/v1/cluster");
const { RequestLog } = await generated("understudy/v1/request_log");
const { StatusSchema } = await generated("google/rpc/status");
const { ErrorInfoSchema } = await generated("google/rpc/error_details");

const HEALTH = { parent: { typeName: "grpc.health.v1.Health" }, name: "Check", localName: "check", methodKind: "unary", input: EmptySchema, output: EmptySchema };

/** The last item of a stream that ends without an error. */
export const END = Symbol("END");
export const APPLIED = { level: 3, outcome: { status: 1, results: [{ kind: { case: "counter", value: 1n } }] } };

/** Returns a status with an ErrorInfo. The code is always the same, because the client must decide by the reason. */
export function refusal(reason, metadata = {}) {
  return Object.assign(lost(10), { reason, metadata: { applied: "no", ...metadata } });
}

/** Returns a status without an ErrorInfo. For a read or a write, it ends the whole stream. */
export function lost(code = 14) {
  return Object.assign(new Error("scripted"), { code });
}

function statusHeaders({ code, reason, metadata }) {
  const details = [anyPack(ErrorInfoSchema, create(ErrorInfoSchema, { reason, domain: "understudy", metadata }))];
  const encoded = Buffer.from(toBinary(StatusSchema, create(StatusSchema, { details }))).toString("base64");
  return { "grpc-status": code, "grpc-message": "scripted", ...(reason && { "grpc-status-details-bin": encoded }) };
}

/** Calls `onRequest` with each message of a stream, and an object that responds. */
function serve(stream, method, requestHeaders, headers, onRequest) {
  let trailers;
  const start = { ":status": 200, "content-type": "application/grpc", ...headers };
  const call = {
    stream,
    headers: requestHeaders,
    start: () => stream.headersSent || stream.respond(start, { waitForTrailers: true }),
    write(message) {
      if (!stream.writable) return;
      const [bytes, prefix] = [toBinary(method.output, create(method.output, message)), Buffer.alloc(5)];
      prefix.writeUInt32BE(bytes.length, 1);
      call.start();
      stream.write(Buffer.concat([prefix, bytes]));
    },
    end(status = { code: 0 }) {
      if (!stream.writable) return;
      trailers = statusHeaders(status);
      if (stream.headersSent) stream.end();
      else stream.respond({ ...start, ...trailers }, { endStream: true });
    },
  };
  let data = Buffer.alloc(0);
  stream.on("wantTrailers", () => stream.sendTrailers(trailers ?? {})).on("data", (chunk) => {
    for (data = Buffer.concat([data, chunk]); data.length >= 5 && data.length >= 5 + data.readUInt32BE(1); data = data.subarray(5 + data.readUInt32BE(1))) {
      onRequest(fromBinary(method.input, data.subarray(5, 5 + data.readUInt32BE(1))), call);
    }
  });
}

/**
 * Each handler gets a request and the number of earlier ones. It returns a response or an error, or an array of them for a stream, which
 * then stays open. `execute` and `read` also get the items of `ExecuteStream`, unless `executeStream` returns an error for their message.
 * `requests` records the requests of each method. `settings` can have the `host`, the `port`, the `credentials`, and the `headers` of responses.
 */
export async function startFake(t, handlers, options = {}, settings = {}) {
  const { host = "127.0.0.1", port: wantedPort = 0, credentials, headers } = settings;
  const server = credentials ? createSecureServer(credentials) : createServer();
  const methods = [...Objects.methods, ...Naming.methods, ...RequestLog.methods, ...Cluster.methods, HEALTH];
  const requests = Object.fromEntries(methods.map(({ localName }) => [localName, []]));
  handlers = { route: () => ({ namespaceId: 7n, shardCount: 1 }), executeStream: () => undefined, ...handlers };
  const respond = (name, request, call) => handlers[name](request, requests[name].push(request) - 1, call);
  const onItem = async ({ tag, kind }, call) => {
    const response = await respond(kind.case, kind.value, call);
    const answer = response instanceof Error ? "failure" : { execute: "executed", read: "read" }[kind.case];
    if (response instanceof Error && !response.reason) call.end(response);
    else call.write({ answers: [{ tag, kind: { case: answer, value: response } }] });
  };
  const onRequest = async ({ localName, methodKind }, request, call) => {
    const response = await respond(localName, request, call);
    if (methodKind === "bidi_streaming" && !response) {
      call.start();
      for (const item of request.items) void onItem(item, call);
      return;
    }
    for (const item of methodKind === "server_streaming" ? response : [response, END]) {
      if (item instanceof Error) call.end(item);
      else if (item === END) call.end();
      else call.write(item);
    }
  };
  server.on("stream", (stream, requestHeaders) => {
    stream.on("error", () => undefined);
    const method = methods.find(({ parent, name }) => requestHeaders[":path"] === `/${parent.typeName}/${name}`);
    // A method without a handler is unknown to the server, as it is to an older node.
    serve(stream, method, requestHeaders, headers, (request, call) => (method.localName in handlers ? onRequest(method, request, call) : call.end(lost(12))));
  });
  const sockets = new Set();
  server.on("connection", (socket) => sockets.add(socket.on("close", () => sockets.delete(socket))));
  await once(server.listen(wantedPort, host.replace(/[[\]]/g, "")), "listening");
  const { port } = server.address();
  const address = `${host}:${port}`;
  const client = new Client([address], { attemptTimeoutMs: 10_000, ...options });
  const stop = () => {
    server.close();
    for (const socket of sockets) socket.destroy();
  };
  t.after(() => {
    client.close();
    stop();
  });
  return { address, port, client, shop: client.namespace("shop"), requests, sockets, stop };
}
