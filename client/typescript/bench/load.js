// Calls a function from 16 loops, each with one call in flight.

export const CALLERS = 16;
export const VALUE = Buffer.alloc(256);

/** Each caller cycles through its own `keys`. */
export async function callsPerSecond(call, seconds, keys = 1000) {
  const start = performance.now();
  let total = 0;
  const repeat = async (_, caller) => {
    for (let count = 0; performance.now() < start + seconds * 1000; count++, total++) await call(`${caller}/${count % keys}`);
  };
  await Promise.all(Array.from({ length: CALLERS }, repeat));
  return (total * 1000) / (performance.now() - start);
}
