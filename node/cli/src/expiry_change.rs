//! Describes how a record changed an object's expiry time, for the commands and the web page.

use understudy_client::v1;
use understudy_runtime::clock::utc;

/// Formats a change to the expiry time. Returns `None` if the time was only kept, or removed with the object.
pub fn expiry_change_text(change: &v1::ObjectChange) -> Option<String> {
    let is_removal = |it: &v1::ComponentChange| it.new.is_none() && it.added.is_none();
    let has_components = !change.components.is_empty();
    match (change.old_expires_at_ms, change.expires_at_ms) {
        (None, None) => change.touched.then(|| "does not expire".to_string()),
        (Some(old), Some(new)) if old == new && has_components => None,
        (_, Some(new)) => Some(format!("expires at {}", utc(new))),
        (Some(_), None) if has_components && change.components.iter().all(is_removal) => None,
        (Some(_), None) => Some("no longer expires".to_string()),
    }
}
