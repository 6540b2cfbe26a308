//! Maps a key to a shard of its namespace. Clients and nodes share this computation.

/// The prefix of the *anchor*, a key that a transaction only tests. As its smallest key, the anchor chooses the shard that
/// coordinates the transaction, and so remembers its idempotency key. Testing an anchor needs no grant.
pub const ANCHOR_PREFIX: &[u8] = b"\0\0\0\0\0\0\0\0\0\0\0\0\0\0\0\0understudy/";

/// Returns the part of a key that decides its shard. As in Redis Cluster, this is the text between the first `{` and
/// the next `}` if that is not empty, and otherwise the entire key.
pub fn tag(key: &[u8]) -> &[u8] {
    in_braces(key).unwrap_or(key)
}

fn in_braces(key: &[u8]) -> Option<&[u8]> {
    let open = key.iter().position(|b| *b == b'{')?;
    let rest = &key[open + 1..];
    let length = rest.iter().position(|b| *b == b'}')?;
    (length > 0).then(|| &rest[..length])
}

/// Returns the shard that has all keys with this prefix, or `None` if they may be in any shard.
pub fn shard_of_prefix(prefix: &[u8], shards: u32) -> Option<u32> {
    match shards {
        1 => Some(0),
        _ => in_braces(prefix).map(|tag| crc32c::crc32c(tag) % shards),
    }
}

/// `crc32c(tag or whole key) mod shards`; `shards` is the number of shards of the namespace, at least 1.
pub fn shard_index(key: &[u8], shards: u32) -> u32 {
    assert!(shards > 0, "a namespace has at least one shard");
    crc32c::crc32c(tag(key)) % shards
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_tag_is_the_text_between_the_first_braces() {
        assert_eq!(tag(b"user{7}:name"), b"7");
        assert_eq!(tag(b"user{}:name"), b"user{}:name");
        assert_eq!(tag(b"{a}{b}"), b"a");
        assert_eq!(tag(b"a}b{c"), b"a}b{c");
        assert_eq!(shard_index(b"x{t}1", 16), shard_index(b"y{t}2", 16));
        assert_eq!(
            shard_of_prefix(b"x{t}", 16),
            Some(shard_index(b"x{t}1", 16))
        );
        assert_eq!(
            [shard_of_prefix(b"x{t", 16), shard_of_prefix(b"x", 16)],
            [None, None]
        );
        assert_eq!(shard_of_prefix(b"x", 1), Some(0));
    }

    #[test]
    fn the_shard_is_crc32c_modulo_shards() {
        // crc32c("123456789") = 0xe3069283 (RFC 3720, appendix B.4 family of vectors)
        assert_eq!(shard_index(b"123456789", u32::MAX), 0xe306_9283);
    }
}
