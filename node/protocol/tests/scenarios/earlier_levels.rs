//! Replays a scenario at the feature levels of earlier releases, at which a cluster runs until its upgrade is complete.
//!
//! The output has to equal the transcript, except below the level of short records. There, records are larger, and puts
//! take the general path, which orders the changes of a batch differently.

use super::script::Script;
use super::world::World;
use understudy_protocol::features::{Feature, FeatureLevel};

pub fn replay(name: &str, script: &Script, level_min: FeatureLevel) -> Result<(), String> {
    let levels = FeatureLevel::OF_RELEASES.iter().copied();
    for level in levels.filter(|level| (level_min..FeatureLevel::KNOWN).contains(level)) {
        let mut world = World::new();
        world.level = level;
        let difference = if level.has(Feature::ShortRecords) {
            script.first_difference(&mut world, <[String]>::to_vec)
        } else if OVERWRITE_IN_A_BATCH.contains(&name) {
            script.first_difference(&mut world, without_batches)
        } else if DEPEND_ON_RECORD_SIZES.contains(&name) {
            with_halved_values(script)?.first_difference(&mut world, sorted_words)
        } else {
            script.first_difference(&mut world, sorted_words)
        };
        if let Some(difference) = difference {
            return Err(format!(
                "{difference}at feature level {level}: see {}",
                file!()
            ));
        }
    }
    Ok(())
}

fn sorted_words(lines: &[String]) -> Vec<String> {
    let words = lines.iter().flat_map(|line| line.split([' ', ',', ':']));
    let mut words: Vec<String> = words
        .filter(|it| !it.is_empty())
        .map(String::from)
        .collect();
    words.sort_unstable();
    words
}

/// Removes the lines of batches. The changes of a long batch are on their own lines, with the deepest indentation.
fn without_batches(lines: &[String]) -> Vec<String> {
    let is_batch = |line: &str| line.contains(" writes batch ") || line.starts_with("    ");
    lines
        .iter()
        .filter(|line| !is_batch(line))
        .cloned()
        .collect()
}

/// Halves the length of each value such as `a*300000`, in the commands and in the expected output.
fn with_halved_values(script: &Script) -> Result<Script, String> {
    let halve = |part: &str| {
        let rest = part.trim_start_matches(|it: char| it.is_ascii_digit());
        match part[..part.len() - rest.len()].parse::<usize>() {
            Ok(length) => format!("{}{rest}", length / 2),
            Err(_) => part.to_string(),
        }
    };
    let parts: Vec<String> = script.to_string().split('*').map(halve).collect();
    Script::parse(&parts.join("*"))
}

/// The scenarios in which one batch writes an object twice. The general path omits the first write.
const OVERWRITE_IN_A_BATCH: &[&str] = &[
    "a_damaged_copy_that_is_deleted_is_sound_again",
    "a_delta_leaves_a_candidate",
    "a_delta_waits_for_the_slowest",
    "a_failover_in_the_middle_of_a_delta",
    "a_request_is_worked_out_by_its_primary",
    "a_secondary_takes_records_only_in_order",
    "in_sync_answers_when_every_member_has_it",
];

/// The scenarios in which records have to reach a size limit. Without short records, a record contains each new value
/// twice, so values of half the length reach the same limits.
const DEPEND_ON_RECORD_SIZES: &[&str] = &[
    "a_copy_is_completed_with_the_log_that_it_lacks",
    "a_full_copy_begins_where_a_copy_stands_that_is_nearly_a_secondary",
    "a_full_copy_begins_where_the_slowest_stands",
    "a_full_disk_does_not_stop_a_shard_for_good",
    "a_full_disk_keeps_no_copy_from_being_complete",
    "a_rebuilt_copy_keeps_its_orphans",
    "the_log_is_kept_as_its_namespace_says",
    "the_log_is_trimmed_by_need_and_size",
    "what_a_primary_holds_back_is_not_lost",
    "what_a_trimmed_log_deleted_cannot_be_told",
    "who_has_everything_again_is_not_left_behind",
    "who_was_not_heard_yet_has_what_was_before",
    "who_was_not_heard_yet_is_waited_for",
];
