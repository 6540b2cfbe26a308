//! The subset of RESP, the Redis protocol, that the loads need: commands and replies.

use anyhow::{bail, ensure};

/// The maximum length of a reply's first line.
const LINE_BYTES_MAX: usize = 64 * 1024;

/// Appends a command.
pub fn command(out: &mut Vec<u8>, args: &[&[u8]]) {
    length(out, b'*', args.len());
    for arg in args {
        length(out, b'$', arg.len());
        out.extend_from_slice(arg);
        out.extend_from_slice(b"\r\n");
    }
}

fn length(out: &mut Vec<u8>, kind: u8, length: usize) {
    use std::io::Write;
    out.push(kind);
    write!(out, "{length}\r\n").expect("writing to a Vec cannot fail");
}

#[derive(Debug, PartialEq, Eq)]
pub enum Reply<'a> {
    Line(&'a [u8]),
    Number(i64),
    /// A bulk string, or `None` for nil.
    Value(Option<&'a [u8]>),
    /// The start of an array. Its elements follow as this many replies.
    Array(i64),
}

/// Parses the first reply, and returns it with its length in bytes, or `None` if it is incomplete. An error reply is returned as `Err`.
pub fn reply(bytes: &[u8]) -> anyhow::Result<Option<(Reply<'_>, usize)>> {
    let Some(end) = bytes.windows(2).position(|two| two == b"\r\n") else {
        ensure!(
            bytes.len() <= LINE_BYTES_MAX,
            "the first line of a reply is too long"
        );
        return Ok(None);
    };
    let (kind, line, next) = match bytes[..end].split_first() {
        Some((kind, line)) => (*kind, line, end + 2),
        None => bail!("an empty reply"),
    };
    let reply = match kind {
        b'+' => Reply::Line(line),
        b'-' => bail!("{}", String::from_utf8_lossy(line)),
        b':' => Reply::Number(number(line)?),
        b'*' => Reply::Array(number(line)?),
        b'$' => match number(line)? {
            -1 => Reply::Value(None),
            length => return value(bytes, next, usize::try_from(length)?),
        },
        _ => bail!("a reply of an unknown kind: {:?}", kind as char),
    };
    Ok(Some((reply, next)))
}

fn value(bytes: &[u8], from: usize, length: usize) -> anyhow::Result<Option<(Reply<'_>, usize)>> {
    let rest = &bytes[from..];
    if rest.len() < length.saturating_add(2) {
        return Ok(None);
    }
    let (value, end) = rest.split_at(length);
    ensure!(
        end.starts_with(b"\r\n"),
        "a bulk string is longer than its declared length"
    );
    Ok(Some((Reply::Value(Some(value)), from + length + 2)))
}

fn number(line: &[u8]) -> anyhow::Result<i64> {
    Ok(std::str::from_utf8(line)?.parse()?)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_argument_is_prefixed_with_its_length() {
        let mut out = Vec::new();
        command(&mut out, &[b"SET", b"a\r\nb", b""]);
        assert_eq!(out, b"*3\r\n$3\r\nSET\r\n$4\r\na\r\nb\r\n$0\r\n\r\n");
    }

    #[test]
    fn replies_are_read_one_after_the_other_and_only_when_complete() {
        let all = b"+OK\r\n*1\r\n:-2\r\n$4\r\na\r\nb\r\n$-1\r\n$0\r\n\r\n";
        let expected = [
            Reply::Line(b"OK"),
            Reply::Array(1),
            Reply::Number(-2),
            Reply::Value(Some(b"a\r\nb")),
            Reply::Value(None),
            Reply::Value(Some(b"")),
        ];
        let mut from = 0;
        for expected in expected {
            let (found, used) = reply(&all[from..]).unwrap().unwrap();
            assert_eq!(found, expected);
            for end in from..from + used {
                assert_eq!(reply(&all[from..end]).unwrap(), None, "{from} to {end}");
            }
            from += used;
        }
        assert_eq!(from, all.len());
    }

    #[test]
    fn error_replies_and_malformed_input_are_errors() {
        let error = reply(b"-READONLY no writes\r\n").unwrap_err();
        assert_eq!(error.to_string(), "READONLY no writes");
        for wrong in [&b"\r\n"[..], b"$x\r\n", b"$-7\r\n", b"$1\r\nabc", b"?\r\n"] {
            assert!(reply(wrong).is_err(), "{wrong:?}");
        }
        assert!(reply(&[b'+'; LINE_BYTES_MAX + 1]).is_err());
    }
}
