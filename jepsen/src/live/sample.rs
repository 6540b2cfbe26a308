//! Bounds a list without dropping its old or its new part.

/// Returns at most `max` items at equal distances, beginning with the first.
pub fn evenly<T>(items: Vec<T>, max: usize) -> impl Iterator<Item = T> {
    let distance = items.len().div_ceil(max).max(1);
    items.into_iter().step_by(distance)
}
