//! Loads a complete history from one file, or merges several files by time.
//!
//! Events with equal times can have several valid orders (`ties.rs`). The public methods call each such order a *round*.

use super::clock::Clock;
use super::decode::{Decoded, Decoder};
use super::event::InputError;
use super::number::{Stamp, TimeUnit};
use super::operation::{NEVER, Operation, Operations};
use super::order::{self, Disagreement, Order, Stamps};
use super::read::{self, Format};
use super::source::{Remark, Source};
use super::ties;
use rustc_hash::FxHashMap;
use std::io::Read;
use std::path::Path;

#[derive(Clone, Default, Debug, clap::Args)]
#[non_exhaustive]
pub struct ReadOptions {
    /// The format of the input [default: detected from the content]
    #[arg(long)]
    pub format: Option<Format>,
    /// What orders the events of a file [default: the lines; refused if times or indexes give another verdict]
    #[arg(long)]
    pub order: Option<Order>,
    /// The unit of numeric times, for the report page and leased-locks [default: ns for events with integer times]
    #[arg(long, value_name = "UNIT")]
    pub time_unit: Option<TimeUnit>,
    /// Drop this field from every record; may be repeated
    #[arg(long = "ignore-field", value_name = "NAME")]
    pub ignored_fields: Vec<String>,
}

#[derive(Default, Debug)]
pub struct History {
    pub operations: Operations,
    pub source: Source,
    /// True if the file has one record per operation, with call and return times.
    pub has_intervals: bool,
    /// The other orders that the file suggests. A verdict is reliable only if it holds in these too.
    pub disagreements: Vec<Disagreement>,
    keys: SortKeys,
    clock: Option<Clock>,
    /// The number of orders that events with equal times can have.
    tie_orders: usize,
}

/// The values by which the events are sorted. Both lists have one item for each event, in the events' current order.
#[derive(Default, Debug)]
struct SortKeys {
    /// The times, or the indexes with [`Order::Index`].
    stamps: Stamps,
    /// The original positions in the events' files.
    positions: Vec<usize>,
}

impl SortKeys {
    fn push(&mut self, stamp: Option<Stamp>, position: usize) {
        self.stamps.push(stamp);
        self.positions.push(position);
    }

    /// Appends the keys of some events of `other`.
    fn extend_from(&mut self, other: &SortKeys, events: impl Iterator<Item = usize>) {
        for event in events {
            self.push(other.stamps[event], other.positions[event]);
        }
    }
}

impl History {
    /// Reads `path`, where `-` is standard input.
    pub fn read(path: &Path, options: &ReadOptions) -> Result<History, InputError> {
        History::read_from(read::open(path)?, options)
    }

    pub fn read_from(
        input: impl Read + 'static,
        options: &ReadOptions,
    ) -> Result<History, InputError> {
        let (_, records) = read::records(input, options.format)?;
        let mut decoder = Decoder::new(records, options.clone());
        let mut history = History::default();
        let indexes = history.pair_events(&mut decoder);
        history.source = decoder.source;
        history.has_intervals = decoder.intervals == Some(true);
        history.clock = decoder.clock;
        let lacks_unit =
            options.time_unit.is_none() && matches!(history.clock, None | Some(Clock::Number));
        let mut times = history.keys.stamps.iter().flatten();
        if lacks_unit && (history.has_intervals || times.any(|time| !time.is_integer())) {
            history.clear_nanoseconds();
        }
        match indexes.and_then(|indexes| history.arrange(options.order, indexes)) {
            Ok(()) => Ok(history),
            Err(error) => Err(InputError::at(
                error.line,
                history.source.resolve(&error.what),
            )),
        }
    }

    /// Adds the operations of a file whose times come from the same clock. [`History::finish_merge`] has to follow the
    /// last file. The errors of both have lines that [`Source::locate`] understands.
    pub fn merge(&mut self, name: String, file: History) -> Result<(), InputError> {
        let lines = self.source.add_file(name, &file.source);
        match (file.operations.all.first(), file.clock) {
            (None, _) => self.source.notice("files without operations", lines + 1),
            (Some(first), Some(clock)) => {
                clock.require_same(&mut self.clock, lines + first.line)?
            }
            (Some(_), None) => {}
        }
        let events = self.operations.events;
        self.operations
            .count_events(file.operations.events, lines + 1)?;
        for mut operation in file.operations.all {
            operation.line += lines;
            operation.invoked += events;
            if operation.end_line > 0 {
                operation.end_line += lines;
            }
            if operation.ended != NEVER {
                operation.ended += events;
            }
            let f = &file.operations.names[operation.f as usize];
            operation.f = self.operations.number_of(f, operation.line)?;
            operation.process = self
                .source
                .process_number(file.source.process(operation.process));
            self.operations.all.push(operation);
        }
        let remarks = file.source.remarks.into_iter();
        self.source
            .remarks
            .extend(remarks.map(|(event, remark)| (event + events, remark)));
        self.keys.extend_from(&file.keys, 0..file.keys.stamps.len());
        Ok(())
    }

    /// Orders the merged operations by time. Operations of different processes overlap if one is called at the time
    /// when the other returns.
    pub fn finish_merge(&mut self) -> Result<(), InputError> {
        self.sort(Order::Time)
    }

    /// Returns the number of orders (rounds) in which events with equal times have to be checked, or 0 if the lines order the
    /// events. It is the largest number of processes that return and call again at the same time, because one order
    /// reflects the sequence of only one of these processes.
    pub fn rounds(&self) -> usize {
        self.tie_orders
    }

    /// Puts events with equal times into the order with this number, which is below [`History::rounds`].
    /// A violation in any of these orders is real.
    pub fn select_round(&mut self, round: usize) {
        let mut points = order::points(&self.operations);
        let position = |event: usize| self.keys.positions[event];
        self.tie_orders = ties::sort(
            &mut points,
            &self.operations,
            &self.keys.stamps,
            &position,
            round,
        );
        order::renumber(&mut self.operations, &points);
        let old_events = || points.iter().map(|point| point.event);
        let old_keys = std::mem::take(&mut self.keys);
        self.keys.extend_from(&old_keys, old_events());
        let mut remarks = std::mem::take(&mut self.source.remarks);
        let moved = |(new, old)| Some((new, remarks.remove(&(old as u32))?));
        self.source.remarks = (0..).zip(old_events()).filter_map(moved).collect();
    }

    /// Collects the operations in the order of the file. Returns the events' indexes.
    fn pair_events(&mut self, decoder: &mut Decoder) -> Result<Stamps, InputError> {
        let mut open = FxHashMap::default();
        let mut indexes = Stamps::new();
        while let Some(Decoded {
            event,
            time,
            index,
            remark,
        }) = decoder.next_event()?
        {
            let line = event.line;
            self.keys.push(time, indexes.len());
            indexes.push(index);
            match self.operations.add(event, &mut open)? {
                None => decoder
                    .source
                    .notice("skipped info events without an invocation", line),
                Some(_) if remark == Remark::default() => {}
                Some(invoked) => {
                    let merged = decoder.source.remarks.entry(invoked).or_default();
                    merged.node = remark.node.or(merged.node.take());
                    merged.error = remark.error.or(merged.error.take());
                }
            }
        }
        if let Some(first) = open.values().min() {
            let what = "operations without a completion, taken as unknown";
            decoder
                .source
                .notice_many(what, open.len() as u64, self.operations.all[*first].line);
        }
        Ok(indexes)
    }

    /// Removes the times in nanoseconds from a history whose unit is unknown.
    fn clear_nanoseconds(&mut self) {
        for operation in &mut self.operations.all {
            (operation.time_ns, operation.end_time_ns) = (None, None);
        }
        for event in &mut self.source.nemesis {
            event.time_ns = None;
        }
    }

    fn arrange(&mut self, order: Option<Order>, indexes: Stamps) -> Result<(), InputError> {
        match order {
            None | Some(Order::Time) if self.has_intervals => self.finish_merge(),
            _ if self.has_intervals => Err(InputError::at(
                0,
                "records with call and return times can be ordered only by time",
            )),
            Some(Order::Lines) => Ok(()),
            Some(Order::Time) => self.sort(Order::Time),
            Some(Order::Index) => {
                self.keys.stamps = indexes;
                self.sort(Order::Index)
            }
            None => self.find_disagreements(&indexes),
        }
    }

    fn find_disagreements(&mut self, indexes: &Stamps) -> Result<(), InputError> {
        for (order, stamps) in [(Order::Time, &self.keys.stamps), (Order::Index, indexes)] {
            if stamps.iter().flatten().is_sorted() {
                continue;
            }
            order::require_forward(&self.operations, order, stamps)?;
            order::require_one_run(&self.operations, order, stamps)?;
            if let Some(found) = Disagreement::find(&self.operations, order, stamps) {
                let what = format!(
                    "events whose {} disagrees with the order of the lines",
                    order.name()
                );
                let first = found.stricter_at.into_iter().chain(found.looser_at).min();
                self.source
                    .notice_many(&what, found.count, first.unwrap_or(0));
                self.disagreements.push(found);
            }
        }
        Ok(())
    }

    fn sort(&mut self, order: Order) -> Result<(), InputError> {
        order::require_stamps(&self.operations, order, &self.keys.stamps)?;
        order::require_forward(&self.operations, order, &self.keys.stamps)?;
        self.require_sequential_processes()?;
        self.select_round(0);
        Ok(())
    }

    /// Refuses overlapping operations of one process. They indicate files of different runs, or a file given twice.
    fn require_sequential_processes(&self) -> Result<(), InputError> {
        let span = |operation: &Operation| {
            Some((
                operation.process,
                order::span(operation, &self.keys.stamps)?,
                operation.line,
            ))
        };
        let mut spans: Vec<_> = self.operations.all.iter().filter_map(span).collect();
        spans.sort_unstable();
        for pair in spans.windows(2) {
            let (process, (_, end), earlier_line) = pair[0];
            let (next_process, (start, _), line) = pair[1];
            if process == next_process && start < end {
                let what = format!(
                    "process {process} calls an operation before that of line {earlier_line} returns; concurrent clients need different ids, or none"
                );
                return Err(InputError::at(line, what));
            }
        }
        Ok(())
    }
}
