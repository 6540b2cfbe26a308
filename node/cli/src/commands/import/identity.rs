//! The identity of an import, under which the import can be repeated without running a line twice.
//!
//! A line's *idempotency key* consists of the import's id, the line's key, and its *occurrence*: the number of earlier
//! lines with that key whose outcome is stored. The line number would not do, because an edit moves lines, and each
//! shard knows only its own requests. Lines with one key go to one shard, which refuses a known idempotency key with
//! other content. So a line runs only after all lines that have run for its key were recognised, in their order.
//!
//! There are two kinds of ids:
//!
//! - **An id that the command has made** is a UUIDv8 with its time and the namespace's retention time. Each line runs
//!   under its idempotency key. A shard would run a line again after forgetting its key, so the id expires.
//! - **A session's id**, from `session new`, gives line n the n-th sequence number, as in all releases. The idempotency
//!   key then belongs to a *claim*: an earlier request that changes nothing, and whose content is a hash of the line.
//!   The claim detects edits. A shard forgets all but the highest sequence numbers, and never runs those again. The
//!   import keeps fewer lines open than a shard remembers. So a forgotten line with a claim has had its response. The
//!   exception is a line that got its claim only after it was forgotten. A *verdict* records which of the two applies.
//!
//! A cluster below feature level 11 has no idempotency keys. There, every import uses a session's id, without claims.

use super::lanes::Job;
use crate::commands::exit::{CommandError, Exit};
use crate::commands::origin::MANAGERS_TIMEOUT;
use prost::Message;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use understudy_client::{Client, ClientId, Error, Namespace, RequestId, Sequence, Write, v1};
use understudy_proto::limits::{DEDUP_AGE_MS, DEDUP_ENTRIES_PER_CLIENT};
use understudy_protocol::features::Feature;
use understudy_runtime::clock;
use xxhash_rust::xxh3::Xxh3;

/// The maximum number of entries from the oldest unfinished one to the newest one that is sent.
pub const WINDOW_MAX: usize = 32_768;
/// The position of a UUID's version.
const VERSION_SHIFT: u32 = 76;

#[derive(Debug)]
pub struct Identity {
    pub id: RequestId,
    /// Whether this process has made the id, so that nothing has run under it before.
    pub is_new: bool,
    /// The maximum number of entries from the oldest unfinished one to the newest one that is sent.
    pub window: usize,
    /// Whether no manager responded, so that the namespace's retention time is unknown.
    pub lacks_managers: bool,
    /// False if the cluster has no idempotency keys.
    has_keys: bool,
    /// The time on this machine's clock from which shards may forget the import's idempotency keys.
    expires_at_ms: u64,
    /// The number of the last entry that turned out to have run before.
    last_duplicate: AtomicU64,
}

impl Identity {
    /// Uses the given id, or makes one. Assumes the default retention if the caller cannot read the namespace's policy.
    pub async fn new(client: &Client, namespace: &str, given: Option<RequestId>) -> Identity {
        let cluster = client.cluster().stale();
        // A repetition waits until its deadline, because the retention decides whether the lines may run again.
        let cluster = match given {
            Some(_) => cluster,
            None => cluster.retry_for(MANAGERS_TIMEOUT),
        };
        let (status, found, (session, _)) = tokio::join!(
            cluster.status(),
            cluster.find_namespace(namespace),
            client.new_session_dated(MANAGERS_TIMEOUT)
        );
        let lacks_managers = matches!(found, Err(Error::Unavailable(_)));
        let policy = found.ok().flatten().and_then(|it| it.policy);
        let (age_ms, entries) = policy.map_or((DEDUP_AGE_MS, DEDUP_ENTRIES_PER_CLIENT), |it| {
            (it.dedup_age_ms, it.dedup_entries as usize)
        });
        let has_keys =
            !status.is_ok_and(|it| stays_without_keys(it.feature_level.unwrap_or_default()));
        let id = given.or((!has_keys).then(|| session.next_request_id()));
        Identity {
            is_new: given.is_none(),
            lacks_managers,
            has_keys,
            ..Identity::at(session.client_id().unix_ms(), age_ms, entries, id)
        }
    }

    /// `now_ms` is the cluster's time. The namespace keeps outcomes for `age_ms`, and `entries` of them for a session.
    fn at(now_ms: u64, age_ms: u64, entries: usize, given: Option<RequestId>) -> Identity {
        let id = given.unwrap_or_else(|| make_id(now_ms, age_ms));
        // Raising the retention time does not bring back the keys that a shard has forgotten.
        let (age_ms, window) = match retention_ms(id) {
            Some(at_first) => (age_ms.min(at_first), WINDOW_MAX),
            None => (age_ms, entries.min(WINDOW_MAX)),
        };
        let end_ms = id.client.unix_ms().saturating_add(age_ms);
        Identity {
            id,
            is_new: given.is_none(),
            window,
            lacks_managers: false,
            has_keys: true,
            expires_at_ms: clock::unix_ms().saturating_add(end_ms.saturating_sub(now_ms)),
            last_duplicate: AtomicU64::new(0),
        }
    }

    pub fn is_of_session(&self) -> bool {
        retention_ms(self.id).is_none()
    }

    pub fn has_expired(&self) -> bool {
        clock::unix_ms() >= self.expires_at_ms
    }

    /// Fails if the entry may have run under an idempotency key that is forgotten. An earlier import has sent at most
    /// a window of entries beyond its last finished one, so an import that has come further continues for any time.
    pub fn check_remembered(&self, number: u64) -> Result<(), CommandError> {
        let may_have_run = number <= self.last_duplicate.load(Relaxed) + WINDOW_MAX as u64;
        if self.is_new || self.is_of_session() || !may_have_run || !self.has_expired() {
            return Ok(());
        }
        Err(CommandError::new(
            Exit::Unknown,
            format!("the import {} is too old to be repeated", self.id),
            "the shards may have forgotten which lines have run (--dedup-age-ms)",
            "read the objects, and import the lines that are missing without --request-id",
        ))
    }

    pub fn on_duplicate(&self, number: u64) {
        self.last_duplicate.fetch_max(number, Relaxed);
    }

    /// Returns the id under which the line runs.
    pub fn request_id(&self, job: &Job) -> RequestId {
        match self.is_of_session() {
            true => RequestId {
                client: self.id.client,
                sequence: Sequence(self.id.sequence.0.saturating_add(job.number - 1)),
            },
            false => self.keyed_id(0, job),
        }
    }

    /// Returns the claim of a line, if the id is a session's. Its condition never holds.
    pub fn claim(&self, namespace: &Namespace, job: &Job) -> Option<Write> {
        (self.is_of_session() && self.has_keys).then(|| {
            let mut hash = Xxh3::with_seed(job.number);
            for op in &job.ops {
                hash.update(&op.encode_length_delimited_to_vec());
            }
            let hash = format!("import {:032x}", hash.digest128());
            let claim = namespace.transaction().read(job.key.clone());
            // One session can make several imports, with different first sequence numbers.
            let id = self.keyed_id(self.id.sequence.0, job);
            claim.if_value(job.key.clone(), hash).request_id(id)
        })
    }

    /// Returns a request that stores whether a forgotten line had a claim. The shard refuses it after the opposite verdict.
    pub fn verdict(&self, namespace: &Namespace, job: &Job, was_claimed: bool) -> Write {
        let text = format!("import {} {} verdict", self.id, job.number);
        let verdict = namespace.transaction().read(job.key.clone());
        let verdict = verdict.if_value(job.key.clone(), format!("{text} {was_claimed}"));
        let key = [text.as_bytes(), &job.key].concat();
        verdict.request_id(RequestId::from_idempotency_key(&key))
    }

    /// Later releases must derive the same id, because they may repeat an import of this one.
    fn keyed_id(&self, first: u64, job: &Job) -> RequestId {
        let text = format!("import {} {first} {} ", self.id.client, job.occurrence);
        RequestId::from_idempotency_key(&[text.as_bytes(), &job.key].concat())
    }
}

/// Whether the cluster's level is below that of idempotency keys, and is not about to rise.
fn stays_without_keys(levels: v1::FeatureLevel) -> bool {
    let is_held = levels.newest <= levels.level || !levels.waits_for.is_empty();
    is_held && levels.level < Feature::IdempotencyKeys.level().0
}

/// Returns a UUIDv8 whose last 32 bits are the retention time in seconds. Servers refuse it as a session's id, so an
/// earlier release cannot run the lines again under sequence numbers.
fn make_id(now_ms: u64, age_ms: u64) -> RequestId {
    let seconds = u32::try_from(age_ms / 1_000).unwrap_or(u32::MAX);
    let bits = (rand::random::<u128>() << 32) | u128::from(seconds);
    let version_7 = ClientId::from_parts(now_ms, bits);
    RequestId {
        client: ClientId(version_7.0 ^ ((7 ^ 8) << VERSION_SHIFT)),
        sequence: Sequence(1),
    }
}

/// Returns the retention time in an id of [`make_id`], and `None` for any other id.
fn retention_ms(id: RequestId) -> Option<u64> {
    let is_made = (id.client.0 >> VERSION_SHIFT) & 0xf == 8;
    is_made.then(|| u64::from(id.client.0 as u32) * 1_000)
}

#[cfg(test)]
mod tests {
    use super::*;

    const NOW_MS: u64 = 1_800_000_000_000;
    const HOUR_MS: u64 = 3_600_000;

    fn job(number: u64, key: &'static str, occurrence: u64) -> Job {
        Job {
            number,
            line: number,
            key: key.into(),
            occurrence,
            ops: Vec::new(),
        }
    }

    #[test]
    fn a_made_id_expires_also_if_the_retention_is_raised_later() {
        let first = Identity::at(NOW_MS, HOUR_MS, 10, None);
        assert!(!first.id.client.is_uuid_v7() && !first.id.client.is_keyed());
        let repeat = |after_ms, age_ms| Identity::at(NOW_MS + after_ms, age_ms, 10, Some(first.id));
        assert!(repeat(HOUR_MS / 2, HOUR_MS).check_remembered(1).is_ok());
        assert!(repeat(HOUR_MS / 2, 1_000).check_remembered(1).is_err());
        let late = repeat(HOUR_MS, 100 * HOUR_MS);
        assert!(late.check_remembered(1).is_err());
        late.on_duplicate(50_000);
        let last = 50_000 + WINDOW_MAX as u64;
        assert!(late.check_remembered(last).is_err() && late.check_remembered(last + 1).is_ok());
        assert!(
            Identity::at(NOW_MS, 0, 10, None)
                .check_remembered(1)
                .is_ok()
        );
    }

    #[test]
    fn only_a_cluster_that_stays_at_an_old_level_gets_no_keys() {
        let is_old = |level, newest, waits: usize| {
            stays_without_keys(v1::FeatureLevel {
                level,
                newest,
                waits_for: vec!["node 1 is older".into(); waits],
                ..v1::FeatureLevel::default()
            })
        };
        assert!(is_old(0, 0, 0) && is_old(10, 10, 0) && is_old(10, 17, 1));
        assert!(!is_old(1, 17, 0) && !is_old(11, 17, 1));
    }

    #[test]
    fn the_ids_of_lines_never_change() {
        let identity = |id: &str| Identity::at(NOW_MS, HOUR_MS, 10, id.parse().ok());
        let session = identity("01a20480-5567-7b5f-89b8-fa73fbb9dc77:10");
        assert_eq!(session.request_id(&job(3, "a", 0)).sequence, Sequence(12));
        assert_eq!(session.window, 10);
        let made = identity("01a20480-5567-8b5f-89b8-fa7300015180:1");
        let key = b"import 01a20480-5567-8b5f-89b8-fa7300015180 0 2 a";
        for number in [3, 70] {
            let expected = RequestId::from_idempotency_key(key);
            assert_eq!(made.request_id(&job(number, "a", 2)), expected);
        }
    }
}
