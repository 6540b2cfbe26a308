//! The record of a put, which has the same bytes in the log and between nodes.
//!
//! ```text
//! checksum u32 | client u128 | sequence u64 | answered_upto u64 | version u64 | key | value | old value
//! ```
//!
//! The last three fields each start with a length, a u32. The checksum is a CRC32C that continues that of the primary's previous record.

use bytes::{Buf, BufMut};

const CHECKSUM_BYTES: usize = size_of::<u32>();

#[derive(Debug, PartialEq)]
pub struct Record<'a> {
    pub client: u128,
    pub sequence: u64,
    /// The client has the responses up to this sequence number, and will not retry those requests.
    pub answered_upto: u64,
    pub version: u64,
    pub key: &'a [u8],
    pub value: &'a [u8],
}

impl<'a> Record<'a> {
    /// Appends the record to `out`, and advances `checksum`.
    pub fn encode(&self, old_value: &[u8], checksum: &mut u32, out: &mut Vec<u8>) {
        let start = out.len();
        out.put_u32(0);
        out.put_u128(self.client);
        out.put_u64(self.sequence);
        out.put_u64(self.answered_upto);
        out.put_u64(self.version);
        for field in [self.key, self.value, old_value] {
            out.put_u32(field.len() as u32);
            out.put_slice(field);
        }
        let (stored, body) = out[start..].split_at_mut(CHECKSUM_BYTES);
        *checksum = crc32c::crc32c_append(*checksum, body);
        stored.copy_from_slice(&checksum.to_be_bytes());
    }

    /// Takes the first record of `input`, and advances `checksum`. Returns `None` if the record is truncated or corrupt.
    pub fn decode(input: &mut &'a [u8], checksum: &mut u32) -> Option<Record<'a>> {
        let stored = input.try_get_u32().ok()?;
        let body = *input;
        let record = Record {
            client: input.try_get_u128().ok()?,
            sequence: input.try_get_u64().ok()?,
            answered_upto: input.try_get_u64().ok()?,
            version: input.try_get_u64().ok()?,
            key: take_field(input)?,
            value: take_field(input)?,
        };
        let _old_value = take_field(input)?;
        *checksum = crc32c::crc32c_append(*checksum, &body[..body.len() - input.len()]);
        (*checksum == stored).then_some(record)
    }
}

fn take_field<'a>(input: &mut &'a [u8]) -> Option<&'a [u8]> {
    let length = input.try_get_u32().ok()?;
    input.split_off(..length as usize)
}

#[cfg(test)]
mod tests {
    use super::*;
    use rand::{RngExt, SeedableRng};

    #[test]
    fn a_record_decodes_unless_it_is_truncated_or_corrupt() {
        let mut rng = rand_chacha::ChaCha8Rng::seed_from_u64(1);
        for _ in 0..1_000 {
            let [key, value, old] = [(); 3].map(|()| vec![rng.random(); rng.random_range(0..40)]);
            let record = Record {
                client: rng.random(),
                sequence: rng.random(),
                answered_upto: rng.random(),
                version: rng.random(),
                key: &key,
                value: &value,
            };
            let mut bytes = Vec::new();
            record.encode(&old, &mut 7, &mut bytes);
            assert_eq!(Record::decode(&mut &bytes[..], &mut 7), Some(record));
            assert_eq!(Record::decode(&mut &bytes[..], &mut 8), None);
            let index = rng.random_range(0..bytes.len());
            assert_eq!(Record::decode(&mut &bytes[..index], &mut 7), None);
            bytes[index] ^= 1 << rng.random_range(0..8);
            assert_eq!(Record::decode(&mut &bytes[..], &mut 7), None);
        }
    }
}
