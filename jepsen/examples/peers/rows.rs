//! The rows of the result table. A row compares several subjects by several figures. A subject is one system under one
//! load, and a figure is a metric such as throughput. A round measures every subject once.
//!
//! A figure is the median over the rounds. A ratio is computed within each round, from figures measured a minute or two apart, and the
//! median of these ratios is reported.

use crate::etcd_loads::Load;
use crate::etcd_ranges::Read;
use crate::load::Measured;
use crate::payments::ACCOUNTS;
use crate::rounds::Rounds;
use crate::subjects::*;
use serde::Serialize;
use std::fmt::Write;

/// The number of replicas in every system.
const COPIES: f64 = 3.0;
/// The name of a line that repeats the previous line's measurement with the program of `--baseline`.
const BASELINE: &str = "  the same, baseline";

pub struct Row {
    pub number: u8,
    title: &'static str,
    /// The labelled subjects. The first is the reference for the ratios.
    pub lines: &'static [(&'static str, Subject)],
    figures: &'static [Figure],
}

const SPEED: &[Figure] = &[
    Figure::PerSecond,
    Figure::P50,
    Figure::P99,
    Figure::ServerCpu,
    Figure::ClientCpu,
];

/// The figures of a load that does not saturate the servers.
const COST: &[Figure] = &[
    Figure::PerSecond,
    Figure::P50,
    Figure::P99,
    Figure::ServerShare,
    Figure::Memory,
];

const LARGE_VALUES: &[Figure] = &[
    Figure::DiskRate,
    Figure::ValueRate,
    Figure::ServerCpu,
    Figure::MaintenanceShare,
    Figure::NodeMemory,
];

/// The figures of a first read, and of its repetitions.
const READ_COST: &[Figure] = &[
    Figure::First,
    Figure::FirstServerCpu,
    Figure::P50,
    Figure::ServerCpu,
];

/// Returns the lines that run one load against both systems.
const fn side_by_side(load: Load) -> [(&'static str, Subject); 2] {
    [("understudy", ours(load)), ("etcd", theirs(load))]
}

/// Returns the lines that run transfers among this many accounts in both systems.
const fn transfers(accounts: usize) -> [(&'static str, Subject); 2] {
    [
        (
            "understudy, HTTP to any node",
            Subject::Transfers(Bank::Understudy, accounts),
        ),
        (
            "postgresql, two standbys",
            Subject::Transfers(Bank::Postgres, accounts),
        ),
    ]
}

pub const ROWS: &[Row] = &[
    Row {
        number: 1,
        title: "puts of 256 B, 64 clients with one request each",
        lines: &[
            ("understudy, lazy", LAZY),
            ("redis, fsync always", REDIS_SET),
            ("etcd", ETCD_PUT),
        ],
        figures: SPEED,
    },
    Row {
        number: 2,
        title: "puts of 256 B, 64 requests over few connections",
        lines: &[
            ("understudy, lazy, 4 clients x 16", LAZY_OF_FEW),
            ("redis, fsync always, 1 x 64", REDIS_PIPELINE),
        ],
        figures: SPEED,
    },
    Row {
        number: 3,
        title: "puts of 256 B on three disks, 64 clients",
        lines: &[
            ("understudy, in_sync", IN_SYNC),
            ("redis, fsync always, WAIT 2", REDIS_WAIT),
            ("etcd, on two of three disks", ETCD_PUT),
        ],
        figures: SPEED,
    },
    Row {
        number: 4,
        title: "reads of 256 B, 64 clients",
        lines: &[
            ("understudy, at the primary", READ),
            ("etcd, linearizable", ETCD_GET),
            ("redis, GET", REDIS_GET),
        ],
        figures: SPEED,
    },
    Row {
        number: 5,
        title: "one client alone, one disk",
        lines: &[
            ("understudy, lazy", LAZY_ALONE),
            ("redis, fsync always", REDIS_ALONE),
        ],
        figures: SPEED,
    },
    Row {
        number: 5,
        title: "one client alone, several disks",
        lines: &[("understudy, in_sync", IN_SYNC_ALONE), ("etcd", ETCD_ALONE)],
        figures: SPEED,
    },
    Row {
        number: 6,
        title: "lazy puts beside the least that three nodes must do, 64 clients",
        lines: &[
            ("understudy, lazy", LAZY),
            ("minimal server", Subject::Minimal),
        ],
        figures: SPEED,
    },
    Row {
        number: 7,
        title: "bytes of a put of 256 B, for each copy",
        lines: &[
            ("understudy, lazy", LAZY),
            ("redis, fsync always", REDIS_SET),
            ("etcd", ETCD_PUT),
        ],
        figures: &[Figure::Sent, Figure::Stored, Figure::OnDisk],
    },
    Row {
        number: 8,
        title: "five puts in one transaction, 64 clients",
        lines: &[("5 puts of one shard", TRANSACTION), ("1 put", LAZY)],
        figures: SPEED,
    },
    Row {
        number: 9,
        title: "values of 16 KiB, 64 clients",
        lines: &[("understudy, lazy", LAZY_16), ("one writer", WRITER_16)],
        figures: LARGE_VALUES,
    },
    Row {
        number: 9,
        title: "values of 256 KiB, 64 clients",
        lines: &[("understudy, lazy", LAZY_256), ("one writer", WRITER_256)],
        figures: LARGE_VALUES,
    },
    Row {
        number: 10,
        title: "etcd's clients: puts of 256 B, 64 clients",
        lines: &[
            ("understudy", ours(PUTS)),
            ("etcd", theirs(PUTS)),
            ("understudy, its own client", Subject::Native),
        ],
        figures: SPEED,
    },
    Row {
        number: 11,
        title: "etcd's clients: linearizable gets of 256 B, 64 clients",
        lines: &side_by_side(GETS),
        figures: SPEED,
    },
    Row {
        number: 12,
        title: "etcd's clients: from a put to its event at each member, 64 clients that put",
        lines: &side_by_side(Load::WatchDelay),
        figures: &[Figure::PerSecond, Figure::P50, Figure::P99],
    },
    Row {
        number: 13,
        title: "etcd's clients: from the leader's SIGKILL to the next acknowledged put",
        lines: &side_by_side(Load::Failover),
        figures: &[Figure::Elapsed],
    },
    Row {
        number: 14,
        title: "etcd's clients: renewals of many leases, each every 3.3 s, 100 on a stream",
        lines: &side_by_side(Load::Leases),
        figures: COST,
    },
    Row {
        number: 15,
        title: "etcd's clients: events of many watches, 100 on a stream, 1,000 puts a second",
        lines: &side_by_side(Load::Watches),
        figures: COST,
    },
    Row {
        number: 16,
        title: "etcd's clients: lists of many keys in pages of 500, 1,000 puts a second",
        lines: &side_by_side(Load::List),
        figures: &[
            Figure::Elapsed,
            Figure::P50,
            Figure::P99,
            Figure::ServerShare,
            Figure::Memory,
        ],
    },
    Row {
        number: 17,
        title: "lazy puts of 256 B over many keys, 64 clients",
        lines: &[("1,000,000 keys", LAZY_MILLION), ("10,000 keys", LAZY)],
        figures: &[
            Figure::PerSecond,
            Figure::P50,
            Figure::P99,
            Figure::ServerCpu,
            Figure::MaintenanceShare,
            Figure::OnDisk,
            Figure::NodeMemory,
        ],
    },
    Row {
        number: 18,
        title: "etcd's clients, a large prefix: limit 1",
        lines: &side_by_side(Load::Read(Read::FirstKey)),
        figures: READ_COST,
    },
    Row {
        number: 18,
        title: "etcd's clients, a large prefix: limit 500",
        lines: &side_by_side(Load::Read(Read::Page)),
        figures: READ_COST,
    },
    Row {
        number: 18,
        title: "etcd's clients, a large prefix: the count",
        lines: &side_by_side(Load::Read(Read::Count)),
        figures: READ_COST,
    },
    Row {
        number: 18,
        title: "etcd's clients, a large prefix: all keys without values",
        lines: &side_by_side(Load::Read(Read::KeysOnly)),
        figures: READ_COST,
    },
    Row {
        number: 18,
        title: "etcd's clients, a large prefix: descending, limit 1",
        lines: &side_by_side(Load::Read(Read::LastKey)),
        figures: READ_COST,
    },
    Row {
        number: 18,
        title: "etcd's clients, a large prefix: the newest key by mod revision",
        lines: &side_by_side(Load::Read(Read::NewestKey)),
        figures: READ_COST,
    },
    Row {
        number: 18,
        title: "etcd's clients, a large prefix: one key at an older revision",
        lines: &side_by_side(Load::Read(Read::OldKey)),
        figures: READ_COST,
    },
    Row {
        number: 18,
        title: "etcd's clients, a large prefix: limit 500 at an older revision",
        lines: &side_by_side(Load::Read(Read::OldPage)),
        figures: READ_COST,
    },
    Row {
        number: 18,
        title: "etcd's clients, a large prefix: limit 1 in a transaction",
        lines: &side_by_side(Load::Read(Read::FirstKeyInTransaction)),
        figures: READ_COST,
    },
    Row {
        number: 18,
        title: "etcd's clients, a large prefix: its deletion",
        lines: &side_by_side(Load::DeletePrefix),
        figures: &[Figure::Elapsed, Figure::ServerCpu],
    },
    Row {
        number: 19,
        title: "payments with an idempotency key on three disks, 64 clients",
        lines: &[
            (
                "understudy, HTTP to any node",
                Subject::Payments(Ledger::Understudy),
            ),
            (
                "postgresql, two standbys",
                Subject::Payments(Ledger::Postgres),
            ),
            (
                "redis, fsync always, WAITAOF",
                Subject::Payments(Ledger::Redis),
            ),
        ],
        figures: SPEED,
    },
    Row {
        number: 20,
        title: "lazy puts of 256 B as unary gRPC calls, 64 clients",
        lines: &[("one call for each put", UNARY), ("on the stream", LAZY)],
        figures: SPEED,
    },
    Row {
        number: 21,
        title: "lazy puts of 256 B with a time to live, 64 clients",
        lines: &[("with a time to live", EXPIRING), ("without", LAZY)],
        figures: SPEED,
    },
    Row {
        number: 22,
        title: "transfers among 10,000 accounts on three disks, 64 clients",
        lines: &transfers(ACCOUNTS),
        figures: SPEED,
    },
    Row {
        number: 23,
        title: "transfers among 10 accounts on three disks, 64 clients",
        lines: &transfers(HOT_ACCOUNTS),
        figures: &[
            Figure::PerSecond,
            Figure::P50,
            Figure::P99,
            Figure::FewestOfClient,
            Figure::MostOfClient,
        ],
    },
];

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Figure {
    PerSecond,
    P50,
    P99,
    ServerCpu,
    ClientCpu,
    Sent,
    Stored,
    OnDisk,
    DiskRate,
    ValueRate,
    /// Server CPU usage as a percentage of one core.
    ServerShare,
    /// The percentage of the server CPU time that drain, flush and compaction take.
    MaintenanceShare,
    Memory,
    NodeMemory,
    Elapsed,
    First,
    FirstServerCpu,
    /// The lowest number of requests that one client completed.
    FewestOfClient,
    MostOfClient,
}

impl Figure {
    /// Returns the table heading and the JSON name.
    fn names(self) -> (&'static str, &'static str) {
        match self {
            Figure::PerSecond => ("per second", "per_second"),
            Figure::P50 => ("p50 ms", "p50_ms"),
            Figure::P99 => ("p99 ms", "p99_ms"),
            Figure::ServerCpu => ("server CPU us", "server_cpu_us"),
            Figure::ClientCpu => ("client CPU us", "client_cpu_us"),
            Figure::Sent => ("B sent", "sent_bytes"),
            Figure::Stored => ("B stored", "stored_bytes"),
            Figure::OnDisk => ("B on disk", "disk_bytes"),
            Figure::DiskRate => ("MB/s on disk", "disk_mb_per_second"),
            Figure::ValueRate => ("MB/s of values", "value_mb_per_second"),
            Figure::ServerShare => ("server CPU %", "server_cpu_percent"),
            Figure::MaintenanceShare => ("RocksDB CPU %", "maintenance_cpu_percent"),
            Figure::Memory => ("MB in memory", "resident_mb"),
            Figure::NodeMemory => ("MB of a node", "node_resident_mb"),
            Figure::Elapsed => ("ms in all", "took_ms"),
            Figure::First => ("first: ms", "first_ms"),
            Figure::FirstServerCpu => ("first: CPU ms", "first_server_cpu_ms"),
            Figure::FewestOfClient => ("client: fewest", "client_requests_min"),
            Figure::MostOfClient => ("client: most", "client_requests_max"),
        }
    }

    fn extract(self, measured: &Measured) -> Option<f64> {
        let megabytes = |bytes: f64| bytes * measured.per_second / 1e6;
        match self {
            Figure::PerSecond => Some(measured.per_second),
            Figure::P50 => Some(measured.p50_ms),
            Figure::P99 => Some(measured.p99_ms),
            Figure::ServerCpu => measured.server_cpu_us,
            Figure::ClientCpu => measured.client_cpu_us,
            Figure::Sent => measured.sent_bytes,
            Figure::Stored => measured.stored_bytes,
            Figure::OnDisk => Some(measured.disk_bytes / COPIES),
            Figure::DiskRate => Some(megabytes(measured.disk_bytes)),
            Figure::ValueRate => measured.value_bytes.map(megabytes),
            Figure::ServerShare => measured
                .server_cpu_us
                .map(|us| us * measured.per_second / 1e4),
            Figure::MaintenanceShare => {
                let server_cpu = measured.server_cpu_us.filter(|us| *us > 0.0)?;
                Some(100.0 * measured.maintenance_cpu_us? / server_cpu)
            }
            Figure::Memory => measured.resident_bytes.map(|bytes| bytes / 1e6),
            Figure::NodeMemory => measured.node_resident_bytes.map(|bytes| bytes / 1e6),
            Figure::Elapsed => measured.took_ms,
            Figure::First => measured.first_ms,
            Figure::FirstServerCpu => measured.first_server_cpu_ms,
            Figure::FewestOfClient => measured.client_requests_min.map(|count| count as f64),
            Figure::MostOfClient => measured.client_requests_max.map(|count| count as f64),
        }
    }
}

/// A row with the results of all rounds.
#[derive(Serialize)]
pub struct RowResult {
    row: u8,
    title: &'static str,
    lines: Vec<Line>,
}

#[derive(Serialize)]
struct Line {
    name: &'static str,
    cells: Vec<Cell>,
}

#[derive(Serialize)]
struct Cell {
    figure: &'static str,
    #[serde(skip)]
    heading: &'static str,
    median: Option<f64>,
    /// The first line's figure, divided by this one. For a baseline it is the previous line's figure, divided by this one.
    ratio: Option<f64>,
    rounds: Vec<Option<f64>>,
}

impl Row {
    /// Computes the row's cells.
    pub fn fill(&self, rounds: &Rounds) -> RowResult {
        let line = |name, own: &[Measured], reference: &[Measured]| {
            let cells = self.figures.iter();
            let cells = cells.map(|figure| cell(*figure, own, ratio(*figure, reference, own)));
            Line {
                name,
                cells: cells.collect(),
            }
        };
        let first = rounds.results(self.lines[0].1);
        let mut lines = Vec::new();
        for &(name, subject) in self.lines {
            let (own, baseline) = (rounds.results(subject), rounds.baseline(subject));
            let reference = if lines.is_empty() { &[] } else { &first[..] };
            lines.push(line(name, &own, reference));
            if !baseline.is_empty() {
                lines.push(line(BASELINE, &baseline, &own));
            }
        }
        RowResult {
            row: self.number,
            title: self.title,
            lines,
        }
    }
}

fn cell(figure: Figure, measured: &[Measured], ratio: Option<f64>) -> Cell {
    let (heading, name) = figure.names();
    let rounds: Vec<Option<f64>> = measured.iter().map(|one| figure.extract(one)).collect();
    Cell {
        figure: name,
        heading,
        median: median(rounds.iter().copied().flatten()),
        ratio,
        rounds,
    }
}

/// Returns the median of the per-round ratios.
fn ratio(figure: Figure, first: &[Measured], own: &[Measured]) -> Option<f64> {
    let rounds = first.iter().zip(own);
    let ratios = rounds.filter_map(|(first, own)| {
        let own = figure.extract(own).filter(|own| *own > 0.0)?;
        Some(figure.extract(first)? / own)
    });
    median(ratios)
}

/// Returns the median. For an even count it is the mean of the two middle values.
pub fn median(values: impl Iterator<Item = f64>) -> Option<f64> {
    let mut values: Vec<f64> = values.collect();
    values.sort_by(f64::total_cmp);
    let upper = *values.get(values.len() / 2)?;
    match values.len() % 2 {
        0 => Some((values[values.len() / 2 - 1] + upper) / 2.0),
        _ => Some(upper),
    }
}

/// Formats all rows as one table.
pub fn table(rows: &[RowResult]) -> String {
    let mut text = String::new();
    for row in rows {
        let title = format!("{}. {}", row.row, row.title);
        let _ = writeln!(text, "{title}");
        let _ = write!(text, "{:<34}", "");
        for cell in row.lines.iter().take(1).flat_map(|line| &line.cells) {
            let _ = write!(text, " {:>16}", cell.heading);
        }
        text.push('\n');
        for line in &row.lines {
            let _ = write!(text, "   {:<31}", line.name);
            for cell in &line.cells {
                let _ = write!(text, " {:>16}", format_cell(cell));
            }
            text.push('\n');
        }
        text.push('\n');
    }
    text.push_str("In brackets: the first line's figure divided by this one.\n");
    let mut lines = rows.iter().flat_map(|row| &row.lines);
    if lines.any(|line| line.name == BASELINE) {
        text.push_str("For a baseline: the previous line's figure divided by this one.\n");
    }
    text
}

fn format_cell(cell: &Cell) -> String {
    let median = cell.median.map_or("-".to_string(), three_digits);
    match cell.ratio {
        Some(ratio) => format!("{median} ({})", three_digits(ratio)),
        None => median,
    }
}

/// Formats a value with at least three significant digits, or three decimals if it is below one.
fn three_digits(value: f64) -> String {
    match value.abs() {
        size if size >= 99.95 => format!("{value:.0}"),
        size if size >= 9.995 => format!("{value:.1}"),
        size if size >= 0.9995 => format!("{value:.2}"),
        _ => format!("{value:.3}"),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::rounds::Round;

    fn measured(per_second: f64) -> Measured {
        Measured {
            per_second,
            disk_bytes: 6e6,
            ..Measured::default()
        }
    }

    #[test]
    fn median_of_odd_even_and_empty_input() {
        assert_eq!(median([5.0, 1.0, 3.0].into_iter()), Some(3.0));
        assert_eq!(median([4.0, 1.0].into_iter()), Some(2.5));
        assert_eq!(median([].into_iter()), None);
    }

    /// The machine is half as fast in the second round, which does not affect the ratio.
    #[test]
    fn ratios_are_computed_within_a_round() {
        let ours = [100.0, 50.0, 90.0].map(measured);
        let theirs = [200.0, 100.0, 200.0].map(measured);
        let row = &ROWS[1];
        let mut rounds = Rounds::default();
        for (ours, theirs) in ours.into_iter().zip(theirs) {
            rounds.kept.push(Round {
                results: vec![(row.lines[0].1, ours), (row.lines[1].1, theirs)],
                baseline: Vec::new(),
            });
        }
        let filled = row.fill(&rounds);
        let per_second = |line: usize| &filled.lines[line].cells[0];
        assert_eq!(
            (per_second(0).median, per_second(0).ratio),
            (Some(90.0), None)
        );
        assert_eq!(per_second(1).median, Some(200.0));
        assert_eq!(per_second(1).ratio, Some(0.5));
        let table = table(&[filled]);
        assert!(table.contains(" 200 (0.500)"), "{table}");
    }

    #[test]
    fn a_baseline_is_compared_with_the_line_that_it_repeats() {
        let mut rounds = Rounds::default();
        rounds.kept.push(Round {
            results: vec![(LAZY_MILLION, measured(60.0)), (LAZY, measured(120.0))],
            baseline: vec![(LAZY_MILLION, measured(20.0)), (LAZY, measured(30.0))],
        });
        let row = ROWS.iter().find(|row| row.number == 17).unwrap();
        let lines = row.fill(&rounds).lines;
        let ratios: Vec<_> = lines.iter().map(|line| line.cells[0].ratio).collect();
        assert_eq!(ratios, [None, Some(3.0), Some(0.5), Some(4.0)]);
    }

    #[test]
    fn disk_rate_covers_all_replicas_and_disk_bytes_cover_one() {
        let measured = measured(2.0);
        assert_eq!(Figure::DiskRate.extract(&measured), Some(12.0));
        assert_eq!(Figure::OnDisk.extract(&measured), Some(2e6));
        assert_eq!(Figure::ValueRate.extract(&measured), None);
    }

    #[test]
    fn every_subject_of_a_row_is_measured_once_a_round() {
        for row in ROWS {
            for (name, subject) in row.lines {
                let times = ORDER.iter().filter(|one| *one == subject).count();
                assert_eq!(times, 1, "{} {name}", row.number);
            }
        }
    }

    #[test]
    fn small_and_large_figures_have_three_digits() {
        let texts = [12_345.6, 99.96, 12.34, 1.0, 0.1234].map(three_digits);
        assert_eq!(texts, ["12346", "100", "12.3", "1.00", "0.123"]);
    }
}
