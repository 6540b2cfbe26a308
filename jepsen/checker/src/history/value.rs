//! A value in a history: any EDN or JSON value, with structural equality.
//!
//! As in Clojure, a list equals a vector with the same elements, and the order within sets and maps does not matter.
//! Numbers that neither `i64` nor `f64` can represent keep their digits. Values of different types are never equal: `1`,
//! `1.0` and `"1"` are three values. The ordering is total and agrees with equality, but is numeric only for `Int`.

use std::fmt;

#[derive(Clone, PartialEq, Eq, Hash, PartialOrd, Ord, Debug, Default)]
pub enum Value {
    #[default]
    Nil,
    Bool(bool),
    Int(i64),
    /// The bits of a float, so that values can be compared and hashed.
    Float(u64),
    Text(Box<str>),
    /// Without the colon.
    Keyword(Box<str>),
    /// A symbol, or a number that is kept as text.
    Symbol(Box<str>),
    Char(char),
    /// A list or a vector.
    List(Vec<Value>),
    /// Sorted and without duplicates.
    Set(Vec<Value>),
    /// Sorted by key.
    Map(Vec<(Value, Value)>),
    Tagged(Box<(String, Value)>),
}

impl Value {
    pub fn set(mut elements: Vec<Value>) -> Value {
        elements.sort();
        elements.dedup();
        Value::Set(elements)
    }

    pub fn map(mut pairs: Vec<(Value, Value)>) -> Value {
        pairs.sort();
        Value::Map(pairs)
    }

    /// Like [`Value::set`], but refuses a duplicate, which may be the anomaly that a checker looks for.
    pub(super) fn unique_set(mut elements: Vec<Value>) -> Result<Value, String> {
        elements.sort();
        match elements.windows(2).find(|pair| pair[0] == pair[1]) {
            Some(pair) => Err(format!("the element {} occurs twice in a set", pair[0])),
            None => Ok(Value::Set(elements)),
        }
    }

    /// Like [`Value::map`], but refuses a duplicate key.
    pub(super) fn unique_map(mut pairs: Vec<(Value, Value)>) -> Result<Value, String> {
        pairs.sort();
        match pairs.windows(2).find(|pair| pair[0].0 == pair[1].0) {
            Some(pair) => Err(format!("the key {} occurs twice in a map", pair[0].0)),
            None => Ok(Value::Map(pairs)),
        }
    }

    /// Formats a string or keyword without its quotes or colon, and any other value as EDN.
    pub fn to_plain_string(&self) -> String {
        self.name().map_or_else(|| self.to_string(), str::to_string)
    }

    pub fn text(text: &str) -> Value {
        Value::Text(text.into())
    }

    pub fn is_nil(&self) -> bool {
        matches!(self, Value::Nil)
    }

    pub fn as_int(&self) -> Option<i64> {
        match self {
            Value::Int(number) => Some(*number),
            _ => None,
        }
    }

    /// Returns the elements of a list or set, also inside a tag.
    pub fn elements(&self) -> Option<&[Value]> {
        match self {
            Value::List(elements) | Value::Set(elements) => Some(elements),
            Value::Tagged(tagged) => tagged.1.elements(),
            _ => None,
        }
    }

    /// Returns the elements of a list that has exactly two. A set is not a pair, because it has no order.
    pub fn pair(&self) -> Option<(&Value, &Value)> {
        match self {
            Value::List(elements) if elements.len() == 2 => Some((&elements[0], &elements[1])),
            Value::Tagged(tagged) => tagged.1.pair(),
            _ => None,
        }
    }

    /// Returns the text of a keyword, symbol or string.
    pub fn name(&self) -> Option<&str> {
        match self {
            Value::Keyword(name) | Value::Symbol(name) | Value::Text(name) => Some(name),
            _ => None,
        }
    }

    /// Returns a map's value for the keyword or string `name`.
    pub fn get(&self, name: &str) -> Option<&Value> {
        let Value::Map(pairs) = self else {
            return None;
        };
        let entry = pairs
            .iter()
            .find(|(key, _)| !matches!(key, Value::Symbol(_)) && key.name() == Some(name));
        entry.map(|(_, value)| value)
    }

    /// Returns the approximate size in memory.
    pub fn size(&self) -> usize {
        let own = size_of::<Value>();
        own + match self {
            Value::Text(text) | Value::Keyword(text) | Value::Symbol(text) => text.len(),
            Value::List(elements) | Value::Set(elements) => elements.iter().map(Value::size).sum(),
            Value::Map(pairs) => pairs.iter().map(|(k, v)| k.size() + v.size()).sum(),
            Value::Tagged(tagged) => tagged.0.len() + tagged.1.size(),
            _ => 0,
        }
    }
}

/// Formats the value as EDN.
impl fmt::Display for Value {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Value::Nil => f.write_str("nil"),
            Value::Bool(yes) => write!(f, "{yes}"),
            Value::Int(number) => write!(f, "{number}"),
            Value::Float(bits) => float(f64::from_bits(*bits), f),
            Value::Text(text) => quoted(text, f),
            Value::Keyword(name) => write!(f, ":{name}"),
            Value::Symbol(name) => f.write_str(name),
            Value::Char(c) => character(*c, f),
            Value::List(elements) => delimited("[", elements, "]", f),
            Value::Set(elements) => delimited("#{", elements, "}", f),
            Value::Map(pairs) => {
                f.write_str("{")?;
                for (index, (key, value)) in pairs.iter().enumerate() {
                    let comma = if index > 0 { ", " } else { "" };
                    write!(f, "{comma}{key} {value}")?;
                }
                f.write_str("}")
            }
            Value::Tagged(tagged) => write!(f, "#{} {}", tagged.0, tagged.1),
        }
    }
}

fn float(number: f64, f: &mut fmt::Formatter<'_>) -> fmt::Result {
    if number.is_finite() {
        write!(f, "{number:?}")
    } else if number.is_nan() {
        f.write_str("##NaN")
    } else {
        f.write_str(if number > 0.0 { "##Inf" } else { "##-Inf" })
    }
}

fn character(c: char, f: &mut fmt::Formatter<'_>) -> fmt::Result {
    match c {
        '\n' => f.write_str("\\newline"),
        '\r' => f.write_str("\\return"),
        '\t' => f.write_str("\\tab"),
        ' ' => f.write_str("\\space"),
        c => write!(f, "\\{c}"),
    }
}

fn quoted(text: &str, f: &mut fmt::Formatter<'_>) -> fmt::Result {
    f.write_str("\"")?;
    for c in text.chars() {
        match c {
            '"' => f.write_str("\\\"")?,
            '\\' => f.write_str("\\\\")?,
            '\n' => f.write_str("\\n")?,
            '\r' => f.write_str("\\r")?,
            '\t' => f.write_str("\\t")?,
            c if (c as u32) < 0x20 => write!(f, "\\u{:04x}", c as u32)?,
            c => write!(f, "{c}")?,
        }
    }
    f.write_str("\"")
}

fn delimited(
    open: &str,
    elements: &[Value],
    close: &str,
    f: &mut fmt::Formatter<'_>,
) -> fmt::Result {
    f.write_str(open)?;
    for (index, element) in elements.iter().enumerate() {
        let space = if index > 0 { " " } else { "" };
        write!(f, "{space}{element}")?;
    }
    f.write_str(close)
}
