// Converts a gRPC status into the failure of an attempt.

import { fromBinary } from "@bufbuild/protobuf";
import { anyUnpack } from "@bufbuild/protobuf/wkt";
import { type ServiceError, status } from "@grpc/grpc-js";
import { Failure, isKnownReason } from "./failure.js";
import { type ErrorInfo, ErrorInfoSchema } from "./generated/google/rpc/error_details_pb.js";
import { StatusSchema } from "./generated/google/rpc/status_pb.js";

export function failureOf(address: string, error: ServiceError): Failure {
  const message = `${address}: ${error.details}`;
  const timedOut = error.code === status.DEADLINE_EXCEEDED;
  const unimplemented = error.code === status.UNIMPLEMENTED;
  const info = errorInfo(error);
  if (info) {
    // A reason of a later version counts like a lost response.
    const metadata = isKnownReason(info.reason) ? info.metadata : { applied: "unknown" };
    return new Failure(info.reason, message, metadata, timedOut, unimplemented);
  }
  // The status code alone proves nothing, because proxies and gRPC itself use the same codes after a request has run.
  return new Failure("NO_RESPONSE", message, { applied: "unknown" }, timedOut, unimplemented);
}

function errorInfo(error: ServiceError): ErrorInfo | undefined {
  const [encoded] = error.metadata.get("grpc-status-details-bin");
  if (!(encoded instanceof Uint8Array)) return undefined;
  try {
    const { details } = fromBinary(StatusSchema, encoded);
    return details.map((detail) => anyUnpack(detail, ErrorInfoSchema)).find((info) => info?.domain === "understudy");
  } catch {
    // Corrupt details count as missing, which makes the outcome unknown.
    return undefined;
  }
}
