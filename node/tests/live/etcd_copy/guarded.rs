//! Copies from a real etcd that requires a certificate and a password, if etcd is installed.

use super::fixtures::{Store, TIMEOUT};
use crate::polling::{Polling, pause};
use crate::run_cli;
use std::path::Path;
use std::process::Stdio;
use tokio::process::{Child, Command};
use understudy_devcluster::local_cluster::free_ports;

fn certify(dir: &Path, args: &str) {
    let args: Vec<&str> = ["cert"].into_iter().chain(args.split(' ')).collect();
    let ended = run_cli::run(run_cli::command("", &args).current_dir(dir), b"");
    assert_eq!(ended.status, 0, "{args:?}: {}", ended.stderr);
}

/// Starts etcd and returns it with its address, or `None` if it is not installed.
fn start_etcd(dir: &Path) -> Option<(Child, String)> {
    let ports = free_ports(1).unwrap()[0];
    let [clients, peers] = [ports.public, ports.internal].map(|port| format!("127.0.0.1:{port}"));
    let args = format!(
        "--listen-client-urls=https://{clients} --advertise-client-urls=https://{clients} --listen-peer-urls=http://{peers} \
         --initial-advertise-peer-urls=http://{peers} --initial-cluster=default=http://{peers} --cert-file=certs/etcd.crt \
         --key-file=certs/etcd.key --trusted-ca-file=certs/ca.crt --client-cert-auth --bcrypt-cost=4"
    );
    let mut command = Command::new("etcd");
    command.args(args.split(' ')).current_dir(dir);
    let etcd = command.stderr(Stdio::null()).kill_on_drop(true).spawn();
    Some((etcd.ok()?, format!("https://{clients}")))
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "starts real processes; `make slow` runs it"]
async fn an_etcd_is_copied_over_tls_and_with_a_password() {
    let dir = tempfile::tempdir().unwrap();
    let dir = dir.path();
    certify(dir, "create-ca");
    certify(dir, "create-ca --dir others");
    certify(dir, "create-server etcd 127.0.0.1");
    certify(dir, "create-client mover");
    let has_etcdctl = Command::new("etcdctl").arg("version").output().await;
    let Some((_etcd, url)) = has_etcdctl.ok().and_then(|_| start_etcd(dir)) else {
        println!("skipped: `etcd` or `etcdctl` is not in PATH");
        return;
    };
    let etcdctl = async |args: &str| {
        let tls = "--cacert=certs/ca.crt --cert=certs/mover.crt --key=certs/mover.key";
        let args = format!("--endpoints={url} {tls} {args}");
        let mut command = Command::new("etcdctl");
        let ended = command.args(args.split(' ')).current_dir(dir).output();
        ended.await.unwrap().status.success()
    };
    let polling = Polling::every_ms(100, TIMEOUT);
    while !etcdctl("put app/a 1").await {
        pause!(polling, "etcd does not start");
    }
    for args in [
        "put other 2",
        "user add root:first",
        "user grant-role root root",
        "user add app:second",
        "role add app",
        "role grant-permission app --prefix read app/",
        "user grant-role app app",
        "auth enable",
    ] {
        assert!(etcdctl(args).await, "etcdctl {args}");
    }
    std::fs::write(dir.join("first"), "first\n").unwrap();
    std::fs::write(dir.join("second"), "second").unwrap();

    let mut target = Store::start().await;
    let to = target.endpoints();
    let copy = |flags: &str, status: i32, expected: &str| {
        let args = format!("etcd copy --once --from {url} {flags}");
        let args: Vec<&str> = args.split(' ').collect();
        let ended = run_cli::run(run_cli::command(&to, &args).current_dir(dir), b"");
        let output = ended.stdout + &ended.stderr;
        let is_expected = ended.status == status && output.contains(expected);
        assert!(is_expected, "{flags}: {output}");
    };
    let own = "--from-cert certs/mover.crt --from-key certs/mover.key";
    let other_ca = format!("--deadline-ms 3000 --from-ca others/ca.crt {own}");
    copy(&other_ca, 5, "invalid peer certificate");
    let other_key = "--from-ca certs/ca.crt --from-cert certs/mover.crt --from-key certs/etcd.key";
    copy(other_key, 2, "does not fit");
    let login = |user: &str, file: &str| {
        format!("--from-ca certs/ca.crt {own} --from-user {user} --from-password-file {file}")
    };
    copy(&login("root", "second"), 1, "authentication failed");
    copy(&login("app", "second"), 1, "permission denied");
    copy(&(login("app", "second") + " --prefix app/"), 0, "done");
    assert!(target.all().await.keys().eq(["app/a"].iter()));
    copy(&(login("root", "first") + " --replace"), 0, "done");
    assert!(target.all().await.keys().eq(["app/a", "other"].iter()));
}
