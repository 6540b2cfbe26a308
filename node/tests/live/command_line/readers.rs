//! Tests how a process behaves when its terminal closes, its log is not read, its output cannot be written, or its
//! parent exits.

use crate::plain::understudy;
use rustix::fs::{OFlags, fcntl_getfl, fcntl_setfl};
use rustix::process::{Pid, Signal, kill_process};
use std::fs::File;
use std::io::{BufRead, BufReader, ErrorKind, PipeReader, PipeWriter, Read, Write, pipe};
use std::path::Path;
use std::process::{Child, Stdio};
use std::time::{Duration, Instant};
use understudy_devcluster::http::{self, Response};

const TIMEOUT: Duration = Duration::from_secs(60);

fn signal(child: &Child, signal: Signal) {
    let pid = Pid::from_raw(child.id().cast_signed()).unwrap();
    kill_process(pid, signal).unwrap();
}

fn wait(child: &mut Child) -> Option<i32> {
    let began = Instant::now();
    loop {
        if let Some(status) = child.try_wait().unwrap() {
            return status.code();
        }
        if began.elapsed() > TIMEOUT {
            child.kill().unwrap();
            panic!("it does not end");
        }
        std::thread::sleep(Duration::from_millis(10));
    }
}

/// Returns a pipe that is so full that the next byte blocks.
fn full_pipe() -> (PipeReader, PipeWriter) {
    let (reader, mut writer) = pipe().unwrap();
    let before = fcntl_getfl(&writer).unwrap();
    fcntl_setfl(&writer, before | OFlags::NONBLOCK).unwrap();
    for piece in [&[b'\n'; 4_096][..], b"\n"] {
        while writer.write(piece).is_ok() {}
    }
    assert_eq!(
        writer.write(b"\n").unwrap_err().kind(),
        ErrorKind::WouldBlock
    );
    fcntl_setfl(&writer, before).unwrap();
    (reader, writer)
}

fn is_live(admin: &str) -> bool {
    let port = admin.rsplit(':').next().unwrap().parse().unwrap();
    let response = http::open_blocking(port, "GET /livez HTTP/1.1", "");
    response
        .and_then(Response::read_blocking)
        .is_ok_and(|it| it.status == 200)
}

#[test]
fn server_survives_an_unread_log_and_a_closed_terminal() {
    let dir = tempfile::tempdir().unwrap();
    let (reader, writer) = full_pipe();
    let mut server = understudy(&["manager", "--id=1", "--port-base=0", "--log-level=debug"])
        .arg("--data-dir")
        .arg(dir.path())
        .stdout(Stdio::piped())
        .stderr(writer)
        .spawn()
        .unwrap();
    let mut ports = String::new();
    let mut out = BufReader::new(server.stdout.take().unwrap());
    out.read_line(&mut ports).unwrap();
    let admin = ports.trim().rsplit(' ').next().unwrap();
    assert!(is_live(admin), "{ports}");
    signal(&server, Signal::HUP);
    signal(&server, Signal::HUP);
    assert!(is_live(admin), "after SIGHUP");
    signal(&server, Signal::TERM);
    assert_eq!(
        wait(&mut server),
        Some(0),
        "a clean exit, although its last log lines are blocked"
    );
    drop(reader);
}

#[test]
fn unwritable_output_is_an_error_but_a_closed_pipe_is_not() {
    let full = || File::options().write(true).open("/dev/full").unwrap();
    let settings = ["config", "default", "node"];
    let output = understudy(&settings).stdout(full()).output().unwrap();
    let stderr = String::from_utf8_lossy(&output.stderr).into_owned();
    assert_eq!(output.status.code(), Some(1), "{stderr}");
    assert!(stderr.contains("the output cannot be written"), "{stderr}");

    let (reader, writer) = pipe().unwrap();
    drop(reader);
    let output = understudy(&settings).stdout(writer).output().unwrap();
    assert_eq!((output.status.code(), output.stderr), (Some(0), Vec::new()));

    // The exit status is kept even if the error cannot be printed.
    let wrong = ["get", "zz", "--encoding", "hex"];
    let output = understudy(&wrong).stderr(full()).output().unwrap();
    assert_eq!(output.status.code(), Some(2));
}

#[test]
fn agent_children_log_to_files_and_do_not_inherit_its_pipes() {
    let dir = tempfile::tempdir().unwrap();
    let config = dir.path().join("agent.toml");
    let data = dir.path().join("data");
    let text = format!(
        "data_dir = {data:?}\n[processes]\nsleeper = \"sh -c 'echo says this; exec sleep 600'\"\n\
         [listen]\ninternal = \"127.0.0.1:0\"\nadmin = \"127.0.0.1:0\"\n"
    );
    std::fs::write(&config, text).unwrap();
    let (mut reader, writer) = pipe().unwrap();
    let mut agent = understudy(&["agent", "--config"])
        .arg(&config)
        .stdout(writer.try_clone().unwrap())
        .stderr(writer)
        .spawn()
        .unwrap();
    let log = data.join("logs/sleeper.log");
    let began = Instant::now();
    while std::fs::read_to_string(&log).unwrap_or_default() != "says this\n" {
        assert!(began.elapsed() < TIMEOUT, "nothing is in {}", log.display());
        std::thread::sleep(Duration::from_millis(10));
    }
    let sleeper = pid_of(&data.join("processes/sleeper.json"));
    signal(&agent, Signal::TERM);
    assert_eq!(wait(&mut agent), Some(0));
    let mut output = String::new();
    // The pipe closes with the agent, although the child keeps running.
    reader.read_to_string(&mut output).unwrap();
    kill_process(sleeper, Signal::KILL).unwrap();
    assert!(output.contains("sleeper.log"), "{output}");
}

/// Waits for the pid in a state file, which is written shortly after the start.
fn pid_of(state: &Path) -> Pid {
    let began = Instant::now();
    loop {
        let text = std::fs::read_to_string(state).unwrap_or_default();
        let state: serde_json::Value = serde_json::from_str(&text).unwrap_or_default();
        if let Some(pid) = state["pid"].as_i64() {
            return Pid::from_raw(pid as i32).unwrap();
        }
        assert!(began.elapsed() < TIMEOUT, "{text}");
        std::thread::sleep(Duration::from_millis(10));
    }
}

#[test]
fn the_echo_of_a_bench_ends_with_the_bench() {
    let mut echo = understudy(&["bench", "echo-server", "--exit-with-parent"])
        .stdin(Stdio::piped())
        .stdout(Stdio::piped())
        .spawn()
        .unwrap();
    let mut address = String::new();
    let mut out = BufReader::new(echo.stdout.take().unwrap());
    out.read_line(&mut address).unwrap();
    assert!(address.starts_with("127.0.0.1:"), "{address}");
    drop(echo.stdin.take());
    assert_eq!(wait(&mut echo), Some(0));
}
