//! Starts a real etcd for comparison, if one is installed.

use std::net::TcpListener;
use std::process::{Child, Command, Stdio};
use std::time::Duration;
use tokio::net::TcpStream;
use tokio::time::sleep;

pub struct Etcd {
    pub address: String,
    process: Child,
    _dir: tempfile::TempDir,
}

impl Etcd {
    /// Returns `None` if etcd is not installed, or is not version 3.5, which Understudy implements.
    pub async fn start() -> Option<Etcd> {
        let version = Command::new("etcd").arg("--version").output().ok()?;
        if !version.stdout.starts_with(b"etcd Version: 3.5.") {
            return None;
        }
        let dir = tempfile::tempdir().unwrap();
        let free = || TcpListener::bind("127.0.0.1:0").unwrap();
        let (clients, peers) = (free(), free());
        let address = clients.local_addr().unwrap().to_string();
        let urls = [&clients, &peers].map(|port| format!("http://{}", port.local_addr().unwrap()));
        drop((clients, peers));
        let process = Command::new("etcd")
            .arg("--data-dir")
            .arg(dir.path().join("data"))
            .args([
                "--listen-client-urls",
                &urls[0],
                "--advertise-client-urls",
                &urls[0],
            ])
            .args([
                "--listen-peer-urls",
                &urls[1],
                "--initial-advertise-peer-urls",
                &urls[1],
            ])
            .args(["--initial-cluster", &format!("default={}", urls[1])])
            .args(["--log-level", "error", "--unsafe-no-fsync"])
            .stdout(Stdio::null())
            .stderr(Stdio::null())
            .spawn()
            .ok()?;
        while TcpStream::connect(&address).await.is_err() {
            sleep(Duration::from_millis(20)).await;
        }
        Some(Etcd {
            address,
            process,
            _dir: dir,
        })
    }
}

impl Drop for Etcd {
    fn drop(&mut self) {
        let _ = self.process.kill();
        let _ = self.process.wait();
    }
}
