//! Finds the version directories that are in use and must not be removed: those that are mounted, as by `docker run
//! --volume DIR/current:...`, or are the working directory of a process.
//!
//! Only the processes that this one can see are checked. Inside a container those are few, so the manual says to mount
//! the parent directory.

use std::collections::BTreeMap;
use std::fs;
use std::path::{Path, PathBuf};

/// Returns those of the versions that are in use, each with a description of the use.
pub fn in_use(names: &[String]) -> BTreeMap<String, String> {
    let mut uses = BTreeMap::new();
    if names.is_empty() {
        return uses;
    }
    let entries = fs::read_dir("/proc").into_iter().flatten().flatten();
    let processes = entries.filter_map(|entry| {
        let pid: u32 = entry.file_name().to_str()?.parse().ok()?;
        Some((pid, entry.path()))
    });
    let own = fs::read_link("/proc/self/ns/mnt").ok();
    let mut seen: Vec<PathBuf> = Vec::new();
    for (pid, process) in processes {
        let cwd = fs::read_link(process.join("cwd")).unwrap_or_default();
        if let Some(name) = names.iter().find(|name| is_in(&cwd, name)) {
            uses.insert(name.clone(), format!("process {pid} works in it"));
        }
        // Most processes see the same mounts.
        let mounts = fs::read_link(process.join("ns/mnt")).ok();
        if mounts.as_ref().is_some_and(|mounts| seen.contains(mounts)) {
            continue;
        }
        let text = fs::read_to_string(process.join("mountinfo")).unwrap_or_default();
        for (name, at) in mounted(&text, names) {
            let suffix = match mounts == own {
                true => String::new(),
                false => format!(" for process {pid}"),
            };
            uses.insert(name, format!("it is mounted at {at}{suffix}"));
        }
        seen.extend(mounts);
    }
    uses
}

/// Finds the versions in a `mountinfo` file, with their mount points. The fourth field is the mounted directory's path
/// within its file system.
fn mounted(mounts: &str, names: &[String]) -> Vec<(String, String)> {
    let mounted = mounts.lines().filter_map(|mount| {
        let mut fields = mount.split(' ').skip(3);
        let (from, at) = (Path::new(fields.next()?), fields.next()?);
        let name = names.iter().find(|name| is_in(from, name))?;
        Some((name.clone(), at.to_string()))
    });
    mounted.collect()
}

/// Returns whether a path is inside that version's directory. The name contains a hash, so no unrelated directory
/// matches.
fn is_in(path: &Path, name: &str) -> bool {
    let parts: Vec<_> = path.iter().collect();
    parts
        .windows(2)
        .any(|two| two[0] == "versions" && two[1] == name)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_version_that_is_mounted_or_worked_in_is_in_use() {
        let names = ["1.4-0f", "1.5-0a"].map(str::to_string);
        let mounts = "22 1 254:0 / / rw,relatime - ext4 /dev/root rw\n\
            36 22 254:0 /sub/versions/1.4-0f /etc/app ro,relatime master:1 - ext4 /dev/root rw\n\
            37 22 254:0 /sub/versions/1.4-0f2 /etc/other rw - ext4 /dev/root rw\n";
        let found = mounted(mounts, &names);
        assert_eq!(found, [("1.4-0f".to_string(), "/etc/app".to_string())]);
        let below = Path::new("/x/versions/1.5-0a/nginx");
        assert!(is_in(below, &names[1]) && !is_in(below, &names[0]));
        assert!(in_use(&names).is_empty());
    }
}
