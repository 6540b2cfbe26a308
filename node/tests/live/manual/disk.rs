//! Fills a disk, as other programs would, until it stays full.

use crate::small_disk::Disk;
use std::time::{Duration, Instant};
use tokio::time::sleep;

/// A node's reserve is one eighth of this: 64 MiB.
pub const DISK_MIB: u64 = 512;
/// Less than the reserve, but enough for deletes.
const LEFT_MIB: u64 = 60;
/// When its disk fills up, a node reclaims dead data in its store. Its pauses between these rounds are shorter than
/// this.
const CALM: Duration = Duration::from_secs(4);

pub async fn fill(disk: &Disk) {
    let mut since = Instant::now();
    while since.elapsed() < CALM {
        if disk.free_mib() > LEFT_MIB {
            disk.fill_to(LEFT_MIB);
            since = Instant::now();
        }
        sleep(Duration::from_millis(100)).await;
    }
}
