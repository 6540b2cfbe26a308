// Calls a function from several loops, each with one call in flight.

export const CALLERS = 16;
export const VALUE = Buffer.alloc(256);

/** Returns the calls per second, and this process's CPU time for each call. Each caller cycles through its own `keys`. */
export async function measure(call, seconds, callers = CALLERS, keys = 1000) {
  const [start, cpu] = [performance.now(), process.cpuUsage()];
  let [total, isOver] = [0, false];
  globalThis.setTimeout(() => (isOver = true), seconds * 1000);
  const repeat = async (_, caller) => {
    for (let count = 0; !isOver; count++, total++) await call(`${caller}/${count % keys}`);
  };
  await Promise.all(Array.from({ length: callers }, repeat));
  const { user, system } = process.cpuUsage(cpu);
  return { rate: (total * 1000) / (performance.now() - start), cpuUs: (user + system) / total };
}
