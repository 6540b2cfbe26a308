//! Decodes text files with a byte order mark or in UTF-16 into plain UTF-8.
//!
//! Invalid input is never repaired: it becomes a byte that is invalid in UTF-8, so that the line's reader rejects it.

use std::io::{self, BufRead, Read};

/// A byte that never occurs in UTF-8.
const INVALID_BYTE: u8 = 0xff;

#[derive(Debug)]
pub struct TextInput<R> {
    input: R,
    encoding: TextEncoding,
    /// The decoded bytes, of which the first `read` are consumed.
    ready: Vec<u8>,
    read: usize,
}

#[derive(Clone, Copy, Debug)]
enum TextEncoding {
    /// The encoding is not detected yet.
    New,
    Utf8,
    Utf16 {
        big_endian: bool,
        /// The first byte of a code unit whose second byte has not arrived.
        half: Option<u8>,
        /// The high half of a surrogate pair.
        high: Option<u16>,
    },
}

impl<R: BufRead> TextInput<R> {
    pub fn new(input: R) -> TextInput<R> {
        TextInput {
            input,
            encoding: TextEncoding::New,
            ready: Vec::new(),
            read: 0,
        }
    }

    fn detect(&mut self) -> io::Result<()> {
        let mut head = Vec::new();
        (&mut self.input).take(4).read_to_end(&mut head)?;
        let utf16 = |big_endian| TextEncoding::Utf16 {
            big_endian,
            half: None,
            high: None,
        };
        // Without a byte order mark, UTF-16 is detected by its zero bytes, because these files start with an ASCII
        // character.
        let (encoding, mark) = match head.as_slice() {
            [0xff, 0xfe, 0, 0] | [0, 0, 0xfe, 0xff] => {
                return Err(unsupported("it is UTF-32; save it as UTF-8"));
            }
            [0xef, 0xbb, 0xbf, ..] => (TextEncoding::Utf8, 3),
            [0xff, 0xfe, ..] => (utf16(false), 2),
            [0xfe, 0xff, ..] => (utf16(true), 2),
            [b'P', b'K', 3, 4] => {
                let why = "it is a zip file, as workbooks are; save the sheet as CSV";
                return Err(unsupported(why));
            }
            [0x1f, 0x8b, ..] => return Err(unsupported("it is compressed; unpack it first")),
            [first, 0, ..] if *first > 0 => (utf16(false), 0),
            [0, second, ..] if *second > 0 => (utf16(true), 0),
            _ => (TextEncoding::Utf8, 0),
        };
        self.encoding = encoding;
        match encoding {
            TextEncoding::Utf16 { .. } => self.decode(&head[mark..]),
            _ => self.ready.extend(&head[mark..]),
        }
        Ok(())
    }

    fn decode(&mut self, bytes: &[u8]) {
        let TextEncoding::Utf16 {
            big_endian,
            half,
            high,
        } = &mut self.encoding
        else {
            return;
        };
        for byte in bytes {
            let Some(first) = half.take() else {
                *half = Some(*byte);
                continue;
            };
            let unit = match *big_endian {
                true => u16::from_be_bytes([first, *byte]),
                false => u16::from_le_bytes([first, *byte]),
            };
            let before = high.take();
            if matches!(unit, 0xd800..=0xdbff) {
                self.ready.extend(before.map(|_| INVALID_BYTE));
                *high = Some(unit);
                continue;
            }
            let units = before.into_iter().chain([unit]);
            for character in char::decode_utf16(units) {
                match character {
                    Ok(character) => {
                        let mut bytes = [0; 4];
                        self.ready.extend(character.encode_utf8(&mut bytes).bytes());
                    }
                    Err(_) => self.ready.push(INVALID_BYTE),
                }
            }
        }
    }

    /// Emits an invalid byte if the file ends within a character.
    fn end(&mut self) {
        if let TextEncoding::Utf16 { half, high, .. } = &mut self.encoding
            && (half.take().is_some() | high.take().is_some())
        {
            self.ready.push(INVALID_BYTE);
        }
    }
}

fn unsupported(why: &str) -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, why)
}

impl<R: BufRead> BufRead for TextInput<R> {
    fn fill_buf(&mut self) -> io::Result<&[u8]> {
        if matches!(self.encoding, TextEncoding::New) {
            self.detect()?;
        }
        if self.read == self.ready.len() {
            self.ready.clear();
            self.read = 0;
            if matches!(self.encoding, TextEncoding::Utf8) {
                return self.input.fill_buf();
            }
            while self.ready.is_empty() {
                let bytes = self.input.fill_buf()?.to_vec();
                if bytes.is_empty() {
                    self.end();
                    break;
                }
                self.decode(&bytes);
                self.input.consume(bytes.len());
            }
        }
        Ok(&self.ready[self.read..])
    }

    fn consume(&mut self, bytes: usize) {
        match self.read < self.ready.len() {
            true => self.read += bytes,
            false => self.input.consume(bytes),
        }
    }
}

impl<R: BufRead> Read for TextInput<R> {
    fn read(&mut self, into: &mut [u8]) -> io::Result<usize> {
        let count = self.fill_buf()?.read(into)?;
        self.consume(count);
        Ok(count)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use rand::{RngExt, SeedableRng};
    use rand_chacha::ChaCha8Rng;

    /// Reads in pieces of the given size, as from a pipe.
    fn read(bytes: &[u8], piece: usize) -> Vec<u8> {
        let mut text = Vec::new();
        let from = io::BufReader::with_capacity(piece, bytes);
        TextInput::new(from).read_to_end(&mut text).unwrap();
        text
    }

    fn utf16(text: &str, big_endian: bool) -> Vec<u8> {
        let bytes = |unit: u16| match big_endian {
            true => unit.to_be_bytes(),
            false => unit.to_le_bytes(),
        };
        text.encode_utf16().flat_map(bytes).collect()
    }

    #[test]
    fn the_same_text_comes_out_of_every_encoding_and_every_size_of_piece() {
        let mut rng = ChaCha8Rng::seed_from_u64(1);
        let letters: Vec<char> = "{a\u{1}\n\r ü€😀\u{10ffff}".chars().collect();
        for _ in 0..300 {
            let length = rng.random_range(0..40);
            let letter = |_| letters[rng.random_range(0..letters.len())];
            // The first character is ASCII, because nothing else identifies UTF-16 without a byte order mark.
            let text: String = "{".chars().chain((0..length).map(letter)).collect();
            let piece = rng.random_range(1..9);
            let marked = format!("\u{feff}{text}");
            for bytes in [
                text.clone().into_bytes(),
                marked.clone().into_bytes(),
                utf16(&marked, false),
                utf16(&marked, true),
                utf16(&text, false),
                utf16(&text, true),
            ] {
                assert_eq!(read(&bytes, piece), text.as_bytes(), "{bytes:?}");
            }
        }
    }

    #[test]
    fn invalid_text_stays_invalid() {
        let refused = |units: &[u16]| {
            let bytes: Vec<u8> = units.iter().flat_map(|unit| unit.to_le_bytes()).collect();
            assert!(String::from_utf8(read(&bytes, 3)).is_err(), "{units:x?}");
        };
        refused(&[0xfeff, 0xd83d]);
        refused(&[0xfeff, 0xd83d, 0x41]);
        refused(&[0xfeff, 0xd83d, 0xd83d, 0xde00]);
        refused(&[0xfeff, 0xde00]);
        assert!(
            String::from_utf8(read(b"\xff\xfea\0b", 8)).is_err(),
            "half a unit"
        );
        assert_eq!(read(b"caf\xe9", 2), b"caf\xe9");
        let others: [(&[u8], &str); 3] = [
            (b"\xff\xfe\0\0a\0\0\0", "UTF-32"),
            (b"PK\x03\x04\x14\0", "workbooks"),
            (b"\x1f\x8b\x08\0", "compressed"),
        ];
        for (bytes, what) in others {
            let error = TextInput::new(bytes).read(&mut [0; 9]).unwrap_err();
            assert!(error.to_string().contains(what), "{error}");
        }
        assert_eq!(read(b"", 1), b"");
    }
}
