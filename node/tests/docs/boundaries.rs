//! Checks the package layers of docs/internals/architecture.md. Cargo then rejects any import from a package that is not a dependency.
//!
//! The `clippy.toml` files restrict the use of clocks, I/O and hash tables inside the packages.

use serde::Deserialize;
use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::process::Command;

/// Each package, the workspace packages that it may depend on, and the external crates that it must not require.
#[rustfmt::skip]
const LAYERS: &[(&str, &str, &str)] = &[
    // The simulator runs these in virtual time and compiles them quickly, so networking is at most an optional feature.
    ("proto", "", HEAVY),
    ("protocol", "proto", HEAVY),
    ("forecast", "proto protocol", HEAVY),
    ("client", "proto", HEAVY),
    ("jepsen", "proto protocol forecast client etcd checker devcluster live", HEAVY),
    ("live", "proto protocol forecast client etcd checker devcluster", "rocksdb openraft"),
    // The checker judges the histories of any system.
    ("checker", "", HEAVY),
    ("etcd", "proto protocol", "tokio rocksdb openraft"),
    // The store blocks on its own threads, and knows no network.
    ("store", "proto protocol", "tokio tonic openraft"),
    ("wire", "proto protocol client", "tokio rocksdb openraft"),
    ("runtime", "proto protocol client wire", "rocksdb openraft"),
    ("managers", "proto protocol runtime store wire", ""),
    // A data node reaches the disk only through the store.
    ("server", "proto protocol client etcd runtime store wire", "rocksdb openraft"),
    // The demo and the benchmarks see a cluster as any client does.
    ("devcluster", "proto forecast client etcd runtime", "openraft"),
    ("cli", "proto protocol forecast client etcd runtime store managers server devcluster wire", "rocksdb openraft"),
    ("node", "cli", HEAVY),
];
const HEAVY: &str = "tokio tonic rocksdb openraft";
/// The only external crates of the protocol. None of them has a clock, I/O, threads or randomness.
const PROTOCOL_CRATES: &str = "bytes crc32c rmp-serde serde xxhash-rust";
/// The modules of the checker, from the lowest layer to the highest.
const CHECKER_LAYERS: &[&str] = &[
    "duration evidence graph history plural result output",
    "model",
    "bounds caveats excerpt fields time_limit",
    "models report",
    "bank convergence counter_bounds elle exactly_once leased_locks linearizable rollout sessions set_full unique_ids watches",
    "model_program page",
    "cli",
];

#[derive(Deserialize)]
struct Package {
    name: String,
    manifest_path: PathBuf,
    dependencies: Vec<Dependency>,
    features: BTreeMap<String, Vec<String>>,
}

#[derive(Deserialize)]
struct Dependency {
    name: String,
    /// `dev` or `build`, and `None` for a normal dependency.
    kind: Option<String>,
    optional: bool,
    uses_default_features: bool,
    features: Vec<String>,
}

fn packages() -> Vec<Package> {
    let arguments = ["metadata", "--format-version=1", "--no-deps", "--offline"];
    let output = Command::new(env!("CARGO")).args(arguments).output();
    let output = output.unwrap();
    assert!(output.status.success(), "{output:?}");
    let mut metadata: serde_json::Value = serde_json::from_slice(&output.stdout).unwrap();
    serde_json::from_value(metadata["packages"].take()).unwrap()
}

fn is_allowed(package: &str, dependency: &Dependency) -> bool {
    let layer = LAYERS.iter().find(|layer| layer.0 == package);
    let (_, internal, banned) = layer.unwrap_or_else(|| panic!("add {package} to LAYERS"));
    let contains = |list: &str, name: &str| list.split(' ').any(|word| word == name);
    let enables = |feature: &str| dependency.features.iter().any(|name| name == feature);
    match dependency.name.strip_prefix("understudy-") {
        Some(name) => {
            let needs_network = enables("grpc")
                || enables("subscriber")
                || (name == "client" && dependency.uses_default_features);
            // `devcluster` always needs the network, and its default feature `bench` needs RocksDB.
            let is_heavy = needs_network
                || (name == "live" && !dependency.optional)
                || (name == "devcluster"
                    && (!dependency.optional
                        || dependency.uses_default_features
                        || enables("bench")));
            contains(internal, name) && !enables("mutants") && !(is_heavy && *banned == HEAVY)
        }
        None if package == "protocol" => contains(PROTOCOL_CRATES, &dependency.name),
        None => dependency.optional || !contains(banned, &dependency.name),
    }
}

#[test]
fn packages_depend_only_on_lower_layers() {
    for package in packages() {
        let name = package.name.trim_start_matches("understudy-");
        for dependency in package.dependencies.iter().filter(|it| it.kind.is_none()) {
            let (target, features) = (&dependency.name, &dependency.features);
            let is_allowed = is_allowed(name, dependency);
            assert!(is_allowed, "{name} must not use {target} {features:?}");
        }
    }
}

/// A build of the whole workspace has the feature, so no other test would notice it in the product.
#[test]
fn only_the_simulator_and_tests_enable_the_invariant_checks() {
    let enables = |package: &Package| {
        let normal = package.dependencies.iter().filter(|it| it.kind.is_none());
        let requested = normal.flat_map(|dependency| &dependency.features);
        let mut features = requested.chain(package.features.values().flatten());
        features.any(|name| name == "invariants" || name.ends_with("/invariants"))
    };
    let enabling = packages().into_iter().filter(enables);
    let names: Vec<String> = enabling.map(|package| package.name).collect();
    assert_eq!(names, ["understudy-jepsen"]);
}

#[test]
fn every_source_file_has_a_header_comment() {
    fn check(path: &Path) {
        if path.is_dir() {
            let entries = path.read_dir().unwrap();
            entries.for_each(|entry| check(&entry.unwrap().path()));
        } else if path.extension().is_some_and(|extension| extension == "rs") {
            let text = std::fs::read_to_string(path).unwrap();
            assert!(text.starts_with("//!"), "{path:?} has no `//!` header");
        }
    }
    for package in packages() {
        check(&package.manifest_path.with_file_name("src"));
    }
}

/// Returns the first name of each path that begins with `prefix`, or the names in the braces that follow it.
fn names_after<'a>(code: &'a str, prefix: &str) -> Vec<&'a str> {
    let paths = code.split(prefix).skip(1).flat_map(|rest| {
        let group = rest.strip_prefix('{').and_then(|it| it.split(';').next());
        group.map_or(vec![rest], |group| group.split(',').collect())
    });
    let is_boundary = |c: char| !c.is_alphanumeric() && c != '_';
    let names = paths.filter_map(|path| path.trim_start().split(is_boundary).next());
    names.filter(|name| !name.is_empty()).collect()
}

#[test]
fn the_modules_of_the_checker_import_only_lower_layers() {
    /// The macros `note` and `say` are defined in the module `output`.
    fn defining_module(name: &str) -> &str {
        match name {
            "note" | "say" => "output",
            _ => name,
        }
    }
    fn layer(name: &str) -> Option<usize> {
        let module = defining_module(name);
        let lists = |layer: &&str| layer.split(' ').any(|name| name == module);
        CHECKER_LAYERS.iter().position(lists)
    }
    fn check(path: &Path, module: &str, is_root: bool) {
        let name = path.file_stem().unwrap().to_str().unwrap();
        if path.is_dir() {
            for entry in path.read_dir().unwrap() {
                let path = entry.unwrap().path();
                check(&path, module, is_root && path.ends_with("mod.rs"));
            }
        } else if !matches!(name, "tests" | "against_brute_force") {
            let text = std::fs::read_to_string(path).unwrap();
            let lines = text.lines().map(str::trim_start);
            // An inline module holds tests.
            let lines = lines.take_while(|line| !line.contains("mod test") || line.ends_with(';'));
            let code: String = lines.filter(|line| !line.starts_with("//")).collect();
            let mut imports = names_after(&code, "crate::");
            if is_root {
                imports.extend(names_after(&code, "super::"));
            }
            for import in imports
                .into_iter()
                .filter(|it| defining_module(it) != module)
            {
                let is_lower = layer(import).is_some() && layer(import) < layer(module);
                assert!(
                    is_lower,
                    "{path:?} must not use {import}: see CHECKER_LAYERS"
                );
            }
        }
    }
    let source = Path::new("../jepsen/checker/src");
    let root = std::fs::read_to_string(source.join("lib.rs")).unwrap();
    for line in root.replace("#[cfg(test)]\nmod", "").lines() {
        let declared = line.trim_start_matches("pub ").strip_prefix("mod ");
        if let Some(module) = declared.and_then(|rest| rest.strip_suffix(';')) {
            assert!(layer(module).is_some(), "add {module} to CHECKER_LAYERS");
            let file = source.join(module).with_extension("rs");
            check(
                &if file.exists() {
                    file
                } else {
                    source.join(module)
                },
                module,
                true,
            );
        }
    }
}

/// `cargo update` ignores a patch, with only a warning, if a dependency asks for a newer version.
#[test]
fn every_patch_is_in_use() {
    let lock = std::fs::read_to_string("../Cargo.lock").unwrap();
    assert!(!lock.contains("[[patch.unused]]"));
}

#[test]
fn no_package_has_debug_assertions_that_its_tests_would_not_run() {
    fn check(path: &Path) {
        if path.is_dir() {
            return path
                .read_dir()
                .unwrap()
                .for_each(|it| check(&it.unwrap().path()));
        }
        let code = std::fs::read_to_string(path).unwrap_or_default();
        assert!(!code.contains("debug_assert"), "{}", path.display());
    }
    let manifest = |dir: &Path| -> toml::Table {
        std::fs::read_to_string(dir.join("Cargo.toml"))
            .unwrap()
            .parse()
            .unwrap()
    };
    let workspace = manifest(Path::new(".."));
    for member in workspace["workspace"]["members"].as_array().unwrap() {
        let dir = Path::new("..").join(member.as_str().unwrap());
        let package = manifest(&dir);
        let profile =
            workspace["profile"]["ci"]["package"].get(package["package"]["name"].as_str().unwrap());
        if profile.is_none_or(|it| it.get("debug-assertions").is_none()) {
            check(&dir.join("src"));
        }
    }
}
