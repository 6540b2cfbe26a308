//! Fragments and text formats that several pages use.
//!
//! Pages are `maud` templates, which escape every inserted value. Only the style sheet and the script are inserted unescaped.

use maud::{Html, html};
use std::fmt::{self, Display, Write};
use understudy_client::proto::shell::namespace_flag;
use understudy_runtime::clock::utc;
use understudy_wire::json::to_text;

/// The maximum number of characters displayed of one key or value. The command line prints all of it.
const DATA_CHARACTERS_MAX: usize = 2_000;

/// Renders one of our own messages. Text between backticks becomes `<code>`.
pub(super) fn prose(message: &str) -> Html {
    html! {
        @for (index, part) in message.split('`').enumerate() {
            @if index % 2 == 0 { (part) } @else { code { (part) } }
        }
    }
}

/// Renders a command that works on one namespace.
pub(super) fn command_in(namespace: &str, command: &str) -> Html {
    html! { code { (command) " " (namespace_flag(namespace)) } }
}

/// Renders user data, truncated if it is long. `<bdi>` keeps right-to-left text from reordering its surroundings.
pub(super) fn data(bytes: &[u8]) -> Html {
    let text = to_text(bytes);
    html! {
        bdi {
            @if let Some((end, _)) = text.char_indices().nth(DATA_CHARACTERS_MAX) {
                (&text[..end]) i { " … of " (count(bytes.len() as u64)) " bytes" }
            } @else {
                (text)
            }
        }
    }
}

pub(super) fn hidden_input(name: &str, value: &str) -> Html {
    html! { input type="hidden" name=(name) value=(value); }
}

/// Renders the search field for shards and failovers.
pub(super) fn search_input(query: &str) -> Html {
    html! { label { "Namespace, namespace/shard or node" input type="search" name="q" maxlength="300" value=(query); } }
}

pub(super) fn alert(message: &str) -> Html {
    html! { div.note.bad role="alert" { p { (message) } } }
}

/// Percent-encodes a value for the query of a URL.
pub(super) struct UrlEncoded<'a>(pub &'a str);

impl Display for UrlEncoded<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        for byte in self.0.bytes() {
            match byte {
                b'a'..=b'z' | b'A'..=b'Z' | b'0'..=b'9' | b'-' | b'_' | b'.' | b'~' => {
                    f.write_char(char::from(byte))?;
                }
                other => write!(f, "%{other:02X}")?,
            }
        }
        Ok(())
    }
}

/// Formats a time without its zone. The footer of every page says that times are in UTC.
pub(super) fn timestamp(unix_ms: u64) -> String {
    utc(unix_ms).replace('T', " ").replace('Z', "")
}

/// Formats a number like `12,345`.
pub(super) fn count(number: u64) -> String {
    let digits = number.to_string();
    let mut text = String::new();
    for (index, digit) in digits.chars().enumerate() {
        if index > 0 && (digits.len() - index).is_multiple_of(3) {
            text.push(',');
        }
        text.push(digit);
    }
    text
}

/// Formats a number with its noun, like `1 shard` or `2 shards`.
pub(super) fn counted(number: u64, one: &str, many: &str) -> String {
    format!("{} {}", count(number), if number == 1 { one } else { many })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn user_data_is_escaped() {
        assert_eq!(
            hidden_input("a", "\"><script>&").into_string(),
            "<input type=\"hidden\" name=\"a\" value=\"&quot;&gt;&lt;script&gt;&amp;\">"
        );
        assert_eq!(
            data(b"<img src=x onerror=alert(1)>").into_string(),
            "<bdi>&lt;img src=x onerror=alert(1)&gt;</bdi>"
        );
        assert_eq!(
            UrlEncoded("0/a:1@2.3&x=ü").to_string(),
            "0%2Fa%3A1%402.3%26x%3D%C3%BC"
        );
    }

    #[test]
    fn backticks_become_code() {
        let html = prose("run `understudy get <a>` there");
        let expected = "run <code>understudy get &lt;a&gt;</code> there";
        assert_eq!(html.into_string(), expected);
    }

    #[test]
    fn long_values_are_truncated_at_a_character_boundary() {
        let text = data("ü".repeat(DATA_CHARACTERS_MAX + 1).as_bytes()).into_string();
        assert!(text.ends_with("ü<i> … of 4,002 bytes</i></bdi>"), "{text}");
    }

    #[test]
    fn numbers_are_grouped() {
        assert_eq!(
            [0, 999, 1_000, 12_345_678].map(count),
            ["0", "999", "1,000", "12,345,678"]
        );
        assert_eq!(counted(1, "shard", "shards"), "1 shard");
    }
}
