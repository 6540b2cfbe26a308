//! The `init` command: writes the example in `starter/` to a directory. It never overwrites a file.

use crate::say;
use crate::shell::quote;
use anyhow::{Context, ensure};
use std::fs::{self, File};
use std::io::Write;
use std::path::PathBuf;

const SYSTEM_FILE: &str = "system.toml";
const FILES: [(&str, &str); 3] = [
    (SYSTEM_FILE, include_str!("starter/system.toml")),
    ("server.py", include_str!("starter/server.py")),
    ("client.py", include_str!("starter/client.py")),
];

#[derive(clap::Args, Debug)]
pub struct Init {
    /// The directory for system.toml, server.py and client.py. It is created if necessary
    dir: PathBuf,
}

impl Init {
    pub fn run(self) -> anyhow::Result<u8> {
        let dir = std::path::absolute(&self.dir)?;
        let files = FILES.map(|(name, text)| (dir.join(name), text));
        for (path, _) in &files {
            ensure!(
                path.symlink_metadata().is_err(),
                "{} already exists; nothing was written",
                path.display()
            );
        }
        fs::create_dir_all(&dir).with_context(|| format!("cannot create {}", dir.display()))?;
        for (path, text) in &files {
            File::create_new(path)
                .and_then(|mut file| file.write_all(text.as_bytes()))
                .with_context(|| format!("cannot write {}", path.display()))?;
            say!("wrote {}", path.display());
        }
        say!("\nThe server has a bug. This command finds it, and needs Python 3.10 or later:\n");
        say!(
            "    understudy-jepsen test --system {}",
            quote(dir.join(SYSTEM_FILE).display())
        );
        say!("\nThen fix the line marked BUG in server.py, and run the command again.");
        Ok(0)
    }
}
