//! Reads events from JSON lines.

pub use super::readers::JsonLines;
