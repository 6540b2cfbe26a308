// Log positions, and their text form `epoch.version`.

/** The position of a record in a shard's log. The protocol calls it a pair. */
export interface Position {
  readonly epoch: bigint;
  readonly version: bigint;
}

/** The position before the first record. */
export const START: Position = Object.freeze({ epoch: 0n, version: 0n });

/** Orders two positions of one shard. The result is negative if `a` is earlier, and 0 if both are equal. */
export function comparePositions(a: Position, b: Position): number {
  return Math.sign(Number(a.epoch === b.epoch ? a.version - b.version : a.epoch - b.epoch));
}

export function toPosition(pair = START): Position {
  return { epoch: pair.epoch, version: pair.version };
}

export function isPosition(input: unknown): input is Position {
  const isUint64 = (value: unknown) => typeof value === "bigint" && BigInt.asUintN(64, value) === value;
  const { epoch, version } = (input ?? {}) as Partial<Position>;
  return isUint64(epoch) && isUint64(version);
}

export function formatPosition(position: Position): string {
  return `${position.epoch}.${position.version}`;
}

export function parsePosition(text: string): Position | undefined {
  const [, epoch, version] = /^(\d{1,20})\.(\d{1,20})$/.exec(text) ?? [];
  if (epoch === undefined || version === undefined) return undefined;
  const position = { epoch: BigInt(epoch), version: BigInt(version) };
  return isPosition(position) ? position : undefined;
}
