// The hook with which the test fixture loses the response of a write. A diagnostics channel reaches every client of the thread,
// even if a test runner has loaded this package several times.

import { channel } from "node:diagnostics_channel";

/** The message for each response to a write. A subscriber sets `isLost`. */
export interface WriteResponse {
  readonly namespace: string;
  readonly keys: readonly Buffer[];
  isLost: boolean;
}

export const WRITE_RESPONSES = "understudy-client:write-response";
const writeResponses = channel(WRITE_RESPONSES);

export function isResponseLost(namespace: string, keys: readonly Buffer[]): boolean {
  if (!writeResponses.hasSubscribers) return false;
  const response: WriteResponse = { namespace, keys, isLost: false };
  writeResponses.publish(response);
  return response.isLost;
}
