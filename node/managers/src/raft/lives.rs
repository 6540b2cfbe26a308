//! The ids of one data folder, which gets a new one each time that it was set back (`set_back`).
//!
//! The first is drawn when the folder is made. A later one is `FIRST/LIFE/DRAWN`. The number of the life tells who is behind, the caller
//! or the folder. The drawn part tells two lives of one number apart, when a folder was set back twice to the same state.

use understudy_proto::StoreId;

/// The id with which the folder was made.
fn first(id: &str) -> &str {
    id.split_once('/').map_or(id, |(first, _)| first)
}

/// 0 for the first id, and for none.
pub(super) fn life(id: &str) -> u64 {
    let number = id.split('/').nth(1);
    number.and_then(|number| number.parse().ok()).unwrap_or(0)
}

pub(super) fn of_one_folder(one: &str, other: &str) -> bool {
    first(one) == first(other)
}

/// Whether `later` is of the same folder, and of a later life.
pub(super) fn follows(later: &str, earlier: &str) -> bool {
    of_one_folder(later, earlier) && life(later) > life(earlier)
}

/// An id of the next life, which nobody has seen yet.
pub(super) fn draw_after(id: &str) -> String {
    let (next, drawn) = (life(id).saturating_add(1), StoreId(rand::random()));
    format!("{}/{next}/{drawn}", first(id))
}

/// An id of the same life that no folder has: whoever is called by it knows that this life is over.
pub(super) fn ended(id: &str) -> String {
    format!("{}/{}/set-back", first(id), life(id))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_new_id_follows_all_that_the_folder_was_called_by() {
        let second = draw_after(&ended("made"));
        let twin = draw_after("made");
        assert_ne!(second, twin);
        assert!(follows(&second, "made") && follows(&second, &ended("made")));
        assert!(!follows(&second, &twin) && !follows(&second, &ended(&second)));
        assert!(follows(&draw_after(&twin), &second));
        assert!(!follows(&second, "another") && !follows(&second, ""));
    }
}
