// The real clocks and timers. A test's fake ones would stop retries and renewals, while the cluster's time goes on.

import { Socket } from "node:net";
import { performance } from "node:perf_hooks";
import timers from "node:timers";
import { runInNewContext } from "node:vm";

const { setTimeout, setImmediate } = timers;
/** False if a test framework had replaced the function before this module was loaded. */
const isReal = (timer: { name: string }, name: string) => timer.name === name && !("clock" in timer);

/** Returns the monotonic time in milliseconds. */
export const now = performance.now.bind(performance);

/** The time of day, which also advances while the machine is suspended. A new context has the original `Date`. */
export const wallClock = { now: runInNewContext("Date.now") as () => number };

/** Starts a timer, which `close` cancels. */
export const startTimer: (callback: () => void, delayMs: number) => NodeJS.Timeout = isReal(setTimeout, "setTimeout") ? setTimeout : socketTimer;

/** Calls the function at the end of this turn of the event loop. */
export const afterTurn: (callback: () => void) => unknown = isReal(setImmediate, "setImmediate") ? setImmediate : (callback) => Promise.resolve().then(callback);

/** Node.js creates the idle timer of a socket without the functions that tests replace. */
function socketTimer(callback: () => void, delayMs: number): NodeJS.Timeout {
  const socket = new Socket().setTimeout(Math.max(delayMs, 1), callback);
  const fields = Object.getOwnPropertySymbols(socket).map((symbol) => Reflect.get(socket, symbol) as Partial<NodeJS.Timeout> | null | undefined);
  return (fields.find((field) => field?.refresh) as NodeJS.Timeout).ref();
}
