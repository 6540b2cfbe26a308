//! The bytes of a frame, and of the mark that says where one begins.
//!
//! ```text
//! frame   number (8) | length (4) | crc32c of the payload (4) | crc32c of the salt and of these three (4) | payload | zeros to a whole block
//! mark    salt (8) | number (8) | file (1) | offset (8)
//! ```
//!
//! Numbers are big-endian. The salt is drawn for each journal, so that neither a user's value nor another store's file passes for a frame.

use bytes::{Buf, BufMut};
use ring::rand::{SystemRandom, generate};
use std::io;

/// The alignment of frames, which is part of the format. Most disks accept direct writes of this size; `file.rs` handles the others.
pub const BLOCK_BYTES: usize = 4096;
pub(super) const HEAD_BYTES: usize = 20;
const MARK_BYTES: usize = 25;

type Salt = [u8; 8];

/// Where a frame begins, or will, unless it is the first of the other file.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Mark {
    pub(super) salt: Salt,
    /// From 1 on.
    pub(super) number: u64,
    /// 0 or 1.
    pub(super) file: usize,
    pub(super) offset: u64,
}

impl Mark {
    /// Of a new journal.
    pub(super) fn first() -> io::Result<Mark> {
        let salt = generate(&SystemRandom::new());
        let salt = salt.map_err(|_| io::Error::other("the system gives no random numbers"))?;
        Ok(Mark {
            salt: salt.expose(),
            number: 1,
            file: 0,
            offset: 0,
        })
    }

    /// That frame stands here.
    pub(super) fn after(self, head: &Head) -> Mark {
        Mark {
            number: self.number + 1,
            offset: self.offset + head.frame_bytes(),
            ..self
        }
    }

    pub(super) fn in_other_file(self) -> Mark {
        Mark {
            file: 1 - self.file,
            offset: 0,
            ..self
        }
    }

    pub fn encode(&self) -> [u8; MARK_BYTES] {
        let mut bytes = [0; MARK_BYTES];
        let mut out = &mut bytes[..];
        out.put_slice(&self.salt);
        out.put_u64(self.number);
        out.put_u8(self.file as u8);
        out.put_u64(self.offset);
        bytes
    }

    /// `None`: that is no mark.
    pub fn decode(bytes: &[u8]) -> Option<Mark> {
        let (salt, mut rest) = bytes.split_first_chunk()?;
        if bytes.len() != MARK_BYTES {
            return None;
        }
        let mark = Mark {
            salt: *salt,
            number: rest.get_u64(),
            file: usize::from(rest.get_u8()),
            offset: rest.get_u64(),
        };
        let counts = |number: u64| i64::try_from(number).is_ok();
        let is_placed = mark.file < 2 && mark.offset.is_multiple_of(BLOCK_BYTES as u64);
        (is_placed && counts(mark.offset) && mark.number > 0 && counts(mark.number)).then_some(mark)
    }
}

/// What a frame begins with.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) struct Head {
    pub number: u64,
    pub length: u32,
    checksum: u32,
}

impl Head {
    pub fn of(number: u64, payload: &[u8]) -> io::Result<Head> {
        Ok(Head {
            number,
            length: u32::try_from(payload.len()).map_err(io::Error::other)?,
            checksum: crc32c::crc32c(payload),
        })
    }

    pub fn is_of(&self, payload: &[u8]) -> bool {
        Head::of(self.number, payload).is_ok_and(|head| head == *self)
    }

    fn frame_bytes(&self) -> u64 {
        (HEAD_BYTES as u64 + u64::from(self.length)).next_multiple_of(BLOCK_BYTES as u64)
    }

    pub fn encode(&self, salt: Salt) -> [u8; HEAD_BYTES] {
        let mut bytes = [0; HEAD_BYTES];
        let (fields, mut checksum) = bytes.split_at_mut(HEAD_BYTES - 4);
        let mut out = &mut *fields;
        out.put_u64(self.number);
        out.put_u32(self.length);
        out.put_u32(self.checksum);
        checksum.put_u32(crc32c::crc32c_append(crc32c::crc32c(&salt), fields));
        bytes
    }

    /// What a block begins with. `None`: no frame of this journal.
    pub fn decode(block: &[u8], salt: Salt) -> Option<Head> {
        let bytes: &[u8; HEAD_BYTES] = block.first_chunk()?;
        let mut rest = &bytes[..];
        let head = Head {
            number: rest.get_u64(),
            length: rest.get_u32(),
            checksum: rest.get_u32(),
        };
        (head.number > 0 && head.encode(salt) == *bytes).then_some(head)
    }
}
