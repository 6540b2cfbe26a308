//! Formats names for the commands that messages advise, so that a command works when it is pasted into a shell.
//!
//! A message puts each command between backticks. A quoted name never contains a backtick, so a name can neither end a
//! command early nor pose as one.

/// Quotes `text` as one word for a shell.
pub fn quote(text: &str) -> String {
    let is_plain = |c: char| c.is_alphanumeric() || "-_./:@%+=,".contains(c);
    if !text.is_empty() && text.chars().all(is_plain) {
        return text.to_string();
    }
    let escaped = text.replace('\'', r"'\''").replace('`', r"'$'\x60''");
    format!("'{escaped}'")
}

/// Returns the flag that selects a namespace.
pub fn namespace_flag(name: &str) -> String {
    match name.starts_with('-') {
        true => format!("--namespace={}", quote(name)),
        false => format!("-n {}", quote(name)),
    }
}

/// Returns the command that creates, alters or deletes a namespace. A name that looks like a flag goes after `--`.
pub fn namespace_command(verb: &str, name: &str, flags: &str) -> String {
    let quoted = quote(name);
    let words = match name.starts_with('-') {
        true => [verb, flags, "--", &quoted],
        false => [verb, &quoted, flags, ""],
    };
    let words: Vec<&str> = words.into_iter().filter(|word| !word.is_empty()).collect();
    format!("understudy namespace {}", words.join(" "))
}

/// Returns the commands that a message advises.
pub fn commands_in(message: &str) -> impl Iterator<Item = &str> {
    let spans = message.split('`').skip(1).step_by(2);
    spans.filter(|span| span.starts_with("understudy "))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_names_with_special_characters_are_quoted() {
        assert_eq!(quote("shop"), "shop");
        assert_eq!(quote(""), "''");
        assert_eq!(quote("my $shop"), "'my $shop'");
        assert_eq!(quote("it's"), r"'it'\''s'");
    }

    #[test]
    fn a_name_is_never_taken_for_a_flag() {
        assert_eq!(namespace_flag("-a"), "--namespace=-a");
        let alter = |name| namespace_command("alter", name, "--copies 1");
        assert_eq!(alter("a"), "understudy namespace alter a --copies 1");
        assert_eq!(alter("-a"), "understudy namespace alter --copies 1 -- -a");
    }

    #[test]
    fn a_backtick_in_a_name_does_not_end_the_command() {
        let command = namespace_command("create", "a`b", "");
        let message = format!("{} is missing: run `{command}`", quote("a`b"));
        assert_eq!(commands_in(&message).collect::<Vec<_>>(), [command]);
    }
}
