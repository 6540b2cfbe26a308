//! Writes a history in Jepsen's format, one EDN map per line, so that Knossos and Elle can check it.

use super::event::Event;
use std::io::{self, Write};

/// Writes one event, with the index that Elle requires.
pub fn edn_line(event: &Event, index: u64, into: &mut impl Write) -> io::Result<()> {
    let (kind, process, f) = (event.kind.name(), event.process, &event.f);
    write!(
        into,
        "{{:index {index}, :type :{kind}, :process {process}, :f :{f}"
    )?;
    // For one register per key (Jepsen's "independent"), the value is a `[key value]` pair.
    match &event.key {
        Some(key) => write!(into, ", :value [{key} {}]", event.value)?,
        None => write!(into, ", :value {}", event.value)?,
    }
    if let Some(time) = event.time_ns {
        write!(into, ", :time {time}")?;
    }
    writeln!(into, "}}")
}
