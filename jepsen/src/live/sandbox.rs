//! A sandbox: a thread that starts and stops one process, in its own network namespace or in the machine's.
//!
//! A child inherits the network namespace of the thread that started it. So each process under test has a dedicated
//! thread, which only runs the jobs sent to it.

use super::kernel;
use anyhow::{Context, bail};
use std::net::Ipv4Addr;
use std::os::fd::OwnedFd;
use std::process::{Command, Stdio};
use std::sync::mpsc;
use std::thread::JoinHandle;
use tokio::sync::oneshot;

/// Much larger than on a real link, because every packet costs two system calls. Small enough that a large message
/// still spans many packets.
const MTU_BYTES: u32 = 16_000;
const DEVICE: &str = "us0";

type Job = Box<dyn FnOnce() + Send>;

#[derive(Debug)]
pub struct Sandbox {
    jobs: Option<mpsc::Sender<Job>>,
    thread: Option<JoinHandle<()>>,
}

impl Sandbox {
    /// Creates a sandbox in the machine's network namespace.
    pub fn on_host_network(name: &str) -> anyhow::Result<Sandbox> {
        Sandbox::start(name, || Ok(())).map(|(sandbox, ())| sandbox)
    }

    /// Creates a sandbox with its own network namespace. All its packets pass through the returned TUN device.
    pub fn isolated(name: &str, address: Ipv4Addr) -> anyhow::Result<(Sandbox, OwnedFd)> {
        Sandbox::start(name, move || {
            // A killed PostgreSQL leaks a shared memory segment. The run also works without this namespace.
            let _ = kernel::own_ipc();
            own_network(address)
        })
    }

    fn start<T: Send + 'static>(
        name: &str,
        set_up: impl FnOnce() -> anyhow::Result<T> + Send + 'static,
    ) -> anyhow::Result<(Sandbox, T)> {
        let (jobs, to_do) = mpsc::channel::<Job>();
        let (sender, receiver) = mpsc::channel();
        let work = move || {
            let ready = set_up();
            let is_ready = ready.is_ok();
            // If the sandbox was dropped there is no receiver, and no jobs either.
            let _ = sender.send(ready);
            if is_ready {
                to_do.into_iter().for_each(|job| job());
            }
        };
        let thread = std::thread::Builder::new().name(format!("at {name}"));
        let sandbox = Sandbox {
            jobs: Some(jobs),
            thread: Some(thread.spawn(work)?),
        };
        let ready = receiver.recv().context("the thread of a sandbox ended")??;
        Ok((sandbox, ready))
    }

    /// Runs `job` on the sandbox's thread and returns its result.
    pub async fn run<T: Send + 'static>(
        &self,
        job: impl FnOnce() -> T + Send + 'static,
    ) -> anyhow::Result<T> {
        let (sender, receiver) = oneshot::channel();
        let job = move || {
            let _ = sender.send(job());
        };
        let jobs = self.jobs.as_ref().context("the sandbox is closed")?;
        let sent = jobs.send(Box::new(job));
        sent.map_err(|_| anyhow::anyhow!("the sandbox is gone"))?;
        receiver.await.context("a job in a sandbox panicked")
    }
}

impl Drop for Sandbox {
    fn drop(&mut self) {
        self.jobs = None;
        if let Some(thread) = self.thread.take() {
            // An error means that the thread panicked.
            let _ = thread.join();
        }
    }
}

/// Moves the calling thread into a new network namespace with one address, and returns its TUN device.
pub fn own_network(address: Ipv4Addr) -> anyhow::Result<OwnedFd> {
    kernel::own_network().context("no network namespace can be made")?;
    let device = kernel::open_tun(DEVICE).context("/dev/net/tun")?;
    let address = format!("{address}/24");
    let mtu = MTU_BYTES.to_string();
    ip(&["link", "set", "lo", "up"])?;
    ip(&["address", "add", &address, "dev", DEVICE])?;
    ip(&["link", "set", "dev", DEVICE, "mtu", &mtu, "up"])?;
    Ok(device)
}

/// Runs `ip` in the calling thread's network namespace.
fn ip(args: &[&str]) -> anyhow::Result<()> {
    let mut command = Command::new("ip");
    let output = command.args(args).stdin(Stdio::null()).output();
    let output = output.context("the command `ip` (of iproute2) cannot be run")?;
    if !output.status.success() {
        let why = String::from_utf8_lossy(&output.stderr);
        bail!("ip {}: {}", args.join(" "), why.trim());
    }
    Ok(())
}

/// Returns the reason why network namespaces are unavailable, or `None` if they work.
pub fn why_not_isolated() -> Option<String> {
    if !rustix::process::geteuid().is_root() {
        return Some("needs root".to_string());
    }
    let trial = Sandbox::isolated("a trial", Ipv4Addr::new(10, 0, 0, 1));
    trial.err().map(|error| format!("{error:#}"))
}
