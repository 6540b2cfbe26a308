//! Who may import whom, as docs/architecture.md tells it: read from the manifests and from the paths in the sources.
//!
//! A breach fails with the sentence that a reviewer would write. An exception has a name and a reason here, and one that is
//! no longer needed fails too. What a package does not depend on, it cannot name: Cargo sees to that, and `manifests` to Cargo.

mod manifests;
mod paths;

use paths::{Breach, source_files};

/// What the sources in some folders must not name.
struct Ban {
    within: &'static [&'static str],
    /// Paths as they are written, like `std::time`; a name with a capital is meant wherever it stands in a path.
    names: &'static [&'static str],
    because: &'static str,
    /// Files (or folders; with `**/`, wherever they stand) and why they may.
    except: &'static [(&'static str, &'static str)],
}

const BANS: &[Ban] = &[
    Ban {
        within: &["node/protocol/src"],
        names: &[
            "std::time",
            "std::fs",
            "std::net",
            "std::thread",
            "std::process",
            "std::env",
            "std::io",
            "HashMap",
            "HashSet",
            "SystemTime",
        ],
        because: "the protocol decides and nothing else: a clock, disk, network, log or the order of a hash table would make a run that no seed repeats",
        except: &[],
    },
    Ban {
        within: &["node/forecast/src"],
        names: &[
            "std::fs",
            "std::net",
            "std::thread",
            "std::time",
            "std::process",
            "std::env",
            "std::sync",
            "HashMap",
            "HashSet",
        ],
        because: "a forecast comes from its scenario and its seed alone; whoever wants several at a time runs them on threads",
        except: &[],
    },
    Ban {
        within: &["node/forecast/src"],
        names: &["understudy_protocol"],
        because: "only the algorithm that runs the product's core knows its types; the others are models, and the world knows none",
        except: &[
            ("node/forecast/src/algorithm/product.rs", "this is it"),
            (
                "node/forecast/src/algorithm/haste.rs",
                "says who waits for what its copies write and send",
            ),
            (
                "node/forecast/src/algorithm/sizes.rs",
                "says how large its messages are",
            ),
        ],
    },
    Ban {
        within: &["node/protocol/src"],
        names: &["std::sync"],
        because: "the protocol has no threads and no globals; state is handed in and out",
        except: &[
            (
                "node/protocol/src/mutant.rs",
                "the mistake that is built in on purpose is chosen once for the process, and never in a release",
            ),
            (
                "node/protocol/src/feed",
                "all subscribers share one immutable offer through an `Arc`; nothing is locked",
            ),
        ],
    },
    Ban {
        within: &["node/protocol/src"],
        names: &["Mutant"],
        because: "a rule knows nothing of the mistakes that can be built in on purpose: a comment in mistakes.rs says where they take effect",
        except: &[
            ("node/protocol/src/mutant.rs", "the list of them"),
            ("**/mistakes.rs", "their place in each module"),
        ],
    },
    Ban {
        within: &["node/protocol/src/shard/primary"],
        names: &["crate::shard::secondary"],
        because: "each role owns its state; what both may touch is in node/protocol/src/shard/local",
        except: &[],
    },
    Ban {
        within: &["node/protocol/src/shard/secondary"],
        names: &["crate::shard::primary"],
        because: "each role owns its state; what both may touch is in node/protocol/src/shard/local",
        except: &[],
    },
    Ban {
        within: &["node/managers/src/manager"],
        names: &["openraft", "rocksdb"],
        because: "only node/managers/src/raft names openraft and its log's disk, so that the consensus library can change without anybody else noticing",
        except: &[],
    },
    Ban {
        within: &["node/managers/src/raft"],
        names: &["rocksdb"],
        because: "only Raft's log is on a disk of its own",
        except: &[
            (
                "node/managers/src/raft/log.rs",
                "a store with the order of writes that openraft asks for",
            ),
            (
                "node/managers/src/raft/flush.rs",
                "the same log: its one thread that syncs",
            ),
        ],
    },
    Ban {
        within: &["node/managers/src"],
        names: &["understudy_store::storage"],
        because: "a manager holds no data: it has no shards and no store of them",
        except: &[],
    },
    Ban {
        within: &["node/tools/src"],
        names: &["rocksdb"],
        because: "clusters are seen by their ports",
        except: &[(
            "node/tools/src/bench/floor/commit.rs",
            "measures what the disk and RocksDB can do at best, without our store in between",
        )],
    },
    Ban {
        within: &["node/ports/src", "node/server/src"],
        names: &["understudy_client"],
        because: "the servers do not call themselves through the client; only the command line is built on it",
        except: &[
            (
                "node/ports/src/tls",
                "what a certificate says, and whether it counts, is read in one place for both ends of a connection",
            ),
            (
                "node/ports/src/identity.rs",
                "clients and servers send and compare cluster and member ids with the same code",
            ),
            (
                "node/ports/src/json",
                "shows answers as clients have them, to commands and over HTTP alike",
            ),
            (
                "node/server/src/data_node/http",
                "gives answers to that as clients read them",
            ),
            (
                "node/server/src/relay",
                "follows a distribution as every subscriber does, with the same cache",
            ),
            (
                "node/server/src/grants.rs",
                "asks managers who may have what, as admins do",
            ),
        ],
    },
    Ban {
        within: &["node/cli/src/commands"],
        names: &[
            "understudy_protocol",
            "understudy_managers",
            "understudy_server",
            "understudy_store",
            "understudy_ports::wire",
            "crate::recovery",
        ],
        because: "the command line sees a cluster as everybody's programs do, and knows nothing of how it decides",
        except: &[
            (
                "node/cli/src/commands/server.rs",
                "starts a manager or a data node",
            ),
            ("node/cli/src/commands/agent.rs", "starts an agent"),
            ("node/cli/src/commands/relay.rs", "starts a relay"),
            (
                "node/cli/src/commands/managers_recover.rs",
                "works on the folder of a manager that is stopped, where no server could be asked",
            ),
        ],
    },
    Ban {
        within: &["node/tools/src"],
        names: &["understudy_ports::wire"],
        because: "the demo and benchmarks see of a cluster what everybody's programs see",
        except: &[],
    },
    Ban {
        within: &[
            "node/store/src",
            "node/server/src/shard",
            "node/ports/src/data_folder.rs",
        ],
        names: &["understudy_proto::v1", "tonic", "prost"],
        because: "what goes over the wire is translated in node/ports/src/wire and nowhere deeper",
        except: &[(
            "node/server/src/shard/responder.rs",
            "another node's answer to a forwarded request is handed to the client as it came, unread",
        )],
    },
    Ban {
        within: &[
            "node/server/src/data_node",
            "node/server/src/peers.rs",
            "node/server/src/shard",
        ],
        names: &["crate::agent", "crate::relay"],
        because: "a data node is no agent and no relay: what they say to one another is in node/ports/src/wire",
        except: &[],
    },
    Ban {
        within: &["node/server/src/agent"],
        names: &[
            "crate::data_node",
            "crate::relay",
            "crate::shard",
            "understudy_store",
        ],
        because: "an agent starts processes and tells of their ends; what they do is not its business",
        except: &[],
    },
    Ban {
        within: &["node/server/src/relay", "node/server/src/distribution"],
        names: &[
            "crate::agent",
            "crate::data_node",
            "crate::shard",
            "understudy_store",
        ],
        because: "a relay owns nothing and decides nothing: it has what a subscriber has, and serves that by node/server/src/distribution",
        except: &[],
    },
    Ban {
        within: &["node/server/src/data_node/services"],
        names: &["understudy_store"],
        because: "a service hands over to the shard, which says whether its copy may be read, and does not reach round it to the disk",
        except: &[
            (
                "node/server/src/data_node/services/objects/scan.rs",
                "names the range of a scan; the shard has said before that its copy may be read",
            ),
            (
                "node/server/src/data_node/services/distribution/reading.rs",
                "names what a subscriber has; the shard has said before that its copy may be read",
            ),
        ],
    },
    Ban {
        within: paths::PROCESSES,
        names: &["SystemTime", "libc::clock_gettime"],
        because: "clocks are read in node/ports/src/clock.rs, the one place that tests bend",
        except: &[("node/ports/src/clock.rs", "this is the place")],
    },
    Ban {
        within: paths::PROCESSES,
        names: &[
            "std::thread::available_parallelism",
            "thread::available_parallelism",
            "rustix::fs::statvfs",
            "rustix::fs::fstatvfs",
            "rustix::system::sysinfo",
            "rustix::param",
            "libc::sysconf",
        ],
        because: "sizes of the machine come from node/ports/src/machine.rs, so that tests can simulate any machine",
        except: &[
            ("node/ports/src/machine.rs", "counts the processors"),
            (
                "node/ports/src/room_to_start.rs",
                "reads the free space, and applies the simulated disk size",
            ),
            (
                "node/store/src/storage/room.rs",
                "reads the free space, and applies the simulated disk size",
            ),
        ],
    },
    Ban {
        within: &["proto/src"],
        names: &["std::fs", "std::net", "std::time", "std::thread"],
        because: "understudy-proto is words: ids, limits, failures and messages",
        except: &[(
            "proto/src/address.rs",
            "parses IPv6 addresses, and opens no socket",
        )],
    },
    Ban {
        within: &["jepsen/src/sim"],
        names: &[
            "crate::checker",
            "understudy_checker",
            "crate::live",
            "tokio",
            "std::fs",
            "std::net",
            "std::thread",
            "std::time",
            "HashMap",
            "HashSet",
        ],
        because: "a simulated run comes from its seed alone; real time, threads, files and hash tables would make it another run",
        except: &[
            (
                "jepsen/src/sim/cli",
                "the commands around the runs, which write files and take time",
            ),
            (
                "jepsen/src/sim/seeds.rs",
                "runs many seeds on threads, each in a world of its own",
            ),
        ],
    },
    Ban {
        within: &["jepsen/checker/src"],
        names: &["HashMap", "HashSet"],
        because: "a history is judged by what it says, and alike each time, whatever system it is of",
        except: &[],
    },
    Ban {
        within: &["jepsen/src/live"],
        names: &["crate::sim", "understudy_protocol"],
        because: "runs of real processes see what clients see; what the simulator knows of the servers' insides would make them agree with a mistake",
        except: &[],
    },
];

#[test]
fn sources_name_only_what_they_may() {
    let files = source_files();
    assert!(files.len() > 150, "the sources were not found");
    let breaches: Vec<Breach> = BANS
        .iter()
        .flat_map(|ban| paths::breaches_of_ban(ban, &files))
        .collect();
    let sentences: Vec<String> = breaches.iter().map(ToString::to_string).collect();
    assert!(sentences.is_empty(), "\n{}", sentences.join("\n"));
}

#[test]
fn nothing_imports_upwards() {
    let files = source_files();
    for folder in [
        "client/src",
        "node/protocol/src/record",
        "node/protocol/src/shard",
        "node/server/src/agent",
        "node/server/src/data_node",
        "node/managers/src/manager",
        "node/server/src/shard",
        "node/ports/src/wire",
    ] {
        let circle = paths::circle(folder, &files, |path| path);
        assert!(
            circle.is_empty(),
            "who reads a file should need only those that it builds on; these name each other in a circle:
{}",
            circle.join("
")
        );
    }
    let pure = [
        "node/protocol/src",
        "node/forecast/src",
        "jepsen/checker/src",
    ];
    for package in paths::PROCESSES.iter().chain(&pure) {
        let circle = paths::circle(package, &files, paths::top_module);
        assert!(
            circle.is_empty(),
            "what the modules of {package} share stands below them; these name each other in a circle: {}",
            circle.join(", ")
        );
    }
}

#[test]
fn nothing_of_the_product_panics_for_want_of_a_reader() {
    let prints = |line: &str| {
        let code = line.split("//").next().unwrap_or_default();
        ["println!(", "print!("]
            .iter()
            .any(|name| code.contains(name))
    };
    let mut found = Vec::new();
    for file in source_files() {
        if paths::PROCESSES
            .iter()
            .any(|package| paths::is_in(&file.path, package))
        {
            let lines = (1..)
                .zip(file.text.lines())
                .filter(|(_, line)| prints(line));
            found.extend(
                lines.map(|(number, line)| format!("{}:{number}: {}", file.path, line.trim())),
            );
        }
    }
    assert!(
        found.is_empty(),
        "println! and eprintln! panic when a terminal closed or a disk is full; use `note!` and `report!` of terminal.rs\n{}",
        found.join("\n")
    );
}

#[test]
fn every_folder_that_a_rule_or_an_exception_names_is_there() {
    let files = source_files();
    let named = BANS.iter().flat_map(|ban| {
        ban.within
            .iter()
            .chain(ban.except.iter().map(|(file, _)| file))
    });
    for path in named {
        let there = files.iter().any(|file| paths::is_in(&file.path, path));
        assert!(
            there,
            "{path} is named in a rule and holds no source: the rule looks at nothing"
        );
    }
}

#[test]
fn manifests_depend_only_on_what_they_may() {
    let sentences = manifests::breaches(&manifests::read());
    assert!(sentences.is_empty(), "\n{}", sentences.join("\n"));
}

#[test]
fn a_file_opens_with_what_it_is_responsible_for() {
    let silent: Vec<String> = source_files()
        .iter()
        .filter(|file| !file.text.starts_with("//!"))
        .map(|file| {
            format!(
                "{}: say in the first lines (`//!`) what this file is responsible for",
                file.path
            )
        })
        .collect();
    assert!(silent.is_empty(), "\n{}", silent.join("\n"));
}
