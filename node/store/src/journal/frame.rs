//! The encoding of journal frames, and of the checkpoint that points to a frame.
//!
//! ```text
//! frame       number (8) | length (4) | crc32c of the payload (4) | crc32c of the salt and these three (4) | payload |
//!             padding of any content
//! checkpoint  salt (8) | number (8) | file (1) | offset (8)
//! ```
//!
//! Numbers are big-endian, and frames are padded to whole blocks. Each journal has a random salt, so that neither a
//! user's value nor another store's file can be mistaken for a frame.

use bytes::{Buf, BufMut};
use ring::rand::{SystemRandom, generate};
use std::io;

/// The alignment of frames, which is part of the format. Most disks accept direct writes of this size; `file.rs` handles the others.
pub const BLOCK_BYTES: usize = 4096;
pub(super) const HEADER_BYTES: usize = 20;
const CHECKPOINT_BYTES: usize = 25;

type Salt = [u8; 8];

/// A position in the journal. The frame with this number starts here, or else at the start of the other file.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Checkpoint {
    pub(super) salt: Salt,
    /// The frame number, starting at 1.
    pub(super) number: u64,
    /// 0 or 1.
    pub(super) file: usize,
    pub(super) offset: u64,
}

impl Checkpoint {
    /// Returns the start of a new journal, with a new salt.
    pub(super) fn first() -> io::Result<Checkpoint> {
        let salt = generate(&SystemRandom::new());
        let salt =
            salt.map_err(|_| io::Error::other("the system's random number generator failed"))?;
        Ok(Checkpoint {
            salt: salt.expose(),
            number: 1,
            file: 0,
            offset: 0,
        })
    }

    /// Returns the position after the frame with this header.
    pub(super) fn after(self, head: &Header) -> Checkpoint {
        Checkpoint {
            number: self.number + 1,
            offset: self.offset + head.frame_bytes(),
            ..self
        }
    }

    pub(super) fn in_other_file(self) -> Checkpoint {
        Checkpoint {
            file: 1 - self.file,
            offset: 0,
            ..self
        }
    }

    pub fn encode(&self) -> [u8; CHECKPOINT_BYTES] {
        let mut bytes = [0; CHECKPOINT_BYTES];
        let mut out = &mut bytes[..];
        out.put_slice(&self.salt);
        out.put_u64(self.number);
        out.put_u8(self.file as u8);
        out.put_u64(self.offset);
        bytes
    }

    /// Returns `None` if the bytes are not a valid checkpoint.
    pub fn decode(bytes: &[u8]) -> Option<Checkpoint> {
        let (salt, mut rest) = bytes.split_first_chunk()?;
        if bytes.len() != CHECKPOINT_BYTES {
            return None;
        }
        let decoded = Checkpoint {
            salt: *salt,
            number: rest.get_u64(),
            file: usize::from(rest.get_u8()),
            offset: rest.get_u64(),
        };
        let fits = |number: u64| i64::try_from(number).is_ok();
        let is_valid = decoded.file < 2 && decoded.offset.is_multiple_of(BLOCK_BYTES as u64);
        (is_valid && fits(decoded.offset) && decoded.number > 0 && fits(decoded.number))
            .then_some(decoded)
    }
}

/// The header of a frame.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) struct Header {
    pub number: u64,
    pub length: u32,
    checksum: u32,
}

impl Header {
    pub fn new(number: u64, payload: &[u8]) -> io::Result<Header> {
        Ok(Header {
            number,
            length: u32::try_from(payload.len()).map_err(io::Error::other)?,
            checksum: crc32c::crc32c(payload),
        })
    }

    pub fn matches(&self, payload: &[u8]) -> bool {
        Header::new(self.number, payload).is_ok_and(|head| head == *self)
    }

    fn frame_bytes(&self) -> u64 {
        (HEADER_BYTES as u64 + u64::from(self.length)).next_multiple_of(BLOCK_BYTES as u64)
    }

    pub fn encode(&self, salt: Salt) -> [u8; HEADER_BYTES] {
        let mut bytes = [0; HEADER_BYTES];
        let (fields, mut checksum) = bytes.split_at_mut(HEADER_BYTES - 4);
        let mut out = &mut *fields;
        out.put_u64(self.number);
        out.put_u32(self.length);
        out.put_u32(self.checksum);
        checksum.put_u32(crc32c::crc32c_append(crc32c::crc32c(&salt), fields));
        bytes
    }

    /// Decodes the header at the start of a block. Returns `None` if no frame of this journal starts there.
    pub fn decode(block: &[u8], salt: Salt) -> Option<Header> {
        let bytes: &[u8; HEADER_BYTES] = block.first_chunk()?;
        let mut rest = &bytes[..];
        let head = Header {
            number: rest.get_u64(),
            length: rest.get_u32(),
            checksum: rest.get_u32(),
        };
        (head.number > 0 && head.encode(salt) == *bytes).then_some(head)
    }
}
