// Maps a key to its shard, in the same way as the servers.

const CRC32C_TABLE = Uint32Array.from({ length: 256 }, (_, byte) => {
  let crc = byte;
  for (let bit = 0; bit < 8; bit++) crc = crc & 1 ? 0x82f63b78 ^ (crc >>> 1) : crc >>> 1;
  return crc;
});

/** On a short key, it is several times faster than the method of `Buffer`. */
const indexOf = (key: Buffer, byte: number, from: number) => Uint8Array.prototype.indexOf.call(key, byte, from);

export function crc32c(bytes: Uint8Array): number {
  let crc = ~0;
  for (let index = 0; index < bytes.length; index++) crc = (CRC32C_TABLE[(crc ^ (bytes[index] ?? 0)) & 0xff] ?? 0) ^ (crc >>> 8);
  return ~crc >>> 0;
}

/** The shard depends on the key's tag, or on the entire key if it has none. */
export function shardIndex(key: Buffer, shardCount: number): number {
  return crc32c(tagOf(key) ?? key) % shardCount;
}

/** Returns the shards that can have keys with the prefix, in ascending order. */
export function shardsOfPrefix(prefix: Buffer, shardCount: number): number[] {
  return tagOf(prefix) ? [shardIndex(prefix, shardCount)] : Array.from({ length: shardCount }, (_, shard) => shard);
}

/** Returns the text between the first `{` and the next `}`, unless it is empty. */
function tagOf(key: Buffer): Buffer | undefined {
  const open = indexOf(key, 0x7b, 0);
  const close = open < 0 ? -1 : indexOf(key, 0x7d, open);
  return close > open + 1 ? key.subarray(open + 1, close) : undefined;
}
