//! Parses the cells of a table row: quotes, blanks, multi-line rows, and numbers with a decimal comma.
//!
//! The `csv` crate is not used, because it reports neither which cells were quoted nor where a row began, and it
//! buffers without limit after an unclosed quote.

#[derive(Debug, PartialEq, Eq)]
pub enum Number {
    /// Not a number with a decimal comma.
    Other,
    /// The number with a decimal point and without thousands separators.
    Converted(String),
    Ambiguous,
}

/// Converts a number with a decimal comma. `comma_is_decimal` is set for semicolon-separated files, whose writers use
/// decimal commas. In other files `1,234` may have a thousands separator.
pub fn decimal_comma(text: &str, comma_is_decimal: bool) -> Number {
    let is_digits = |part: &str| !part.is_empty() && part.bytes().all(|byte| byte.is_ascii_digit());
    let (sign, number) = match text.strip_prefix('-') {
        Some(number) => ("-", number),
        None => ("", text),
    };
    let Some((integer, fraction)) = number.split_once(',') else {
        return Number::Other;
    };
    let groups: Vec<&str> = integer.split(['.', ' ', '\u{a0}', '\u{202f}']).collect();
    let grouped = groups.len() > 1;
    let first = groups[0];
    let in_threes = first.len() <= 3 && groups[1..].iter().all(|group| group.len() == 3);
    if !is_digits(fraction)
        || !groups.iter().all(|group| is_digits(group))
        || (grouped && !in_threes)
    {
        return Number::Other;
    }
    if !comma_is_decimal && !grouped && fraction.len() == 3 && first.len() <= 3 && first != "0" {
        return Number::Ambiguous;
    }
    Number::Converted(format!("{sign}{}.{fraction}", groups.concat()))
}

/// Returns whether the number's only point may be a thousands separator, as in `1.234`.
pub fn may_be_thousands(text: &str) -> bool {
    let is_digits = |part: &str| part.bytes().all(|byte| byte.is_ascii_digit());
    let number = text.strip_prefix('-').unwrap_or(text);
    number.split_once('.').is_some_and(|(integer, rest)| {
        let in_threes = (1..=3).contains(&integer.len()) && rest.len() == 3;
        in_threes && !integer.starts_with('0') && is_digits(integer) && is_digits(rest)
    })
}

/// What a quote means in a table.
#[derive(Clone, Copy, Debug, PartialEq, Eq, clap::ValueEnum)]
pub enum Quotes {
    /// Quotes enclose cells. A quote inside of such a cell is written twice
    Around,
    /// Quotes are ordinary text. Each cell is taken as it is written
    Text,
}

#[derive(Debug, Default, PartialEq, Eq)]
pub struct Cell {
    pub text: String,
    /// The text is used verbatim, without trimming or number conversion.
    pub exact: bool,
}

impl Cell {
    pub fn is_empty(&self) -> bool {
        self.text.trim().is_empty()
    }

    pub fn into_text(self) -> String {
        match self.exact {
            true => self.text,
            false => self.text.trim().to_string(),
        }
    }
}

/// A row that is being parsed. It may span several lines.
#[derive(Debug)]
pub struct Row {
    separator: char,
    quotes: Quotes,
    pub cells: Vec<Cell>,
    cell: Cell,
    state: CellState,
    /// Text follows a cell's closing quote, so the cell's content is ambiguous.
    pub misquoted: bool,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum CellState {
    Begin,
    Plain,
    InQuotes,
    /// After a quote that either closes the cell or is the first half of a doubled quote.
    AfterQuote,
    /// In blanks between the closing quote and the separator.
    Trailing,
    /// In a misquoted cell. `closed` means that the last character was a quote, which may end the cell.
    Misquoted {
        closed: bool,
    },
}

impl Row {
    pub fn new(separator: char, quotes: Quotes) -> Row {
        Row {
            separator,
            quotes,
            cells: Vec::new(),
            cell: Cell::default(),
            state: CellState::Begin,
            misquoted: false,
        }
    }

    /// Parses one line, and returns whether it ends the row. `break_before` is the line break that preceded it.
    pub fn feed(&mut self, line: &str, break_before: &str) -> bool {
        if self.state == CellState::InQuotes {
            self.cell.text.push_str(break_before);
        }
        for character in line.chars() {
            self.state = match self.quotes {
                Quotes::Around => self.step(character),
                Quotes::Text => self.step_literal(character),
            };
        }
        if self.state == CellState::InQuotes {
            return false;
        }
        self.end_cell();
        true
    }

    fn step_literal(&mut self, character: char) -> CellState {
        if character == self.separator {
            return self.end_cell();
        }
        self.cell.text.push(character);
        CellState::Plain
    }

    fn step(&mut self, character: char) -> CellState {
        let separates = character == self.separator;
        match (self.state, character) {
            (CellState::InQuotes, '"') => CellState::AfterQuote,
            (CellState::InQuotes, other) => {
                self.cell.text.push(other);
                CellState::InQuotes
            }
            (CellState::AfterQuote, '"') => {
                self.cell.text.push('"');
                CellState::InQuotes
            }
            (CellState::Misquoted { closed: false }, _) if separates => self.state,
            (_, _) if separates => self.end_cell(),
            (CellState::Misquoted { closed }, other) => CellState::Misquoted {
                closed: other == '"' || (closed && other == ' '),
            },
            (CellState::AfterQuote | CellState::Trailing, ' ') => CellState::Trailing,
            (CellState::AfterQuote | CellState::Trailing, _) => {
                self.misquoted = true;
                CellState::Misquoted { closed: false }
            }
            (CellState::Begin, '"') => {
                self.cell = Cell {
                    text: String::new(),
                    exact: true,
                };
                CellState::InQuotes
            }
            (CellState::Begin, ' ') => {
                self.cell.text.push(' ');
                CellState::Begin
            }
            (_, other) => {
                self.cell.text.push(other);
                CellState::Plain
            }
        }
    }

    fn end_cell(&mut self) -> CellState {
        self.cells.push(std::mem::take(&mut self.cell));
        CellState::Begin
    }

    /// For a finished misquoted row, returns whether its last cell was closed. If not, the row may continue on the next
    /// lines.
    pub fn is_closed(&self) -> bool {
        self.state != (CellState::Misquoted { closed: false })
    }

    pub fn is_empty(&self) -> bool {
        self.cells.iter().all(Cell::is_empty)
    }
}
