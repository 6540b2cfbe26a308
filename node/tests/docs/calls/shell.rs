//! Parses the subset of shell syntax that the docs use: quotes, variables, redirections, here-documents and command
//! substitution.

use std::collections::BTreeMap;
use std::iter::Peekable;
use std::str::Chars;

/// The stand-in for the output of a command substitution. The value is also a valid client id.
pub const PRINTED: &str = "01a20480-5567-7b5f-89b8-fa73fbb9dc77";

/// Example values for the variables that a page sets in a loop, or in an earlier code block.
const VARIABLES: [(&str, &str); 2] = [("shard", "0"), ("until", "2027-02-02T14:30:00Z")];

pub struct Command {
    /// The zero-based line in the script.
    pub line: usize,
    pub words: Vec<String>,
}

/// Returns the commands of a script, without variable assignments that apply to a single command.
pub fn commands(script: &str) -> Vec<Command> {
    let mut shell = Shell {
        rest: script.chars().peekable(),
        line: 0,
        variables: VARIABLES
            .map(|(name, value)| (name.into(), value.into()))
            .into(),
        documents: Vec::new(),
        found: Vec::new(),
    };
    shell.commands();
    assert_eq!(shell.rest.next(), None, "a ) too many in {script}");
    shell.found
}

struct Shell<'a> {
    rest: Peekable<Chars<'a>>,
    line: usize,
    variables: BTreeMap<String, String>,
    /// The delimiters of the here-documents that begin on the next line.
    documents: Vec<String>,
    found: Vec<Command>,
}

impl Shell<'_> {
    /// Parses up to the end, or to the parenthesis that closes a command substitution.
    fn commands(&mut self) {
        let mut words = Vec::new();
        let mut line = self.line;
        while let Some(&next) = self.rest.peek().filter(|next| **next != ')') {
            match next {
                '\n' | ';' | '|' | '&' => {
                    self.end(line, &mut words);
                    self.take();
                    if next == '\n' {
                        self.skip_documents();
                    }
                }
                ' ' | '\t' => drop(self.take()),
                '#' => self.skip_line(),
                '<' | '>' => self.redirection(),
                _ => {
                    if words.is_empty() {
                        line = self.line;
                    }
                    let word = self.word();
                    // As in `2>file`.
                    let redirected = matches!(self.rest.peek(), Some('<' | '>'));
                    let number = |word: &String| word.bytes().all(|byte| byte.is_ascii_digit());
                    words.extend(word.filter(|word| !(redirected && number(word))));
                }
            }
        }
        self.end(line, &mut words);
    }

    fn take(&mut self) -> Option<char> {
        let next = self.rest.next();
        self.line += usize::from(next == Some('\n'));
        next
    }

    fn end(&mut self, line: usize, words: &mut Vec<String>) {
        let assignment = |word: &String| {
            let (name, value) = word.split_once('=')?;
            let plain = |c: char| c.is_ascii_alphanumeric() || c == '_';
            let named = !name.is_empty() && name.chars().all(plain);
            named.then(|| (name.to_string(), value.to_string()))
        };
        let set: Vec<_> = words.iter().map_while(assignment).collect();
        let words = words.drain(..).skip(set.len()).collect::<Vec<_>>();
        match words.is_empty() {
            true => self.variables.extend(set),
            false => self.found.push(Command { line, words }),
        }
    }

    /// Parses a word. Returns `None` if there is only a line continuation.
    fn word(&mut self) -> Option<String> {
        let mut word: Option<String> = None;
        while let Some(&next) = self.rest.peek() {
            if " \t\n;|&<>)".contains(next) {
                break;
            }
            self.take();
            let piece = match next {
                '\\' => match self.take() {
                    Some('\n') | None => continue,
                    Some(other) => other.to_string(),
                },
                '\'' => self.quoted(),
                '"' => self.half_quoted(),
                '$' => self.value(),
                other => other.to_string(),
            };
            word.get_or_insert_default().push_str(&piece);
        }
        word
    }

    fn quoted(&mut self) -> String {
        let mut text = String::new();
        loop {
            match self.take().expect("a quote is closed") {
                '\'' => return text,
                other => text.push(other),
            }
        }
    }

    fn half_quoted(&mut self) -> String {
        let mut text = String::new();
        loop {
            match self.take().expect("a quote is closed") {
                '"' => return text,
                '\\' => text.extend(self.take()),
                '$' => text.push_str(&self.value()),
                other => text.push(other),
            }
        }
    }

    /// Parses the expansion after a dollar sign.
    fn value(&mut self) -> String {
        if self.rest.next_if_eq(&'(').is_some() {
            self.commands();
            assert_eq!(self.take(), Some(')'), "a command in a command is closed");
            return PRINTED.to_string();
        }
        let mut name = String::new();
        while let Some(next) = self
            .rest
            .next_if(|next| next.is_ascii_alphanumeric() || *next == '_')
        {
            name.push(next);
        }
        let value = self.variables.get(&name).cloned();
        value.unwrap_or_else(|| format!("${name}"))
    }

    fn redirection(&mut self) {
        let mut arrows = String::new();
        while let Some(next) = self.rest.next_if(|next| "<>&".contains(*next)) {
            arrows.push(next);
        }
        while self.rest.next_if(|next| " \t".contains(*next)).is_some() {}
        let target = self.word();
        if arrows == "<<" {
            self.documents.extend(target);
        }
    }

    fn skip_line(&mut self) {
        while self.rest.next_if(|next| *next != '\n').is_some() {}
    }

    fn skip_documents(&mut self) {
        for end in std::mem::take(&mut self.documents) {
            loop {
                let mut line = String::new();
                while let Some(next) = self.rest.next_if(|next| *next != '\n') {
                    line.push(next);
                }
                if self.take().is_none() || line.trim() == end {
                    break;
                }
            }
        }
    }
}

#[test]
fn a_script_is_taken_apart_as_a_shell_does_it() {
    let script = r#"
id=$(session new):1  # once
put 'a b' "c\"$id" --x=$id >out 2>&1 | import - &
A=1 txn <<'END'
not a command; at all
END
get \
  pear
"#;
    let found = commands(script).into_iter();
    let found: Vec<_> = found.map(|c| (c.line, c.words.join("|"))).collect();
    let put = format!("put|a b|c\"{PRINTED}:1|--x={PRINTED}:1");
    let expected = [
        (1, "session|new"),
        (2, put.as_str()),
        (2, "import|-"),
        (3, "txn"),
        (6, "get|pear"),
    ];
    assert_eq!(
        found,
        expected.map(|(line, words)| (line, words.to_string()))
    );
}
