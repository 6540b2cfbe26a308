// The status of a gRPC call, and the failure of an attempt that follows from it.

import type { IncomingHttpHeaders } from "node:http2";
import { unescape } from "node:querystring";
import { fromBinary } from "@bufbuild/protobuf";
import { anyUnpack } from "@bufbuild/protobuf/wkt";
import { Failure, isKnownReason } from "./failure.js";
import { type ErrorInfo, ErrorInfoSchema } from "./generated/google/rpc/error_details_pb.js";
import { StatusSchema } from "./generated/google/rpc/status_pb.js";

export const Code = { OK: 0, DEADLINE_EXCEEDED: 4, UNIMPLEMENTED: 12, UNAVAILABLE: 14 };

export interface Status {
  readonly code: number;
  readonly message: string;
  /** The trailers. There are none if the library has ended the call. */
  readonly headers: IncomingHttpHeaders;
  /** True if the status is the server's entire response. */
  readonly isRefusal?: boolean;
}

export function statusOf(headers: IncomingHttpHeaders): Status {
  return { code: Number(headers["grpc-status"]), message: unescape(String(headers["grpc-message"] ?? "the server has ended the call")), headers };
}

export function failureOf(address: string, status: Status, wasSent: boolean): Failure {
  const info = errorInfo(status);
  // The status code alone proves nothing, because proxies use the same codes after a request has run.
  const failure = info ? reportedFailure(address, { ...info, ...status }) : lostResponse(address, status, wasSent);
  failure.isWrongServer = "understudy-mismatch" in status.headers;
  return failure;
}

/** A reason of a later version counts like a lost response. */
export function reportedFailure(address: string, error: { code: number; reason: string; message: string; metadata: Record<string, string> }): Failure {
  const { code, reason, message, metadata } = error;
  return new Failure(reason, `${address}: ${message}`, isKnownReason(reason) ? metadata : { applied: "unknown" }, code === Code.DEADLINE_EXCEEDED, code === Code.UNIMPLEMENTED);
}

export function lostResponse(address: string, { code, message }: Pick<Status, "code" | "message">, wasSent: boolean): Failure {
  return new Failure("NO_RESPONSE", `${address}: ${message}`, { applied: wasSent ? "unknown" : "no" }, code === Code.DEADLINE_EXCEEDED, code === Code.UNIMPLEMENTED);
}

function errorInfo({ headers }: Status): ErrorInfo | undefined {
  try {
    const { details } = fromBinary(StatusSchema, Buffer.from(String(headers["grpc-status-details-bin"] ?? ""), "base64"));
    return details.map((detail) => anyUnpack(detail, ErrorInfoSchema)).find((info) => info?.domain === "understudy");
  } catch {
    // Corrupt details count as missing, which makes the outcome unknown.
    return undefined;
  }
}
