//! Lists the later requests that an orphan's change would undo, although they found nothing to change.

use crate::record::change::ObjectChange;
use crate::shard::primary::later_writes::Mark;

/// Returns the kinds of those requests, each with its component. If the object is unchanged, requests cannot have missed
/// the parts that the orphan found, so their history is not needed.
pub fn contradicted_by(change: &ObjectChange, is_unchanged: bool) -> Vec<(Mark, &[u8])> {
    let mut marks: Vec<(Mark, &[u8])> = Vec::new();
    let (components, creates) = (change.visible_components(), change.before.is_none());
    for component in components.iter().filter(|it| !it.change.is_removal()) {
        if !is_unchanged || component.change.old_position().is_none() {
            marks.push((Mark::WantsNoComponent, &component.name));
        }
    }
    let mut add = |kinds: [Mark; 2]| marks.extend(kinds.map(|mark| (mark, &b""[..])));
    if creates || !is_unchanged {
        add([Mark::WantsNoObject, Mark::WantsNoPrefix]);
    }
    match change.expiry() {
        (seen, left) if seen == left && !creates => {}
        (_, Some(_)) => add([Mark::WantsOwnExpiry, Mark::WantsNoExpiry]),
        (_, None) => add([Mark::WantsOwnExpiry, Mark::WantsAnyExpiry]),
    }
    marks
}
