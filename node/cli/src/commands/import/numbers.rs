//! Converts the decimal commas of a table, and finds the numbers whose separator may mean thousands.
//!
//! `1.250` is ambiguous in a table with a decimal comma, or in a column with `1.234.567`. `1,250` is ambiguous in a column
//! with a decimal point or with `1,234,567`. Below that evidence, such a number is refused. The rows above it have been sent
//! already, so their numbers are reported. So is each `1,250` if another column has that evidence, and no comma of the table
//! is certainly a decimal one.

use super::cells::{Number, decimal_comma, may_be_thousands};
use crate::commands::output::note;
use std::mem::take;

/// The maximum number of reports for each column and separator. The last one also counts the remaining numbers.
const REPORTS_MAX: usize = 100;

pub struct Numbers {
    /// Set for a table with semicolons. In other tables `1,250` is always ambiguous.
    comma_is_decimal: bool,
    has_decimal_comma: bool,
    /// Set by a number like `2,50`, whose comma cannot mean thousands.
    has_certain_comma: bool,
    has_noted: bool,
    columns: Vec<Column>,
    /// The numbers that the last rows have shown to be ambiguous.
    pub reports: Vec<Report>,
}

#[derive(Clone, Default)]
struct Column {
    comma_may_group: bool,
    point_may_group: bool,
    /// The numbers like `1.250` and like `1,250` that were accepted so far.
    with_point: Vec<Report>,
    with_comma: Vec<Report>,
}

#[derive(Clone)]
pub struct Report {
    pub line: u64,
    pub why: String,
    /// The number of ambiguous numbers that the report stands for.
    pub count: u64,
}

impl Numbers {
    pub fn new(columns: usize, comma_is_decimal: bool) -> Numbers {
        Numbers {
            comma_is_decimal,
            has_decimal_comma: false,
            has_certain_comma: false,
            has_noted: false,
            columns: vec![Column::default(); columns],
            reports: Vec::new(),
        }
    }

    /// Records a cell's decimal separator. Call it for all cells of a row before converting any.
    pub fn observe(&mut self, column: usize, text: &str) {
        // Currency symbols, signs and the like do not change what the separators mean.
        let text = text.trim_matches(|c: char| !c.is_alphanumeric() && c != '.' && c != ',');
        self.has_certain_comma |= matches!(decimal_comma(text, false), Number::Converted(_));
        if !self.has_decimal_comma
            && let Number::Converted(_) = decimal_comma(text, self.comma_is_decimal)
        {
            self.has_decimal_comma = true;
            let all = self.columns.iter_mut();
            self.reports
                .extend(all.flat_map(|it| take(&mut it.with_point)));
        }
        let column = &mut self.columns[column];
        if has_decimal_point(text) || has_millions(text, ',') {
            column.comma_may_group = true;
            self.reports.append(&mut column.with_comma);
        }
        if has_millions(text, '.') {
            column.point_may_group = true;
            self.reports.append(&mut column.with_point);
        }
    }

    /// Reports the numbers that only the whole table shows to be ambiguous.
    pub fn finish(&mut self) {
        if !self.has_certain_comma && self.columns.iter().any(|it| it.comma_may_group) {
            let all = self.columns.iter_mut();
            self.reports
                .extend(all.flat_map(|it| take(&mut it.with_comma)));
        }
    }

    /// Returns the text to store for a cell without quotes.
    pub fn convert(
        &mut self,
        (line, column, title): (u64, usize, &str),
        text: String,
    ) -> Result<String, String> {
        let column = &mut self.columns[column];
        let comma_or_thousands = || {
            format!(
                "'{text}' in '{title}' may have a decimal comma or thousands: add a 0 to a fraction, write thousands without the comma, or put it in quotes as it is"
            )
        };
        match decimal_comma(&text, self.comma_is_decimal) {
            Number::Other if may_be_thousands(&text) => {
                let why = format!(
                    "'{text}' in '{title}' may have a decimal point or thousands, to judge by other numbers here: add a 0 to a fraction, write thousands without the point, or put it in quotes as it is"
                );
                let is_ambiguous = self.has_decimal_comma || column.point_may_group;
                accept_unless(is_ambiguous, &mut column.with_point, line, why)?;
                Ok(text)
            }
            Number::Other => Ok(text),
            Number::Ambiguous => Err(comma_or_thousands()),
            Number::Converted(number) => {
                if decimal_comma(&text, false) == Number::Ambiguous {
                    let why = comma_or_thousands();
                    accept_unless(column.comma_may_group, &mut column.with_comma, line, why)?;
                }
                if !std::mem::replace(&mut self.has_noted, true) {
                    note!(
                        "line {line}: '{text}' in '{title}' is read as the number {number}, and so are others like it; what is to stay as it is belongs in quotes"
                    );
                }
                Ok(number)
            }
        }
    }
}

/// Refuses an ambiguous number. Otherwise remembers it, because a later row may make it ambiguous.
fn accept_unless(
    is_ambiguous: bool,
    accepted: &mut Vec<Report>,
    line: u64,
    why: String,
) -> Result<(), String> {
    if is_ambiguous {
        return Err(why);
    }
    match accepted.get_mut(REPORTS_MAX - 1) {
        Some(last) => last.count += 1,
        None => accepted.push(Report {
            line,
            why,
            count: 1,
        }),
    }
    Ok(())
}

fn is_digits(text: &str) -> bool {
    !text.is_empty() && text.bytes().all(|byte| byte.is_ascii_digit())
}

/// Returns whether the text is a number like `2.50`, `.5` or `1,234.50`, whose point cannot mean thousands.
fn has_decimal_point(text: &str) -> bool {
    let is_integer = |part: &str| part.is_empty() || part.split(',').all(is_digits);
    let number = text.split_once('.');
    number.is_some_and(|(integer, rest)| is_integer(integer) && is_digits(rest))
        && !may_be_thousands(text)
}

/// Returns whether the text is a number like `1,234,567`, with this separator.
fn has_millions(text: &str, separator: char) -> bool {
    text.split_once(separator).is_some_and(|(first, rest)| {
        let is_group = |part: &str| part.len() == 3 && is_digits(part);
        let is_grouped = rest.contains(separator) && rest.split(separator).all(is_group);
        first.len() <= 3 && is_digits(first) && is_grouped
    })
}

impl Report {
    /// Returns the message for a number whose row was not refused.
    pub fn message(&self) -> String {
        let more = match self.count - 1 {
            0 => String::new(),
            more => format!("; the same holds for {more} later numbers in that column"),
        };
        format!(
            "{}, and import the row again, because it was read as a fraction{more}",
            self.why
        )
    }
}
