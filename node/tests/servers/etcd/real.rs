//! Starts a real etcd for comparison, if one is installed.

use std::process::{Child, Command, Stdio};
use std::time::Duration;
use tokio::net::TcpStream;
use tokio::time::sleep;
use understudy_devcluster::local_cluster::free_ports;

pub struct Etcd {
    pub address: String,
    process: Child,
    _dir: tempfile::TempDir,
}

impl Etcd {
    /// Reports a skip and returns `None` if etcd is not installed, or is not version 3.5, which Understudy implements.
    pub async fn start() -> Option<Etcd> {
        let version = Command::new("etcd").arg("--version").output();
        if !version.is_ok_and(|it| it.stdout.starts_with(b"etcd Version: 3.5.")) {
            println!("skipped: the comparison with a real etcd needs etcd 3.5 in PATH");
            return None;
        }
        let dir = tempfile::tempdir().unwrap();
        let ports = free_ports(1).unwrap()[0];
        let address = format!("127.0.0.1:{}", ports.public);
        let urls = [ports.public, ports.internal].map(|port| format!("http://127.0.0.1:{port}"));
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
            .unwrap();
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
