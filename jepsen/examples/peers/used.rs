//! What processes have used so far, as the kernel counts it in `/proc`: time of the processors, bytes for the disk, memory.

use anyhow::Context;
use std::path::Path;
use std::time::Duration;

/// The unit of the times in `/proc`: fixed at 1/100 s for user space on every architecture of Linux that we build for.
const TICK: Duration = Duration::from_millis(10);

/// Since the servers started. Two of them tell what was used in between.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Used {
    pub server_cpu: Duration,
    /// Of this process, in which all clients are.
    pub client_cpu: Duration,
    pub disk_bytes: u64,
    /// Of all servers, at the later moment.
    pub resident_bytes: u64,
    /// Sent to each further copy, where the system tells it.
    pub sent_bytes: Option<f64>,
    /// Put into each copy's store, likewise.
    pub stored_bytes: Option<f64>,
}

impl Used {
    /// By the kernel's count alone.
    pub fn by(pids: &[u32]) -> anyhow::Result<Used> {
        Ok(Used {
            server_cpu: cpu(pids)?,
            client_cpu: cpu(&[std::process::id()])?,
            disk_bytes: disk_bytes(pids)?,
            resident_bytes: resident_together(pids)?,
            sent_bytes: None,
            stored_bytes: None,
        })
    }

    pub fn since(&self, before: &Used) -> Used {
        let less = |now: Option<f64>, before: Option<f64>| Some(now? - before?);
        Used {
            server_cpu: self.server_cpu.saturating_sub(before.server_cpu),
            client_cpu: self.client_cpu.saturating_sub(before.client_cpu),
            disk_bytes: self.disk_bytes.saturating_sub(before.disk_bytes),
            resident_bytes: self.resident_bytes,
            sent_bytes: less(self.sent_bytes, before.sent_bytes),
            stored_bytes: less(self.stored_bytes, before.stored_bytes),
        }
    }
}

/// User and system time of all these processes, and of the children that they waited for: Redis writes its log anew in one.
pub fn cpu(pids: &[u32]) -> anyhow::Result<Duration> {
    let mut ticks = 0;
    for pid in pids {
        let stat = read(*pid, "stat")?;
        ticks += ticks_of(&stat).with_context(|| format!("/proc/{pid}/stat cannot be read"))?;
    }
    Ok(TICK * ticks)
}

/// What these processes changed in files and the disk has to take. The kernel counts whole pages, each again when it is changed
/// after it was written.
fn disk_bytes(pids: &[u32]) -> anyhow::Result<u64> {
    let mut bytes = 0;
    for pid in pids {
        let io = read(*pid, "io")?;
        let written = number_after(&io, "write_bytes:");
        bytes += written.with_context(|| format!("/proc/{pid}/io tells no write_bytes"))?;
    }
    Ok(bytes)
}

/// Bytes of a process that are in memory.
pub fn resident_bytes(pid: u32) -> anyhow::Result<u64> {
    let kib = number_after(&read(pid, "status")?, "VmRSS:");
    Ok(kib.context("/proc tells no VmRSS")? * 1_024)
}

/// Of several processes: a page that they share, as of their program, counts once.
fn resident_together(pids: &[u32]) -> anyhow::Result<u64> {
    let mut kib = 0;
    for pid in pids {
        let share = number_after(&read(*pid, "smaps_rollup")?, "Pss:");
        kib += share.with_context(|| format!("/proc/{pid}/smaps_rollup tells no Pss"))?;
    }
    Ok(kib * 1_024)
}

/// What a folder takes on its disk, as `du` counts it.
pub fn folder_bytes(folder: &Path) -> anyhow::Result<u64> {
    use std::os::unix::fs::MetadataExt;
    let mut bytes = 0;
    for entry in std::fs::read_dir(folder)? {
        let entry = entry?;
        // Servers at work remove files at any moment.
        let Ok(metadata) = entry.metadata() else {
            continue;
        };
        bytes += metadata.blocks() * 512;
        if metadata.is_dir() {
            bytes += folder_bytes(&entry.path())?;
        }
    }
    Ok(bytes)
}

fn read(pid: u32, what: &str) -> anyhow::Result<String> {
    let path = format!("/proc/{pid}/{what}");
    std::fs::read_to_string(&path).with_context(|| format!("{path}: does the process run?"))
}

/// The fields 14 to 17. The name in field 2 may hold anything, so counting begins behind its last bracket.
fn ticks_of(stat: &str) -> Option<u32> {
    let fields = stat.rsplit_once(')')?.1.split_whitespace();
    let times: Option<Vec<u32>> = fields
        .skip(11)
        .take(4)
        .map(|field| field.parse().ok())
        .collect();
    times
        .filter(|times| times.len() == 4)?
        .iter()
        .sum::<u32>()
        .into()
}

/// The number of the line that begins so.
fn number_after(text: &str, name: &str) -> Option<u64> {
    let rest = text.lines().find_map(|line| line.strip_prefix(name))?;
    rest.split_whitespace().next()?.parse().ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_name_with_brackets_shifts_no_field_and_waited_children_count() {
        let stat = "7 (a b) c) S 1 7 7 0 -1 4194560 1 2 3 4 250 50 20 5 20 0 1 0 9";
        assert_eq!(ticks_of(stat), Some(325));
        assert_eq!(
            ticks_of("7 (cut off) S 1 7 7 0 -1 4194560 1 2 3 4 250"),
            None
        );
    }

    #[test]
    fn lines_are_found_by_their_whole_beginning() {
        let io = "wchar: 9\nwrite_bytes: 4096\ncancelled_write_bytes: 7\n";
        assert_eq!(number_after(io, "write_bytes:"), Some(4096));
        assert_eq!(number_after("VmRSS:\t  1200 kB\n", "VmRSS:"), Some(1200));
        assert_eq!(number_after(io, "read_bytes:"), None);
    }

    #[test]
    fn what_a_system_does_not_tell_stays_untold() {
        let own = Used::by(&[std::process::id()]).unwrap();
        let later = Used {
            disk_bytes: own.disk_bytes + 5,
            sent_bytes: Some(3.0),
            ..own.clone()
        };
        let between = later.since(&own);
        assert_eq!((between.disk_bytes, between.sent_bytes), (5, None));
    }

    #[test]
    fn a_folder_takes_what_its_files_take() {
        let folder = tempfile::tempdir().unwrap();
        let empty = folder_bytes(folder.path()).unwrap();
        std::fs::create_dir(folder.path().join("below")).unwrap();
        std::fs::write(folder.path().join("below/file"), vec![1; 100_000]).unwrap();
        std::fs::File::open(folder.path().join("below/file"))
            .and_then(|file| file.sync_all())
            .unwrap();
        assert!(folder_bytes(folder.path()).unwrap() >= empty + 100_000);
        assert!(resident_bytes(std::process::id()).unwrap() > 100_000);
    }
}
