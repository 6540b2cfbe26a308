// Access to the library's own wall clock, which ignores `Date`.

const { wallClock } = await import(new URL("clock.js", import.meta.resolve("understudy-client")));

/** Returns a function that moves the wall clock forward, as a suspension of the machine does. */
export function mockWallClock(t) {
  let offsetMs = 0;
  t.mock.method(wallClock, "now", () => Date.now() + offsetMs);
  return (ms) => (offsetMs += ms);
}
