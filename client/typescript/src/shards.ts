// Maps a key to its shard, in the same way as the servers.

const CRC32C_TABLE = Uint32Array.from({ length: 256 }, (_, byte) => {
  let crc = byte;
  for (let bit = 0; bit < 8; bit++) crc = crc & 1 ? 0x82f63b78 ^ (crc >>> 1) : crc >>> 1;
  return crc;
});

/** The shard depends on the text between the first `{` and the next `}`, or on the entire key if there is no such text. */
export function shardIndex(key: Buffer, shardCount: number): number {
  const open = key.indexOf("{");
  const close = open < 0 ? -1 : key.indexOf("}", open);
  let crc = ~0;
  for (const byte of close > open + 1 ? key.subarray(open + 1, close) : key) crc = (CRC32C_TABLE[(crc ^ byte) & 0xff] ?? 0) ^ (crc >>> 8);
  return (~crc >>> 0) % shardCount;
}
