//! Tests with real processes, behind the kinds of start script that users write.

use super::*;
use rustix::process::{Pid, Signal, kill_process};
use std::net::TcpListener;
use std::os::fd::OwnedFd;
use std::os::unix::process::ExitStatusExt;
use std::path::Path;
use std::time::Instant;

fn sleep_command(seconds: &str, dir: &Path) -> Start {
    Start {
        program: "sleep".into(),
        arguments: vec![seconds.to_string()],
        environment: Vec::new(),
        log: dir.join("log"),
    }
}

fn sleeper(seconds: &str, dir: &Path) -> Process {
    Process::new(
        Sandbox::on_host_network("a test").unwrap(),
        sleep_command(seconds, dir),
    )
}

#[tokio::test]
async fn restart_works_for_running_and_exited_processes_without_a_finding() {
    let dir = tempfile::tempdir().unwrap();
    let process = sleeper("0", dir.path());
    process.start().await.unwrap();
    process.set_start(sleep_command("60", dir.path()));
    let done = dir.path().join("done");
    for _ in 0..2 {
        let made = done.clone();
        let between = move || Ok(std::fs::create_dir(made)?);
        process.restart_with(between).await.unwrap();
        assert!(process.is_running() && process.take_exit_status().is_none());
        std::fs::remove_dir(&done).unwrap();
    }
    process.allow_exit();
    process.allow_exit();
    process.forbid_exit();
    assert!(process.may_exit());
}

#[tokio::test]
async fn a_process_is_paused_killed_and_started_again() {
    let dir = tempfile::tempdir().unwrap();
    let process = sleeper("60", dir.path());
    assert!(!process.kill().await.unwrap());
    for _ in 0..2 {
        process.start().await.unwrap();
        assert!(process.start().await.is_err());
        assert!(process.pause().await.unwrap());
        assert!(!process.pause().await.unwrap());
        assert!(process.resume().await.unwrap());
        assert!(!process.resume().await.unwrap());
        assert!(process.pause().await.unwrap());
        assert!(process.take_exit_status().is_none());
        assert!(process.kill().await.unwrap());
    }
    assert!(
        process.take_exit_status().is_none(),
        "a kill by the harness is not a finding"
    );
}

#[tokio::test]
async fn exit_is_reported_once() {
    let dir = tempfile::tempdir().unwrap();
    let process = sleeper("0", dir.path());
    process.start().await.unwrap();
    let status = loop {
        if let Some(status) = process.take_exit_status() {
            break status;
        }
        tokio::task::yield_now().await;
    };
    assert!(status.success() && process.take_exit_status().is_none() && !process.is_running());
}

#[tokio::test]
async fn dropping_a_process_kills_and_reaps_it() {
    let dir = tempfile::tempdir().unwrap();
    let process = sleeper("60", dir.path());
    process.start().await.unwrap();
    let pid = process.pid().unwrap();
    drop(process);
    assert!(!Path::new(&format!("/proc/{pid}")).exists());
}

/// A server that logs its process id.
const SERVER: &str = "sh -c 'echo $$; exec sleep 120'";

fn start_scripts() -> Vec<String> {
    let mut scripts = vec![
        format!("{SERVER} & wait"),
        format!("setsid {SERVER} & wait"),
        format!("(setsid env -i {SERVER} &)"),
        format!("{SERVER} & for i in $(seq 2000); do (setsid sleep 0.01 &); done; wait"),
    ];
    if rustix::process::geteuid().is_root() {
        scripts.push(format!("exec setpriv --reuid 65534 setsid {SERVER}"));
        scripts.push(format!("PATH=$PATH:/sbin runuser -u nobody -- {SERVER}"));
    } else {
        eprintln!("skipped: only root can start a server as another user");
    }
    scripts
}

fn eventually<T>(mut poll: impl FnMut() -> Option<T>) -> T {
    let until = Instant::now() + Duration::from_secs(60);
    loop {
        if let Some(value) = poll() {
            return value;
        }
        assert!(Instant::now() < until, "timed out");
        std::thread::sleep(Duration::from_millis(5));
    }
}

/// Returns the member and the id of its server.
async fn start_script(script: &str, dir: &Path) -> (Process, Pid) {
    let start = Start {
        program: "sh".into(),
        arguments: vec!["-c".to_string(), script.to_string()],
        environment: Vec::new(),
        log: dir.join("log"),
    };
    let process = Process::new(Sandbox::on_host_network("a test").unwrap(), start);
    process.start().await.unwrap();
    (process, logged_pid(dir))
}

fn logged_pid(dir: &Path) -> Pid {
    eventually(|| {
        let log = std::fs::read_to_string(dir.join("log")).ok()?;
        Pid::from_raw(log.lines().find_map(|line| line.parse().ok())?)
    })
}

/// Returns `None` if the process is gone.
fn is_stopped(pid: Pid) -> Option<bool> {
    let status = std::fs::read_to_string(procfs::path(pid, "status")).ok()?;
    Some(status.contains("(stopped)"))
}

#[tokio::test]
async fn faults_reach_a_server_behind_any_start_script_and_no_other() {
    let other_dir = tempfile::tempdir().unwrap();
    let (_other, bystander) = start_script(SERVER, other_dir.path()).await;
    for script in start_scripts() {
        let dir = tempfile::tempdir().unwrap();
        let (process, server) = start_script(&script, dir.path()).await;
        assert!(process.pause().await.unwrap(), "{script}");
        assert_eq!(is_stopped(server), Some(true), "{script}");
        assert!(!process.escaped_pause().unwrap(), "{script}");
        assert_eq!(is_stopped(bystander), Some(false), "{script}");
        assert!(process.resume().await.unwrap(), "{script}");
        assert_eq!(is_stopped(server), Some(false), "{script}");
        assert!(process.kill().await.unwrap(), "{script}");
        assert_eq!(is_stopped(server), None, "{script}");
    }
    assert_eq!(is_stopped(bystander), Some(false));
}

/// The test starts a copy of itself as the harness.
#[tokio::test]
async fn no_server_survives_sigkill_of_the_harness() {
    const SCRIPT: &str = "PROCESS_TEST_SCRIPT";
    if let Ok(script) = std::env::var(SCRIPT) {
        let _member = start_script(&script, Path::new(".")).await;
        return std::thread::sleep(Duration::from_secs(60));
    }
    for script in start_scripts() {
        let dir = tempfile::tempdir().unwrap();
        let mut harness = Command::new(std::env::current_exe().unwrap())
            .arg("no_server_survives_sigkill_of_the_harness")
            .env(SCRIPT, script)
            .current_dir(&dir)
            .stdout(Stdio::null())
            .spawn()
            .unwrap();
        let server = logged_pid(dir.path());
        harness.kill().unwrap();
        harness.wait().unwrap();
        eventually(|| is_stopped(server).is_none().then_some(()));
    }
}

#[tokio::test]
async fn the_id_and_the_clean_stop_are_those_of_the_server() {
    for code in [0, 3] {
        let dir = tempfile::tempdir().unwrap();
        let script = format!("trap 'exit {code}' TERM; echo $$; while :; do sleep 0.1; done");
        let (process, server) = start_script(&script, dir.path()).await;
        assert_eq!(
            Pid::from_raw(process.pid().unwrap().cast_signed()),
            Some(server)
        );
        assert_eq!(process.stop().await.unwrap(), code == 0);
    }
}

#[tokio::test]
async fn the_crash_of_a_daemon_is_reported() {
    let dir = tempfile::tempdir().unwrap();
    let (process, server) = start_script(&format!("setsid {SERVER} &"), dir.path()).await;
    let script = Pid::from_raw(process.pid().unwrap().cast_signed()).unwrap();
    eventually(|| is_stopped(script).is_none().then_some(()));
    assert_eq!(process.take_exit_status(), None);
    kill_process(server, Signal::TERM).unwrap();
    let status = eventually(|| process.take_exit_status());
    assert_eq!(status.signal(), Some(libc::SIGTERM));
}

#[test]
fn a_tree_ends_with_the_status_of_its_first_process() {
    for (lifetime, code) in [(Lifetime::FirstProcess, 0), (Lifetime::LastProcess, 7)] {
        let mut command = Command::new("sh");
        command
            .arg("-c")
            .arg(format!("setsid sleep 120 & exit {code}"));
        let mut tree = ProcessTree::spawn(command, lifetime).unwrap();
        assert_eq!(eventually(|| tree.try_wait().unwrap()).code(), Some(code));
        let missing = ProcessTree::spawn(Command::new("/no/such/program"), lifetime);
        assert_eq!(missing.unwrap_err().kind(), std::io::ErrorKind::NotFound);
    }
}

#[tokio::test]
async fn a_server_that_resumes_during_a_pause_is_noticed() {
    let dir = tempfile::tempdir().unwrap();
    let (process, server) = start_script(SERVER, dir.path()).await;
    process.pause().await.unwrap();
    kill_process(server, Signal::CONT).unwrap();
    assert!(process.escaped_pause().unwrap());
}

#[test]
fn the_server_is_found_by_its_port() {
    let bind = || TcpListener::bind("127.0.0.1:0").unwrap();
    let (inside, outside) = (bind(), bind());
    let port = inside.local_addr().unwrap().port();
    let mut command = Command::new("sleep");
    command.arg("120").stdin(OwnedFd::from(inside));
    let process = sleeper("120", Path::new("unused"));
    lock(&process.state).child = ProcessTree::spawn(command, Lifetime::LastProcess).ok();
    assert!(process.server_is_outside(outside.local_addr().unwrap().port()));
    assert!(!process.server_is_outside(port));
    assert!(process.server_lacks_library(port, "libfaketime"));
    eventually(|| (!process.server_lacks_library(port, "libc")).then_some(()));
}
