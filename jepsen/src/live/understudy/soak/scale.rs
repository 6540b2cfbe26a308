//! The sizes, times and faults of a soak test, scaled down from the reference deployment in `docs/operate/sizing.md`.

use crate::faults::{FaultKind, FaultSelection, KILL_ZONE, PlannedFault, Replaced, Target};
use crate::system::Role;
use std::fmt;
use std::ops::Range;
use std::time::Duration;

pub const DAYS: u32 = 30;
/// The days before and after these have no faults, so that their costs can be compared.
pub const FAULT_DAYS: Range<u32> = 6..16;
/// The ledger grows after this many days, so that all days whose costs are compared have the same layout.
const DAYS_BEFORE_GROWTH: u32 = 2;
/// The faults occur twice if each then has this much time.
const FAULT_SLOT_MIN: Duration = Duration::from_secs(60);
pub const NEW_CLIENTS_PER_SECOND: u32 = 20;
pub const PROFILE_BYTES: usize = 1_024;
pub const CACHE_MIB: u64 = 12;
pub const WRITE_BUFFER_MIB: u64 = 4;
/// Less than a shard of the ledger logs in a second, so that its log turns over many times between two backups.
pub const TRIM_STEP_BYTES: u64 = 8 * 1_024;

#[derive(Clone, Copy, Debug)]
pub struct Scale {
    pub time: Duration,
    pub rate: u32,
    pub key_days: u32,
    pub seed: u64,
}

pub fn selections() -> Vec<FaultSelection> {
    let primary = Target::Holder(Role::Primary);
    let kinds = [
        FaultKind::Kill(primary),
        FaultKind::Pause(primary),
        FaultKind::Replace(Replaced::Node),
    ];
    let named = kinds.map(|kind| (kind.name(), kind)).into_iter();
    let named = named.chain([(KILL_ZONE, FaultKind::Kill(Target::Majority))]);
    let select = |(name, kind): (&str, FaultKind)| FaultSelection {
        name: name.to_string(),
        kinds: vec![kind],
        optional: false,
    };
    named.map(select).collect()
}

impl Scale {
    pub fn day(self) -> Duration {
        self.time / DAYS
    }

    pub fn growth_at(self) -> Duration {
        self.day() * DAYS_BEFORE_GROWTH
    }

    /// The reference deployment has about one object for every four transfers of a day.
    pub fn accounts(self) -> u64 {
        u64::from(self.rate) * self.day().as_secs() / 4
    }

    /// The limit by size. The ledger's logs also have a limit of one second by age.
    pub fn log_bytes(self) -> u64 {
        (self.accounts() * 128).max(256 * 1_024)
    }

    /// The managers' log turns over at least once a day.
    pub fn raft_entries(self) -> u64 {
        u64::from(NEW_CLIENTS_PER_SECOND) * self.day().as_secs()
    }

    /// A retry must not come after its idempotency key has expired.
    pub fn deadline(self) -> Duration {
        (self.day() / 2).min(Duration::from_secs(10))
    }

    /// Each fault lasts long enough for the managers to replace replicas.
    pub fn replace_after(self) -> Duration {
        self.faults()[0].length / 2
    }

    pub fn faults(self) -> Vec<PlannedFault> {
        let selections = selections();
        let (time, kinds) = (
            self.day() * FAULT_DAYS.len() as u32,
            selections.len() as u32,
        );
        let count = if time >= FAULT_SLOT_MIN * 2 * kinds {
            2 * kinds
        } else {
            kinds
        };
        let fault = |number: u32| {
            let wanted = (number % kinds) as usize;
            PlannedFault {
                wanted,
                kind: selections[wanted].kinds[0],
                at: self.day() * FAULT_DAYS.start + time / count * number,
                length: time / count / 3,
                seed: self.seed.wrapping_add(number.into()),
            }
        };
        (0..count).map(fault).collect()
    }
}

impl fmt::Display for Scale {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let time = |time: Duration| format!("{:.0} s", time.as_secs_f64());
        let rows = [
            ("", "this run".to_string(), "reference deployment"),
            (
                "idempotency keys are kept",
                time(self.day() * self.key_days),
                "24 h",
            ),
            ("client ids and logs are kept", time(self.day()), "24 h"),
            ("scrub every", time(self.day()), "24 h"),
            (
                "replicas are replaced after",
                time(self.replace_after()),
                "30 s",
            ),
            (
                "rebalancing starts after",
                time(self.replace_after()),
                "60 s",
            ),
            ("operations a second", self.rate.to_string(), "5,000"),
            (
                "new clients a second",
                NEW_CLIENTS_PER_SECOND.to_string(),
                "20",
            ),
            (
                "accounts",
                format!("{} of 1 KiB", self.accounts()),
                "100 million of 5 kB",
            ),
            (
                "log of a shard",
                format!("{} KiB", self.log_bytes() / 1_024),
                "64 MiB",
            ),
            (
                "logs are trimmed in steps of",
                format!("{} KiB", TRIM_STEP_BYTES / 1_024),
                "256 KiB",
            ),
            (
                "log of the managers",
                format!("{} entries", self.raft_entries()),
                "10,000",
            ),
            ("cache of a node", format!("{CACHE_MIB} MiB"), "2 GiB"),
            ("write buffer", format!("{WRITE_BUFFER_MIB} MiB"), "64 MiB"),
        ];
        rows.iter()
            .try_for_each(|(name, here, reference)| writeln!(f, "{name:30}{here:18}{reference}"))
    }
}
