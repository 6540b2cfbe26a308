//! Compiles a C library for `LD_PRELOAD`.

use std::path::{Path, PathBuf};
use std::process::Command;

pub fn compile(code: &str, dir: &Path) -> PathBuf {
    let (source, library) = (dir.join("preload.c"), dir.join("preload.so"));
    std::fs::write(&source, code).unwrap();
    let mut cc = Command::new("cc");
    cc.args(["-shared", "-fPIC", "-o"])
        .arg(&library)
        .arg(source);
    assert!(cc.status().expect("a C compiler").success());
    library
}
