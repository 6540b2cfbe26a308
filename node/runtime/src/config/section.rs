//! The macro that defines a section of settings, and the description of each setting: key, meaning, default and bounds.

use std::any::TypeId;
use std::collections::BTreeMap;
use std::ops::RangeInclusive;
use std::path::PathBuf;
use toml::Value;

/// The description of one setting, for help texts, documentation and validation.
#[derive(Clone, Debug, PartialEq)]
pub struct Described {
    /// Parts separated by dots.
    pub key: String,
    pub about: String,
    /// The default value, whose type is the setting's type.
    pub default: Value,
    /// The allowed range of a number, regardless of other settings. `None`: any value.
    pub bounds: Bounds,
    /// True if the value is the path of a file or directory.
    pub is_path: bool,
}

pub type Bounds = Option<RangeInclusive<u64>>;

impl Described {
    /// Formats the bounds, such as `at least 10`. Empty if there are none.
    pub fn range(&self) -> String {
        match self.bounds.as_ref().map(|all| (*all.start(), *all.end())) {
            None => String::new(),
            Some((0, max)) => format!("at most {max}"),
            Some((min, u64::MAX)) => format!("at least {min}"),
            Some((min, max)) => format!("{min} to {max}"),
        }
    }
}

/// A group of settings, or a single setting.
pub trait Section {
    /// Appends the settings with their current values to `out`. `about` and `bounds` apply only if `self` is a single
    /// setting.
    fn describe(&self, key: &str, about: &[&str], bounds: Bounds, out: &mut Vec<Described>);
}

/// Describes every setting of a role, in the order of the file.
pub fn described<C: Section + Default>() -> Vec<Described> {
    let mut out = Vec::new();
    C::default().describe("", &[], None, &mut out);
    out
}

pub(super) fn join(key: &str, field: &str) -> String {
    match key {
        "" => field.to_string(),
        _ => format!("{key}.{field}"),
    }
}

/// Defines a struct of settings. A field is `name: type = default,` or `name: type = default => min..=max,`.
macro_rules! section {
    ($(#[doc = $about:literal])+ pub struct $name:ident {
        $($(#[doc = $doc:literal])+ $field:ident: $type:ty = $default:expr $(=> $bounds:expr)?,)+
    }) => {
        $(#[doc = $about])+
        #[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
        #[serde(default, deny_unknown_fields)]
        pub struct $name { $($(#[doc = $doc])+ pub $field: $type,)+ }

        impl Default for $name {
            fn default() -> $name {
                $name { $($field: $default,)+ }
            }
        }

        impl $crate::config::Section for $name {
            fn describe(
                &self,
                key: &str,
                _about: &[&str],
                _bounds: $crate::config::section::Bounds,
                out: &mut Vec<$crate::config::Described>,
            ) {
                $(
                    let field = $crate::config::section::join(key, stringify!($field));
                    let bounds = None$(.or(Some($bounds)))?;
                    self.$field.describe(&field, &[$($doc),+], bounds, out);
                )+
            }
        }
    };
}
pub(super) use section;

macro_rules! leaf {
    ($($type:ty: $self:ident => $value:expr;)+) => {
        $(impl Section for $type {
            fn describe(&self, key: &str, about: &[&str], bounds: Bounds, out: &mut Vec<Described>) {
                let $self = self;
                let lines: Vec<&str> = about.iter().map(|line| line.trim()).collect();
                let (key, about) = (key.to_string(), lines.join(" "));
                let is_path = TypeId::of::<$type>() == TypeId::of::<PathBuf>();
                out.push(Described { key, about, default: $value, bounds, is_path });
            }
        })+
    };
}

leaf! {
    u64: number => Value::Integer(i64::try_from(*number).unwrap_or(i64::MAX));
    u32: number => Value::Integer(i64::from(*number));
    bool: flag => Value::Boolean(*flag);
    String: text => Value::String(text.clone());
    PathBuf: path => Value::String(path.display().to_string());
    Vec<String>: list => Value::Array(list.iter().cloned().map(Value::String).collect());
    BTreeMap<String, String>: map =>
        Value::Table(map.iter().map(|(k, v)| (k.clone(), Value::String(v.clone()))).collect());
}
