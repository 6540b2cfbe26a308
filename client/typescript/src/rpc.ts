// One gRPC call on a stream of node:http2: its framing, and its status.

import { type ClientHttp2Session, type ClientHttp2Stream, constants, type IncomingHttpHeaders, type OutgoingHttpHeaders } from "node:http2";
import { Code, type Status, statusOf } from "./status.js";

/** A message starts with a flag for compression, and its length. */
export const PREFIX_BYTES = 5;
/** A log record has up to 16 MiB. */
const MESSAGE_BYTES_MAX = 32 * 1024 * 1024;

export interface Listener {
  /** The call has started, or has room for messages again. */
  onWritable(): void;
  /** An exception ends the call. */
  onMessage(message: Buffer): void;
  /** Is called exactly once. */
  onEnd(status: Status): void;
}

export class Rpc {
  responseHeaders: IncomingHttpHeaders = {};
  /** Undefined until the connection is ready, so that nothing has left the process. */
  stream: ClientHttp2Stream | undefined;
  #hasEnded = false;
  /** The start of an incomplete message, and the number of bytes that are needed to go on. */
  #chunks: Buffer[] = [];
  #bytes = 0;
  #needed = PREFIX_BYTES;

  constructor(
    private readonly headers: OutgoingHttpHeaders,
    private readonly listener: Listener,
    private readonly onEnd: () => void,
  ) {}

  start(session: ClientHttp2Session): void {
    let trailers: IncomingHttpHeaders = {};
    try {
      this.stream = session.request({ ":method": "POST", "content-type": "application/grpc", te: "trailers", ...this.headers });
    } catch (error) {
      this.cancel(String(error));
      return;
    }
    this.stream
      .on("response", (headers) => {
        this.responseHeaders = headers;
        const status = headers[":status"] ?? 0;
        if ("grpc-status" in headers) this.#end({ ...statusOf(headers), isRefusal: true });
        else if (status !== 200) this.cancel(`the response has the HTTP status ${status}`, status === 404 ? Code.UNIMPLEMENTED : Code.UNAVAILABLE);
      })
      .on("trailers", (headers: IncomingHttpHeaders) => (trailers = headers))
      .on("data", (chunk: Buffer) => this.#onData(chunk))
      .on("drain", () => this.listener.onWritable())
      .on("end", () => ("grpc-status" in trailers && this.#bytes === 0 ? this.#end(statusOf(trailers)) : this.cancel("the response is incomplete")))
      .on("error", (error: Error) => this.cancel(error.message))
      .on("close", () => this.cancel("the server has closed the stream"));
    this.listener.onWritable();
  }

  /** Sends the only message of a request. */
  sendLast(message: Uint8Array): void {
    if (!this.stream?.writable) return;
    const framed = Buffer.concat([Buffer.alloc(PREFIX_BYTES), message]);
    framed.writeUInt32BE(message.length, 1);
    this.stream.end(framed);
  }

  cancel(message = "the call was cancelled", code = Code.UNAVAILABLE): void {
    this.#end({ code, message, headers: {} });
  }

  #end(status: Status): void {
    if (this.#hasEnded) return;
    this.#hasEnded = true;
    this.stream?.close(constants.NGHTTP2_CANCEL);
    // A paused stream would never finish closing.
    this.stream?.resume();
    this.listener.onEnd(status);
    this.onEnd();
  }

  #onData(chunk: Buffer): void {
    if (this.#hasEnded) return;
    this.#bytes += chunk.length;
    if (this.#bytes < this.#needed) {
      this.#chunks.push(chunk);
      return;
    }
    const data = this.#chunks.length === 0 ? chunk : Buffer.concat([...this.#chunks.splice(0), chunk]);
    let start = 0;
    try {
      for (; ; start += this.#needed) {
        this.#needed = PREFIX_BYTES + (data.length - start < PREFIX_BYTES ? 0 : data.readUInt32BE(start + 1));
        if (data[start] || this.#needed > MESSAGE_BYTES_MAX) throw new Error("a message is compressed or too large");
        if (data.length - start < this.#needed) break;
        this.listener.onMessage(data.subarray(start + PREFIX_BYTES, start + this.#needed));
      }
    } catch (error) {
      this.cancel(`the response is invalid: ${String(error)}`);
    }
    this.#bytes = data.length - start;
    if (this.#bytes > 0) this.#chunks.push(data.subarray(start));
  }
}
