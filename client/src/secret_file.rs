//! Advice for fixing a secret file that every user of the machine can read.

use std::fs::File;
use std::io::ErrorKind;
use std::path::Path;

/// Returns the command or step that restricts the file's permissions. On a read-only file system, only the mount can
/// change them.
pub fn permissions_advice(path: &Path) -> String {
    // Nothing is written. A read-only file system reports that error before it checks permissions.
    let opened = File::options().append(true).open(path);
    match opened.map_err(|error| error.kind()) {
        Err(ErrorKind::ReadOnlyFilesystem) => {
            "mount it with the mode 0440 (in Kubernetes `defaultMode: 0440` of the volume)"
                .to_string()
        }
        _ => format!("chmod 600 {}", path.display()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_writable_file_gets_chmod_advice_and_stays_unchanged() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("key");
        std::fs::write(&path, "secret").unwrap();
        assert_eq!(
            permissions_advice(&path),
            format!("chmod 600 {}", path.display())
        );
        assert_eq!(std::fs::read(&path).unwrap(), b"secret");
    }
}
