//! Mistakes that can be built in here on purpose, see `understudy_protocol::mutant`: those of subscribers, and of who serves them.

use understudy_client::subscriber::machine::Saved;
use understudy_proto::LogPosition;
use understudy_proto::scope::Scope;
use understudy_protocol::mutant::Mutant;

/// Whether a subscriber says that it accepts before the new values are on its disk.
pub fn accepts_before_it_is_kept() -> bool {
    Mutant::AcceptBeforeKeeping.on()
}

/// Whether the outcome of an update lets it take effect.
pub fn takes_effect(applied: bool) -> bool {
    applied || Mutant::ShowDeclined.on()
}

/// Whether what was accepted is shown at once.
pub fn shows_what_is_open() -> bool {
    Mutant::ShowOpen.on()
}

/// Whether a relay says for its subscribers that they accept, before they did.
pub fn a_relay_answers_itself() -> bool {
    Mutant::RelayAnswersItself.on()
}

/// Up to where a copy tells subscribers of its log.
pub fn follows_what_is_committed(committed: LogPosition, logged: LogPosition) -> LogPosition {
    match Mutant::ShowUncommitted.on() {
        true => logged,
        false => committed,
    }
}

/// In which scope a subscriber that starts has everything.
pub fn scope_of_cache(had: Option<Scope>, wanted: &Scope) -> Option<Scope> {
    match Mutant::SkipAfterChangeOfScope.on() {
        true => had.map(|_| wanted.clone()),
        false => had,
    }
}

/// The cache that a relay serves after a start with the scope `wanted`.
pub fn cache_of_relay<V>(mut cache: Saved<V>, wanted: &Scope) -> Saved<V> {
    if Mutant::RelayServesOtherScope.on() {
        cache.scope = cache.scope.map(|_| wanted.clone());
    }
    cache
}

/// The position from which a relay computes the changes for a subscriber at `at`. `own`: the relay's states, ascending.
pub fn start_of_delta(at: LogPosition, own: &[LogPosition]) -> LogPosition {
    if !Mutant::RelayDeltaFromAnyPosition.on() {
        return at;
    }
    let gap = own.windows(2).find(|two| two[0] < at && at < two[1]);
    gap.map_or(at, |two| two[0])
}
