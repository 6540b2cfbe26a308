//! The list of mutants: deliberate bugs that the feature `mutants` compiles in, to prove that the checks detect them.
//!
//! A process activates at most one mutant, before its first step (`--mutant NAME` or `UNDERSTUDY_MUTANT`). Without the feature,
//! [`Mutant::on`] is constantly false. I1 to I17 are the invariants in docs/internals/protocol.md.
//!
//! The production code does not mention mutants. Each mutant has *hooks*: functions in the `mutants.rs` beside the code that it breaks.
//! `build.rs` compiles a copy of the sources in which the hooks wrap expressions of that code. To add a mutant:
//!
//! 1. Add a line to the list below.
//! 2. Add a hook that takes the correct value as its first argument, and returns that value unless the mutant is active. A comment above
//!    the hook quotes text that occurs exactly once in the target file, with the expression in backticks:
//!    ```ignore
//!    // in authority.rs: `!lease.is_retired() && either()`
//!    pub fn is_leased(is_leased: bool) -> bool {
//!        is_leased || Mutant::SkipLeaseCheck.on()
//!    }
//!    ```
//!    `tests/mutants/weave.rs` describes the full syntax. The test `mutants` fails if a quotation no longer matches.
//!
//! Quotations make renames more expensive, so add a mutant only for a real bug, or for a check that no mutant exercises.

macro_rules! mutants {
    ($($(#[$doc:meta])* $name:ident = $text:literal;)*) => {
        /// A deliberate bug.
        #[derive(Clone, Copy, PartialEq, Eq, Debug)]
        pub enum Mutant { $($(#[$doc])* $name,)* }

        impl Mutant {
            pub const ALL: &'static [Mutant] = &[$(Mutant::$name,)*];

            pub fn name(self) -> &'static str {
                match self { $(Mutant::$name => $text,)* }
            }

            pub fn parse(text: &str) -> Option<Mutant> {
                match text { $($text => Some(Mutant::$name),)* _ => None }
            }
        }
    };
}

mutants! {
    // ---- Faults that the product once had.
    /// A primary logs a request whose deadline has passed (I8).
    RunAfterDeadline = "run-after-deadline";
    /// A request executes although an outcome lookup has fenced its id (I8).
    FencedRuns = "fenced-runs";
    /// A node that forwarded a write twice resends it under a new id when the old id has expired (I8).
    ExpiredMeansNotRun = "expired-means-not-run";
    /// A node reports `applied = no` when the managers refuse an expired client id (I8).
    ForgottenIdNeverRan = "forgotten-id-never-ran";
    /// A computed orphan is dropped if another attempt returned the same result, even with other changes (I7).
    CompareOnlyOutcomes = "compare-only-outcomes";
    /// An orphan that created an object is reapplied although the key has been deleted since the failover.
    ApplyOverDeleted = "apply-over-deleted";
    /// A returning replica does not resubmit the part of its unreplicated tail that its log no longer holds (I7).
    SkipWhatIsTrimmed = "skip-what-is-trimmed";
    /// A new primary admits a replica to the in-sync set by its own, possibly stale, commit point (I6).
    JudgeMembersByOwnCommit = "judge-members-by-own-commit";
    /// A primary trims records that a joining replica lacks, while the managers may make it a secondary (I7).
    TrimWhatJoiningCopyLacks = "trim-what-joining-copy-lacks";
    /// A primary forgets its request to make a replica a secondary when that replica falls behind (I7).
    ForgetWhatWasAsked = "forget-what-was-asked";
    /// A primary counts a secondary's staged data as durable when it trims the log (I7).
    CountWhatIsStaged = "count-what-is-staged";
    /// A joining replica counts as a secondary that has the write (I7).
    CountJoiningCopies = "count-joining-copies";
    /// A stopping node exits as soon as it has stopped writing, although replicas may lack records (I7).
    ExitBeforeReplicated = "exit-before-replicated";
    /// Any acknowledgement counts as progress, even from a stalled replica (I13).
    AnswerIsProgress = "answer-is-progress";
    /// A primary does not withdraw an assignment request that has become obsolete.
    KeepAsking = "keep-asking";
    /// A primary serves bounded reads before its own disk has the committed records.
    FreshBeforeItsDisk = "fresh-before-its-disk";
    /// New replicas are placed on a store that the operator has declared lost (I13).
    PlaceOnLostStores = "place-on-lost-stores";
    /// A shard whose replicas were rebuilt in other sites never gets its missing site back (I13).
    IgnoreMissingSites = "ignore-missing-sites";
    /// A shard starts at epoch 1, although an earlier namespace of the same name has used that epoch (I3).
    BeginEpochsAnew = "begin-epochs-anew";
    /// An expired client whose clock ran ahead causes all clients with earlier ids to be refused (I11).
    AheadKeepsOthersOut = "ahead-keeps-others-out";
    /// Managers keep serving although a peer has seen newer tables, such as those of a recovery (I2).
    BelieveOldTables = "believe-old-tables";
    /// A relay sends a delta to a subscriber whose position lies between two of the relay's own states (I10).
    RelayDeltaFromAnyPosition = "relay-delta-from-any-position";
    /// A relay that restarts with another scope serves its cache as if the cache had the new scope (I10).
    RelayServesOtherScope = "relay-serves-other-scope";
    /// A new leader steps the cluster time to the median of the wall clocks (I15).
    ElectionStepsClock = "election-steps-clock";
    /// A merge discards an orphan because its retry succeeded, although the retry changed nothing (I7).
    OutcomeProvesEffect = "outcome-proves-effect";
    /// An orphan is applied although a later request, which found nothing to change, asked for the opposite (I8).
    IgnoreUnmetRequests = "ignore-unmet-requests";
    /// The retry of a write that is in a conflict or was discarded is reported as applied (I8).
    ConflictCountsAsApplied = "conflict-counts-as-applied";

    // ---- Faults that clients must detect (`make black_box`), except for the wrong undo, which the node repairs.
    /// A primary acknowledges a write before its record is durable (I7).
    AnswerBeforePersisting = "answer-before-persisting";
    /// An open cut closes before its stores have returned their orphans (I7).
    CloseCutsEarly = "close-cuts-early";
    /// A returning replica drops its unreplicated tail instead of moving it to the orphan log (I7).
    DropOrphans = "drop-orphans";
    /// The batch of a write lacks the dedup entry (I8).
    ForgetDedupEntry = "forget-dedup-entry";
    /// A replica serves a session read without checking the session token (I9).
    SessionIgnoresToken = "session-ignores-token";
    /// A primary serves without checking its lease (I2).
    SkipLeaseCheck = "skip-lease-check";
    /// A primary trims records that are within the log's retention.
    IgnoreRetention = "ignore-retention";
    /// A returning replica undoes its unreplicated tail from the first record to the last (I3, I12).
    UndoInWrongOrder = "undo-in-wrong-order";
    /// A read in an in_sync namespace sees uncommitted writes (I5).
    VisibleBeforeCommit = "visible-before-commit";

    // ---- Faults for the remaining invariants and checks.
    /// A restarted primary continues in its old epoch (I1).
    NumberOnAfterRestart = "number-on-after-restart";
    /// A compare-and-set on the tables does not compare (I1, I11).
    SkipCompareAndSet = "skip-compare-and-set";
    /// A new leader promotes before the leases that its predecessor may have granted have expired (I2).
    NewLeaderDoesNotWait = "new-leader-does-not-wait";
    /// A primary serves under the grant of one witness, although the lease needs all of them (I2).
    OneWitnessSuffices = "one-witness-suffices";
    /// A replica accepts messages of an epoch below its promise (I4, I14).
    SkipEpochCheck = "skip-epoch-check";
    /// A secondary applies records without checking their order (I4, I12).
    ApplyOutOfOrder = "apply-out-of-order";
    /// A delta omits deletions (I5).
    DeltaKeepsDeleted = "delta-keeps-deleted";
    /// A replica outside the in-sync set can be promoted (I6).
    PromoteNotInSync = "promote-not-in-sync";
    /// A replica that lacks records remains a candidate when its shard changes the mode (I6).
    ModeChangeKeepsStaleCopies = "mode-change-keeps-stale-copies";
    /// A session token counts as reached by its position alone, even on another branch of the log (I9).
    TokenByNumber = "token-by-number";
    /// An update takes effect as soon as one subscriber has accepted it (I10).
    DecideWithoutAll = "decide-without-all";
    /// The leader promotes the least advanced of the sealed replicas (I14).
    PromoteLeastAdvanced = "promote-least-advanced";
    /// A witness treats a lease request (beacon) from a primary without a lease like one from a primary with a lease.
    LeaselessBeaconResets = "leaseless-beacon-resets";
    /// A secondary compares a scrub page before it has reached the position at which the primary read the page.
    ScrubComparesEarly = "scrub-compares-early";
    /// A secondary executes a forwarded operation on its durable state instead of its newest state.
    OperationOnWhatIsDurable = "operation-on-what-is-durable";
    /// A replica that found corruption counts as healthy after it is reopened.
    TrustDamagedCopy = "trust-damaged-copy";
    /// A primary deletes the objects that are due by its own wall clock (I15).
    ExpireByWallClock = "expire-by-wall-clock";
    /// A new leader sends the managers' time before it has made up the time without a leader (I15).
    ClockBeforeStep = "clock-before-step";
    /// A time to live counts from the earliest time that the managers' clock can show (I15).
    TtlFromEarliest = "ttl-from-earliest";

    // ---- Faults of transactions across shards.
    /// A participant votes before its intent is committed (I16).
    VoteBeforeCommit = "vote-before-commit";
    /// A coordinator sends `Commit` before its decision is committed (I16).
    CommitBeforeDecision = "commit-before-decision";
    /// A coordinator responds to the client before its decision is committed (I7).
    AnswerBeforeDecision = "answer-before-decision";
    /// A participant sends `Done` before its finish record is committed (I16).
    DoneBeforeFinish = "done-before-finish";
    /// A coordinator deletes its decision after the first `Done` (I16).
    ForgetAfterFirstDone = "forget-after-first-done";
    /// A new primary presumes an abort before its epoch start is committed (I16).
    AbortBeforeServing = "abort-before-serving";
    /// A replaced primary presumes the abort of an attempt of a later epoch (I16).
    AbortLaterEpoch = "abort-later-epoch";
    /// A coordinator responds to `Ask` with `Abort` although the attempt still runs (I16).
    AbortRunningAttempt = "abort-running-attempt";
    /// A participant drops an intent after a timeout (I16).
    IntentTimesOut = "intent-times-out";
    /// `Commit` applies the attempt's intent at any position (I16).
    CommitAnyIntent = "commit-any-intent";
    /// A new primary does not lock the keys of its intents (I16).
    ResumeWithoutLocks = "resume-without-locks";
    /// Keys that a request only reads or tests are not locked (I16).
    NoSharedLocks = "no-shared-locks";
    /// A write to a single shard ignores locks (I16).
    WriteIgnoresLocks = "write-ignores-locks";
    /// An addition shares its lock although it returns the counter (I16).
    AddKeepsResult = "add-keeps-result";
    /// An addition shares its lock although the request also reads or tests the counter (I16).
    AddHidesTest = "add-hides-test";
    /// Additions share a lock although they may overflow together (I16).
    AddIgnoresOverflow = "add-ignores-overflow";
    /// A participant votes for an addition to a value that is no counter (I16).
    AddIgnoresKind = "add-ignores-kind";
    /// Two attempts of a part hold their locks together (I8).
    AttemptsShareId = "attempts-share-id";
    /// A read waits only for the first of the additions that it meets (I16).
    ReadAwaitsOneAdd = "read-awaits-one-add";
    /// New requests join the holders of a shared lock while a conflicting request waits (I13).
    AddsOvertake = "adds-overtake";
    /// New requests share the lock of a due object, which therefore never expires (I15).
    ShareDueObject = "share-due-object";
    /// Requests queue for a lock, and take it, although they will time out (I13).
    QueueWithoutBound = "queue-without-bound";
    /// An attempt keeps its locks while it waits for a failed shard (I13).
    NoShardIsSilent = "no-shard-is-silent";
    /// A request that waits for a key in doubt blocks its other keys (I13).
    NeverPark = "never-park";
    /// A scan waits for the intents outside its range (I13).
    ScanAwaitsAll = "scan-awaits-all";
    /// The messages of transactions use only the direct link (I13).
    NoRelay = "no-relay";
    /// A read in a single shard ignores intents (I16).
    ReadIgnoresIntents = "read-ignores-intents";
    /// A transaction that only reads does not notice that a participant has lost its locks (I16).
    ConfirmLostLocks = "confirm-lost-locks";
    /// A coordinator releases the participants' locks before the records that it has read are committed (I16).
    ReleaseBeforeCommit = "release-before-commit";
    /// The batch of a decision lacks the dedup entry (I8).
    DecisionWithoutEntry = "decision-without-entry";
    /// A coordinator decides without checking again for a fence or another outcome (I8).
    DecideDespiteFence = "decide-despite-fence";
    /// An attempt that may wait asks all shards at once, and can deadlock (I13).
    LockInAnyOrder = "lock-in-any-order";
    /// A message between shards does not carry the record time (I16).
    MessageWithoutTime = "message-without-time";
    /// A primary ignores a backup's request to raise its record time (I16).
    IgnoreRaisedClock = "ignore-raised-clock";

    // ---- Faults of a namespace that grows.
    /// The leader switches to the children without waiting for the seals of the parent's secondaries (I17).
    GrowWithoutSeal = "grow-without-seal";
    /// The copy into the children leaves out the dedup entries (I17).
    SplitDropsDedup = "split-drops-dedup";
    /// A replica reports final children before they are durable (I17).
    SwitchBeforeDurable = "switch-before-durable";
    /// Children keep the uncommitted changes and the intents of a seal that ended in a promotion (I17).
    KeepProvisional = "keep-provisional";
}

#[cfg(feature = "mutants")]
static CHOSEN: std::sync::OnceLock<Mutant> = std::sync::OnceLock::new();

/// The suffix of a binary's version, which keeps a build with mutants from being mistaken for a release.
pub const VERSION_SUFFIX: &str = if cfg!(feature = "mutants") {
    " (built with mutants: never for use)"
} else {
    ""
};

impl Mutant {
    /// The mutants that the simulator triggers rarely, or never because other rules mask them. The scenario tests
    /// (`node/protocol/scenarios`), or the tests `cluster_control` or `replicas`, must detect these.
    pub const BY_SCENARIO: &'static [Mutant] = &[
        Mutant::ApplyOverDeleted,
        // No replica becomes a secondary before all others have the records that its log no longer holds.
        Mutant::SkipWhatIsTrimmed,
        Mutant::KeepAsking,
        // No invariant depends on the retention.
        Mutant::IgnoreRetention,
        // Simulated clients retry under the same id, so the request still executes only once.
        Mutant::RunAfterDeadline,
        // A participant refuses a delayed `Prepare`, unless the dedup entry of its part has expired.
        Mutant::CommitAnyIntent,
        // The few simulated clients soon leave a gap for the waiting request.
        Mutant::AddsOvertake,
        // Hundreds of seeds may pass before one detects the following mutants.
        Mutant::NewLeaderDoesNotWait,
        Mutant::CompareOnlyOutcomes,
        Mutant::FencedRuns,
        Mutant::CountWhatIsStaged,
        Mutant::ReadAwaitsOneAdd,
        Mutant::AttemptsShareId,
    ];

    /// The mutants that only the simulator's seeds with transactions across shards can trigger.
    pub const OF_TRANSACTIONS: &'static [Mutant] = &[
        Mutant::VoteBeforeCommit,
        Mutant::CommitBeforeDecision,
        Mutant::AnswerBeforeDecision,
        Mutant::DoneBeforeFinish,
        Mutant::ForgetAfterFirstDone,
        Mutant::AbortBeforeServing,
        Mutant::AbortLaterEpoch,
        Mutant::AbortRunningAttempt,
        Mutant::IntentTimesOut,
        Mutant::CommitAnyIntent,
        Mutant::ResumeWithoutLocks,
        Mutant::NoSharedLocks,
        Mutant::WriteIgnoresLocks,
        Mutant::AddKeepsResult,
        Mutant::AddHidesTest,
        Mutant::AddIgnoresOverflow,
        Mutant::AddIgnoresKind,
        Mutant::AttemptsShareId,
        Mutant::ReadAwaitsOneAdd,
        Mutant::AddsOvertake,
        Mutant::ShareDueObject,
        Mutant::QueueWithoutBound,
        Mutant::NoShardIsSilent,
        Mutant::NeverPark,
        Mutant::ScanAwaitsAll,
        Mutant::NoRelay,
        Mutant::ReadIgnoresIntents,
        Mutant::ConfirmLostLocks,
        Mutant::ReleaseBeforeCommit,
        Mutant::DecisionWithoutEntry,
        Mutant::DecideDespiteFence,
        Mutant::LockInAnyOrder,
        Mutant::MessageWithoutTime,
        Mutant::IgnoreRaisedClock,
    ];

    /// The mutants that only the simulator's seeds with a growing namespace can trigger.
    pub const OF_GROWTH: &'static [Mutant] = &[
        Mutant::GrowWithoutSeal,
        Mutant::SplitDropsDedup,
        Mutant::SwitchBeforeDurable,
        Mutant::KeepProvisional,
    ];
}

/// Activates the named mutant for the rest of the process. Only the first choice counts, and an empty name activates none.
///
/// # Errors
/// Fails if the name is unknown, or if this build has no mutants.
pub fn choose(name: &str) -> Result<(), String> {
    if name.is_empty() {
        return Ok(());
    }
    let Some(mutant) = Mutant::parse(name) else {
        let names: Vec<&str> = Mutant::ALL.iter().map(|m| m.name()).collect();
        let names = names.join(", ");
        return Err(format!("there is no mutant '{name}'; there are {names}"));
    };
    #[cfg(feature = "mutants")]
    {
        let _ = CHOSEN.set(mutant);
        Ok(())
    }
    #[cfg(not(feature = "mutants"))]
    Err(format!(
        "this build does not include the mutant {}: build it with --features mutants",
        mutant.name()
    ))
}

impl Mutant {
    /// Returns whether the mutant is active in this process.
    #[cfg(feature = "mutants")]
    pub fn on(self) -> bool {
        CHOSEN.get() == Some(&self)
    }

    /// Returns whether the mutant is active in this process.
    #[cfg(not(feature = "mutants"))]
    #[inline(always)]
    pub const fn on(self) -> bool {
        let _ = self;
        false
    }
}
