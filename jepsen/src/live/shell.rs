//! Quotes the arguments of commands that are printed for the user to run.

use std::fmt::Display;

/// Returns the argument as one word of a POSIX shell.
pub fn quote(argument: impl Display) -> String {
    let text = argument.to_string();
    let is_plain = |c: char| c.is_ascii_alphanumeric() || "_-+=.,/:@".contains(c);
    match !text.is_empty() && text.chars().all(is_plain) {
        true => text,
        false => format!("'{}'", text.replace('\'', r"'\''")),
    }
}
