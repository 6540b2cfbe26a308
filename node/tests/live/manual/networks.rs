//! Simulates machines with their own addresses: network namespaces joined by a bridge. Only root can create them. They
//! are invisible to other processes, and disappear with the processes that hold them, even if the test is killed.

use crate::running::Running;
use crate::small_disk::done;
use std::io::{BufRead, BufReader};
use std::process::{Command, Stdio};

/// The shell script that announces a new namespace, and holds it until the test ends.
const HOLD: &str = "echo made; exec cat";

/// A network namespace, for as long as a process is in it.
pub struct Network(Running);

impl Network {
    /// Creates a namespace with only a loopback device.
    fn make() -> Result<Network, String> {
        let mut holder = Command::new("unshare");
        holder
            .args(["--net", "sh", "-c", HOLD])
            .stdin(Stdio::piped())
            .stdout(Stdio::piped());
        let mut holder = holder
            .spawn()
            .map_err(|error| format!("unshare: {error}"))?;
        let output = holder.stdout.take().expect("it is piped");
        let network = Network(Running(holder));
        let mut line = String::new();
        let read = BufReader::new(output).read_line(&mut line);
        if read.is_err() || line.is_empty() {
            return Err("unshare makes no network namespace".to_string());
        }
        network.ip("link set lo up")?;
        Ok(network)
    }

    /// Returns a command that runs in this namespace.
    pub fn command(&self, program: &str) -> Command {
        let mut command = Command::new("nsenter");
        command
            .arg(format!("--target={}", self.0.0.id()))
            .args(["--net", "--", program]);
        command
    }

    fn ip(&self, words: &str) -> Result<(), String> {
        done(self.command("ip").args(words.split(' ')))
    }
}

pub struct Networks {
    bridge: Network,
    cables: usize,
}

impl Networks {
    pub fn new() -> Result<Networks, String> {
        let bridge = Network::make()?;
        bridge.ip("link add bridge type bridge")?;
        bridge.ip("link set bridge up")?;
        Ok(Networks { bridge, cables: 0 })
    }

    /// A machine with that address, which the others reach.
    pub fn machine(&mut self, address: &str) -> Result<Network, String> {
        let machine = Network::make()?;
        self.cables += 1;
        let (cable, holder) = (format!("cable{}", self.cables), machine.0.0.id());
        let made = format!("link add {cable} type veth peer name eth0 netns {holder}");
        self.bridge.ip(&made)?;
        self.bridge
            .ip(&format!("link set {cable} master bridge up"))?;
        machine.ip(&format!("address add {address}/16 dev eth0"))?;
        machine.ip("link set eth0 up")?;
        Ok(machine)
    }
}
