//! Follows the HTTP/2 frames in one direction of a connection (RFC 9113, section 4.1). Validating them is left to h2.

const HEADER_BYTES: usize = 9;
const TYPE_AT: usize = 3;
const FLAGS_AT: usize = 4;
const PING_BYTES: usize = HEADER_BYTES + 8;
/// The client's connection preface, which precedes its first frame.
const PREFACE_BYTES: usize = 24;

const DATA: u8 = 0x0;
const HEADERS: u8 = 0x1;
const PING: u8 = 0x6;
const CONTINUATION: u8 = 0x9;
/// No frame has this type, and a receiver must ignore frames of unknown types.
const IGNORED: u8 = 0xff;

const ACK: u8 = 0x1;
const END_HEADERS: u8 = 0x4;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Ping {
    pub payload: u64,
    pub is_ack: bool,
}

impl Ping {
    pub fn encode(self) -> [u8; PING_BYTES] {
        let mut frame = [0; PING_BYTES];
        frame[..=FLAGS_AT].copy_from_slice(&[0, 0, 8, PING, u8::from(self.is_ack)]);
        frame[HEADER_BYTES..].copy_from_slice(&self.payload.to_be_bytes());
        frame
    }
}

/// A position in a sequence of frames.
#[derive(Debug, Default)]
struct Cursor {
    /// The first bytes of the current frame, or of the last one while `offset` is 0.
    head: [u8; PING_BYTES],
    offset: usize,
}

impl Cursor {
    /// Consumes bytes up to the end of the current header or payload, and returns their number.
    fn advance(&mut self, bytes: &[u8]) -> usize {
        let end = match self.offset < HEADER_BYTES {
            true => HEADER_BYTES,
            false => self.frame_bytes(),
        };
        let count = bytes.len().min(end - self.offset);
        let head = self.head.iter_mut().skip(self.offset);
        head.zip(&bytes[..count]).for_each(|(to, from)| *to = *from);
        self.offset += count;
        if self.offset >= HEADER_BYTES && self.offset == self.frame_bytes() {
            self.offset = 0;
        }
        count
    }

    fn frame_bytes(&self) -> usize {
        HEADER_BYTES + u32::from_be_bytes([0, self.head[0], self.head[1], self.head[2]]) as usize
    }

    fn is_ping(&self) -> bool {
        self.head[TYPE_AT] == PING && self.frame_bytes() == PING_BYTES
    }
}

/// The frames that the client sends.
#[derive(Debug)]
pub struct Outbound {
    cursor: Cursor,
    preface_left: usize,
    at_boundary: bool,
}

impl Default for Outbound {
    fn default() -> Outbound {
        Outbound {
            cursor: Cursor::default(),
            preface_left: PREFACE_BYTES,
            at_boundary: false,
        }
    }
}

impl Outbound {
    /// Whether a frame may be inserted here: not before the first SETTINGS frame, inside a frame, or inside a header block.
    pub fn at_boundary(&self) -> bool {
        self.at_boundary
    }

    pub fn on_written(&mut self, bytes: &[u8]) {
        let preface = self.preface_left.min(bytes.len());
        self.preface_left -= preface;
        let mut rest = &bytes[preface..];
        while !rest.is_empty() {
            rest = &rest[self.cursor.advance(rest)..];
            let head = &self.cursor.head;
            let in_header_block = matches!(head[TYPE_AT], HEADERS | CONTINUATION)
                && head[FLAGS_AT] & END_HEADERS == 0;
            self.at_boundary = self.cursor.offset == 0 && !in_header_block;
        }
    }
}

/// The frames that the client receives.
#[derive(Debug, Default)]
pub struct Inbound {
    cursor: Cursor,
}

impl Inbound {
    /// Passes each ping to `on_ping`, and changes its type in place so that h2 skips it: h2 warns of each acknowledgement that it does not
    /// expect. Returns whether the bytes include a part of a response.
    pub fn on_read(&mut self, bytes: &mut [u8], mut on_ping: impl FnMut(Ping)) -> bool {
        let (mut at, mut has_response) = (0, false);
        while at < bytes.len() {
            let offset = self.cursor.offset;
            let count = self.cursor.advance(&bytes[at..]);
            if (offset..offset + count).contains(&TYPE_AT) && self.cursor.is_ping() {
                bytes[at + TYPE_AT - offset] = IGNORED;
            }
            let head = &self.cursor.head;
            has_response |= offset >= HEADER_BYTES && matches!(head[TYPE_AT], DATA | HEADERS);
            if self.cursor.offset == 0 && self.cursor.is_ping() {
                let payload = head.last_chunk().expect("a ping has 8 bytes of payload");
                on_ping(Ping {
                    payload: u64::from_be_bytes(*payload),
                    is_ack: head[FLAGS_AT] & ACK != 0,
                });
            }
            at += count;
        }
        has_response
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const SETTINGS: u8 = 0x4;

    fn frame(kind: u8, flags: u8, payload: &[u8]) -> Vec<u8> {
        let length = (payload.len() as u32).to_be_bytes();
        [&length[1..], &[kind, flags, 0, 0, 0, 1], payload].concat()
    }

    #[test]
    fn a_frame_is_inserted_only_between_frames_and_outside_header_blocks() {
        let parts = [
            (vec![b'P'; PREFACE_BYTES], false),
            (frame(SETTINGS, 0, &[]), true),
            (frame(HEADERS, 0, &[1; 30]), false),
            (frame(CONTINUATION, 0, &[1; 3]), false),
            (frame(CONTINUATION, END_HEADERS, &[1; 3]), true),
            (frame(DATA, 0, &[0; 70_000]), true),
        ];
        let mut outbound = Outbound::default();
        for (bytes, ends_at_boundary) in parts {
            for (at, byte) in bytes.iter().enumerate() {
                outbound.on_written(&[*byte]);
                let is_last = at + 1 == bytes.len();
                assert_eq!(outbound.at_boundary(), is_last && ends_at_boundary);
            }
        }
    }

    #[test]
    fn pings_are_found_and_hidden_however_the_bytes_are_split() {
        let pings = [(u64::MAX - 1, true), (7, false)];
        let pings = pings.map(|(payload, is_ack)| Ping { payload, is_ack });
        let lookalike = frame(DATA, 0, &pings[0].encode());
        let malformed = frame(PING, 0, &[1; 9]);
        let stream = |kind: u8| {
            let [mut first, mut second] = pings.map(Ping::encode);
            (first[TYPE_AT], second[TYPE_AT]) = (kind, kind);
            let empty = frame(SETTINGS, ACK, &[]);
            [&first[..], &empty, &lookalike, &malformed, &second].concat()
        };
        for size in 1..=stream(PING).len() {
            let (mut inbound, mut bytes, mut found) = (Inbound::default(), stream(PING), vec![]);
            for chunk in bytes.chunks_mut(size) {
                inbound.on_read(chunk, |ping| found.push(ping));
            }
            assert_eq!((bytes, found), (stream(IGNORED), pings.to_vec()), "{size}");
        }
    }

    #[test]
    fn only_responses_count_as_responses() {
        let mut inbound = Inbound::default();
        assert!(inbound.on_read(&mut frame(DATA, 0, &[1]), drop));
        assert!(!inbound.on_read(&mut frame(PING, ACK, &[0; 8]), drop));
        assert!(!inbound.on_read(&mut frame(SETTINGS, 0, &[0; 6]), drop));
    }
}
