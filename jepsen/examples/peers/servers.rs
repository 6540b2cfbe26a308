//! The server processes of one system: on loopback with free ports, their data in a folder that goes with them.
//!
//! They end when this is dropped, and when this process ends, however that comes.

use crate::used::Used;
use anyhow::{Context, bail, ensure};
use std::future::Future;
use std::net::{Ipv4Addr, TcpListener};
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};
use tempfile::TempDir;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
use understudy_jepsen::live::process::{Process, Start};
use understudy_jepsen::live::sandbox::Sandbox;

/// How long servers may take until they serve.
pub const START_LIMIT: Duration = Duration::from_secs(60);
const ASK_EVERY: Duration = Duration::from_millis(50);
/// Of one answer over HTTP.
const ANSWER_LIMIT: Duration = Duration::from_secs(10);

/// The processes end before the folder goes.
pub struct Servers {
    processes: Vec<(String, Process)>,
    folder: TempDir,
}

impl Servers {
    /// None runs yet. The folder is made inside this one.
    pub fn new(inside: &Path) -> anyhow::Result<Servers> {
        let mut folder = tempfile::Builder::new();
        let folder = folder.prefix("understudy-peers-").tempdir_in(inside);
        let folder = folder.with_context(|| format!("a folder in {}", inside.display()))?;
        Ok(Servers {
            processes: Vec::new(),
            folder,
        })
    }

    pub fn folder(&self) -> &Path {
        self.folder.path()
    }

    /// An empty folder for the data of one of them.
    pub fn folder_of(&self, name: &str) -> anyhow::Result<PathBuf> {
        let folder = self.folder.path().join(name);
        std::fs::create_dir(&folder)?;
        Ok(folder)
    }

    pub async fn start(
        &mut self,
        name: &str,
        program: &Path,
        arguments: Vec<String>,
    ) -> anyhow::Result<()> {
        let start = Start {
            program: program.to_path_buf(),
            arguments,
            environment: Vec::new(),
            log: self.folder.path().join(format!("{name}.log")),
        };
        let process = Process::new(Sandbox::on_host_network(name)?, start);
        process.start().await?;
        self.processes.push((name.to_string(), process));
        Ok(())
    }

    /// Asks until the answer is yes, at most so long. An `Err` says what is waited for.
    pub async fn until<T, F>(
        &self,
        limit: Duration,
        mut ready: impl FnMut() -> F,
    ) -> anyhow::Result<T>
    where
        F: Future<Output = anyhow::Result<T>>,
    {
        let until = Instant::now() + limit;
        loop {
            let waits = match ready().await {
                Ok(ready) => return Ok(ready),
                Err(waits) => waits,
            };
            for (name, process) in &self.processes {
                if let Some(status) = process.ended() {
                    bail!("{name} ended ({status}): {}", last_words(process));
                }
            }
            if Instant::now() >= until {
                let said = self.processes.iter();
                let said = said.map(|(name, process)| format!("{name}: {}", last_words(process)));
                let said: Vec<String> = said.collect();
                return Err(waits.context(format!("not ready in time; {}", said.join("; "))));
            }
            tokio::time::sleep(ASK_EVERY).await;
        }
    }

    /// SIGKILL.
    pub async fn kill(&self, name: &str) -> anyhow::Result<()> {
        ensure!(self.process(name)?.kill().await?, "{name} did not run");
        Ok(())
    }

    /// One that was killed, as it was started at first.
    pub async fn start_again(&self, name: &str) -> anyhow::Result<()> {
        self.process(name)?.start().await
    }

    fn process(&self, name: &str) -> anyhow::Result<&Process> {
        let found = self.processes.iter().find(|(known, _)| known == name);
        let (_, process) = found.with_context(|| format!("there is no {name}"))?;
        Ok(process)
    }

    pub fn pids(&self) -> Vec<u32> {
        self.pids_of("")
    }

    /// Of those whose names begin so.
    pub fn pids_of(&self, name: &str) -> Vec<u32> {
        let named = self.processes.iter();
        let named = named.filter(|(known, _)| known.starts_with(name));
        named.filter_map(|(_, process)| process.pid()).collect()
    }

    pub fn used(&self) -> anyhow::Result<Used> {
        Used::by(&self.pids())
    }
}

fn last_words(process: &Process) -> String {
    process.last_lines(1).concat()
}

/// Below the ports that the system gives to outgoing connections, so that none is taken before its server starts.
const FREE_FROM: u16 = 20_000;
const FREE_TO: u16 = 32_000;

/// The first ports of so many groups of neighbours that nobody uses now.
pub fn free_ports(groups: usize, neighbours: u16) -> anyhow::Result<Vec<u16>> {
    let mut found = Vec::new();
    // Held until all are found, so that no port is found twice.
    let mut held = Vec::new();
    for _ in 0..10_000 {
        if found.len() == groups {
            return Ok(found);
        }
        let first = rand::random_range(FREE_FROM..FREE_TO);
        let all = first..first + neighbours;
        let all = all.map(|port| TcpListener::bind((Ipv4Addr::LOCALHOST, port)));
        if let Ok(listeners) = all.collect::<Result<Vec<_>, _>>() {
            held.push(listeners);
            found.push(first);
        }
    }
    bail!("no free ports between {FREE_FROM} and {FREE_TO}")
}

/// The metrics that a server shows at this port.
pub async fn metrics(port: u16) -> anyhow::Result<String> {
    get(port, "/metrics").await
}

/// What a server answers with status 200. HTTP/1.0, so that the answer comes in one piece.
pub async fn get(port: u16, path: &str) -> anyhow::Result<String> {
    let asked = async {
        let mut stream = TcpStream::connect((Ipv4Addr::LOCALHOST, port)).await?;
        let question = format!("GET {path} HTTP/1.0\r\nHost: localhost\r\n\r\n");
        stream.write_all(question.as_bytes()).await?;
        let mut answer = String::new();
        stream.read_to_string(&mut answer).await?;
        anyhow::Ok(answer)
    };
    let answer = tokio::time::timeout(ANSWER_LIMIT, asked).await;
    let answer = answer.with_context(|| format!("no answer to {path}"))??;
    let (head, body) = answer.split_once("\r\n\r\n").unwrap_or((&answer, ""));
    let status = head.split(' ').nth(1);
    ensure!(
        status == Some("200"),
        "{path} answers {status:?}: {}",
        body.trim()
    );
    Ok(body.to_string())
}

/// The sum over all labels of a metric.
pub fn metric(text: &str, name: &str) -> anyhow::Result<f64> {
    let values = text.lines().filter_map(|line| {
        let rest = line.strip_prefix(name)?;
        let value = match rest.strip_prefix('{') {
            Some(labels) => labels.rsplit_once('}')?.1,
            None => rest.strip_prefix(' ')?,
        };
        value.split_whitespace().next()?.parse::<f64>().ok()
    });
    let values: Vec<f64> = values.collect();
    ensure!(!values.is_empty(), "there is no metric {name}");
    Ok(values.iter().sum())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_metric_is_summed_over_its_labels_and_no_longer_name_counts() {
        let text = "# TYPE sent counter\nsent{To=\"a b}\"} 1.5e+03\nsent{To=\"c\"} 2\nsent_more 7\nplain 4\n";
        assert_eq!(metric(text, "sent").unwrap(), 1502.0);
        assert_eq!(metric(text, "plain").unwrap(), 4.0);
        assert!(metric(text, "se").is_err());
    }

    #[test]
    fn free_groups_of_ports_do_not_overlap() {
        let mut all: Vec<u16> = free_ports(6, 3).unwrap();
        all.sort_unstable();
        assert!(all.windows(2).all(|two| two[1] - two[0] >= 3), "{all:?}");
    }

    #[tokio::test]
    async fn who_ends_instead_of_serving_is_told_with_its_last_words() {
        let inside = tempfile::tempdir().unwrap();
        let mut servers = Servers::new(inside.path()).unwrap();
        let words = ["-c", "echo no such disk; exit 3"].map(String::from);
        let started = servers.start("broken", Path::new("sh"), words.to_vec());
        started.await.unwrap();
        let never = || async { anyhow::Result::<()>::Err(anyhow::anyhow!("waits")) };
        let told = servers
            .until(START_LIMIT, never)
            .await
            .unwrap_err()
            .to_string();
        assert!(
            told.contains("broken ended") && told.contains("no such disk"),
            "{told}"
        );
        drop(servers);
        assert_eq!(std::fs::read_dir(inside.path()).unwrap().count(), 0);
    }
}
