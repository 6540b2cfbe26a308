//! Recognises executable files by their content, because file modes are not published to subscribers.

use std::fs::File;
use std::io::{self, Read};
use std::path::Path;

/// The magic numbers of a script and of a Linux executable.
const MAGIC_NUMBERS: [&[u8]; 2] = [b"#!", b"\x7fELF"];
const MAGIC_BYTES: u64 = 4;

pub fn begins_program(content: &[u8]) -> bool {
    let mut beginnings = MAGIC_NUMBERS.iter();
    beginnings.any(|beginning| content.starts_with(beginning))
}

pub fn is_program(path: &Path) -> io::Result<bool> {
    let mut beginning = Vec::new();
    File::open(path)?
        .take(MAGIC_BYTES)
        .read_to_end(&mut beginning)?;
    Ok(begins_program(&beginning))
}
