// Merges endless async generators in the order in which their values arrive.

/**
 * Each source is at most one value ahead of the reader, and the first error ends the merge. The function avoids
 * `Promise.race`, which would leak a reaction on every idle source for each value.
 */
export async function* merge<T>(sources: readonly AsyncGenerator<T, never>[]): AsyncGenerator<T, never> {
  const arrived: { source: AsyncGenerator<T, never>; result: Promise<IteratorResult<T, never>> }[] = [];
  let wake: (() => void) | undefined;
  const pull = (source: AsyncGenerator<T, never>) => {
    const result = source.next();
    const onSettled = () => {
      arrived.push({ source, result });
      wake?.();
    };
    result.then(onSettled, onSettled);
  };
  sources.forEach(pull);
  for (;;) {
    const next = arrived.shift();
    if (next) {
      yield (await next.result).value;
      pull(next.source);
    } else {
      await new Promise<void>((resolve) => (wake = resolve));
    }
  }
}
