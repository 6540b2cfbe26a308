//! Reads the memory limit of this process's cgroup, in version 1 or 2.

use std::fs::read_to_string;
use std::path::{Path, PathBuf};

/// Version 1 shows "no limit" as a number near 2^63. Version 2 shows `max`.
const UNLIMITED: u64 = 1 << 62;

/// Returns the lowest limit of the cgroup and its ancestors. `root` is the root of the file system.
pub fn memory_limit(root: &Path) -> Option<u64> {
    let groups = read_to_string(root.join("proc/self/cgroup")).ok()?;
    let mounts = std::fs::read(root.join("proc/self/mountinfo")).ok()?;
    String::from_utf8_lossy(&mounts)
        .lines()
        .filter_map(|mount| limit_in_mount(root, mount, &groups))
        .min()
}

/// `mount` is a line of `mountinfo`, and `groups` has a line `id:controllers:path` for each hierarchy.
fn limit_in_mount(root: &Path, mount: &str, groups: &str) -> Option<u64> {
    let has = |list: &str, name: &str| list.split(',').any(|it| it == name);
    let (paths, file_system) = mount.split_once(" - ")?;
    let controller = match file_system.split(' ').collect::<Vec<_>>()[..] {
        ["cgroup2", ..] => "",
        ["cgroup", _, options] if has(options, "memory") => "memory",
        _ => return None,
    };
    let group = groups.lines().find_map(|line| {
        let (controllers, path) = line.split_once(':')?.1.split_once(':')?;
        has(controllers, controller).then_some(path)
    })?;
    // A container mounts only its own part of the hierarchy.
    let mut paths = paths.split(' ').skip(3).map(unescape);
    let (mounted_group, mount_point) = (paths.next()?, paths.next()?);
    let top = root.join(mount_point.strip_prefix("/").ok()?);
    let below = Path::new(group).strip_prefix(mounted_group).ok()?;
    let dirs = below.ancestors().map(|group| top.join(group));
    dirs.filter_map(|dir| limit_of(&dir)).min()
}

fn limit_of(dir: &Path) -> Option<u64> {
    let read = |name| read_to_string(dir.join(name)).unwrap_or_default();
    // Beyond `memory.high` the kernel stalls the process, which would cost a node its leases.
    let own = ["memory.max", "memory.high", "memory.limit_in_bytes"].map(read);
    // Version 1 also reports the limits of ancestors that are not mounted.
    let stat = read("memory.stat");
    let inherited = stat
        .lines()
        .filter_map(|line| line.strip_prefix("hierarchical_memory_limit "));
    let texts = own.iter().map(|text| text.trim()).chain(inherited);
    let limits = texts.filter_map(|text| text.parse::<u64>().ok());
    limits.filter(|limit| *limit < UNLIMITED).min()
}

/// Decodes the spaces and backslashes in a path of `mountinfo`. The names of systemd's units have backslashes.
fn unescape(path: &str) -> PathBuf {
    path.replace(r"\040", " ").replace(r"\134", r"\").into()
}

#[cfg(test)]
mod tests {
    use super::*;

    const V2: &str = "30 20 0:26 / /cg rw shared:4 - cgroup2 cgroup2 rw,nsdelegate\n";

    fn limit(groups: &str, mounts: &str, files: &[(&str, &str)]) -> Option<u64> {
        let root = tempfile::tempdir().unwrap();
        let proc = [
            ("proc/self/cgroup", groups),
            ("proc/self/mountinfo", mounts),
        ];
        for (name, text) in proc.iter().chain(files) {
            let path = root.path().join(name);
            std::fs::create_dir_all(path.parent().unwrap()).unwrap();
            std::fs::write(path, text).unwrap();
        }
        memory_limit(root.path())
    }

    #[test]
    fn version_2_takes_the_lowest_limit_of_the_ancestors() {
        let files = [
            ("cg/memory.max", "900\n"),
            ("cg/a/memory.max", "500\n"),
            ("cg/a/b/memory.max", "max\n"),
            ("cg/a/c:d/memory.high", "300\n"),
        ];
        assert_eq!(limit("0::/\n", V2, &files), Some(900));
        assert_eq!(limit("0::/a/b\n", V2, &files), Some(500));
        assert_eq!(limit("0::/a/c:d\n", V2, &files), Some(300));
    }

    #[test]
    fn version_1_is_found_in_a_container_on_a_hybrid_host() {
        let mounts = format!(r"{V2}40 30 0:36 /pod\134x2d1 /v1 ro - cgroup cgroup rw,cpu,memory");
        let groups = "5:pids:/\n4:cpu,memory:/pod\\x2d1\n0::/\n";
        let own = ("v1/memory.limit_in_bytes", "700\n");
        assert_eq!(limit(groups, &mounts, &[own]), Some(700));
        let stat = ("v1/memory.stat", "rss 1\nhierarchical_memory_limit 600\n");
        assert_eq!(limit(groups, &mounts, &[own, stat]), Some(600));
        let none = ("v1/memory.limit_in_bytes", "9223372036854771712\n");
        assert_eq!(limit(groups, &mounts, &[none]), None);
    }

    #[test]
    fn missing_or_malformed_files_mean_no_limit() {
        assert_eq!(limit("0::/\n", V2, &[]), None);
        assert_eq!(limit("0::/\n", V2, &[("cg/memory.max", "much")]), None);
        assert_eq!(limit("?", " - cgroup2", &[]), None);
    }
}
