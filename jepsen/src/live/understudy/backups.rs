//! Takes backups while the `bank` workload runs across shards. Afterwards it restores each one, and checks its total.
//!
//! Both steps run the command line of the program under test. The backups stay in the run's directory.

use super::{POLL_INTERVAL, Understudy, clients};
use crate::checker::history::Value;
use crate::note;
use crate::run::HEAL_TIMEOUT;
use crate::workload::bank::{ACCOUNTS, BALANCE};
use anyhow::{Context, bail, ensure};
use std::ffi::OsStr;
use std::path::Path;
use std::process::Stdio;
use std::time::Duration;
use tokio::process::Command;
use tokio::time::{Instant, sleep, sleep_until, timeout};
use understudy_client::Object;

/// The timeout of one command. A restore may wait a minute for replicas.
const COMMAND_TIMEOUT: Duration = Duration::from_secs(120);
/// The timeout for all attempts of one backup; longer than any fault and the recovery from it.
const BACKUP_TIMEOUT: Duration = Duration::from_secs(180);
const RETRY_AFTER: Duration = Duration::from_millis(500);
/// The deadline for reading a restored namespace, which first decides its transactions in doubt.
const READ_TIMEOUT: Duration = Duration::from_secs(30);

/// The name of a backup's directory, and of the namespace that is restored from it.
fn name_of(number: u32) -> String {
    format!("backup-{number}")
}

impl Understudy {
    /// Spreads the backups evenly over `time`. A backup that a fault has delayed is followed by the next one at once.
    pub(super) async fn take_backups(&self, time: Duration, store: &Path) -> anyhow::Result<()> {
        let began = Instant::now();
        let store = self.store.get_or_init(|| store.to_path_buf());
        for number in 1..=self.backups {
            sleep_until(began + time * number / (self.backups + 1)).await;
            let name = name_of(number);
            let taken = self.take_backup(&store.join(&name)).await;
            let attempts = taken.with_context(|| format!("cannot take {name}"))?;
            let seconds = began.elapsed().as_secs_f64();
            note!("{name} taken at {seconds:.1} s, in attempt {attempts}");
        }
        Ok(())
    }

    /// Retries until a backup is complete, and returns the number of attempts.
    async fn take_backup(&self, dir: &Path) -> anyhow::Result<u32> {
        let until = Instant::now() + BACKUP_TIMEOUT;
        let mut attempts = 1;
        // A backup with a gap lacks only writes that were never acknowledged, so its total must be exact too.
        let create = ["backup", "create", "--allow-gaps"];
        while let Err(error) = self.run_command(&create, dir).await {
            if Instant::now() >= until {
                return Err(error);
            }
            note!("retrying a backup: {error:#}");
            if dir.exists() {
                std::fs::remove_dir_all(dir)?;
            }
            attempts += 1;
            sleep(RETRY_AFTER).await;
        }
        Ok(attempts)
    }

    /// Restores every backup into the running cluster. Returns one sentence for each that is not correct.
    pub(super) async fn check_backups(&self) -> Vec<String> {
        let Some(store) = self.store.get().filter(|_| self.backups > 0) else {
            return Vec::new();
        };
        let mut findings = Vec::new();
        for name in (1..=self.backups).map(name_of) {
            match self.check_backup(&store.join(&name), &name).await {
                Ok(balances) => note!("{name} restores to the exact total: {balances:?}"),
                Err(error) => findings.push(format!("{name}: {error:#}")),
            }
        }
        findings
    }

    /// Returns the restored balances if their total is exact.
    async fn check_backup(&self, dir: &Path, name: &str) -> anyhow::Result<Vec<i64>> {
        let restore = ["restore", "--only", self.namespace(), "--as", name];
        self.run_command(&restore, dir).await?;
        // A healthy cluster has no orphans left that could still change a balance.
        let until = Instant::now() + HEAL_TIMEOUT;
        while let Err(problem) = self.check_health().await {
            if Instant::now() >= until {
                bail!("the cluster is not healthy after the restore: {problem}");
            }
            sleep(POLL_INTERVAL).await;
        }
        let client = self.admin_client()?;
        let keys = (0..ACCOUNTS).map(|number| clients::untagged_account_key(&Value::Int(number)));
        let read = client.namespace(name).read(keys).deadline(READ_TIMEOUT);
        let found = read.send().await.context("cannot read the accounts")?;
        let balance = |object: &Option<Object>| object.as_ref()?.counter("");
        let balances: Option<Vec<i64>> = found.objects.iter().map(balance).collect();
        let balances = balances.context("an account is missing")?;
        check_total(&balances)?;
        client.cluster().delete_namespace(name).await?;
        Ok(balances)
    }

    /// Runs the command line with `arguments` and `last`, and returns its standard output.
    pub(super) async fn run_command(
        &self,
        arguments: &[&str],
        last: impl AsRef<OsStr>,
    ) -> anyhow::Result<Vec<u8>> {
        let endpoints = self.endpoints()?.join(",");
        let mut command = Command::new(&self.plan.binary);
        command.args(arguments).arg(last);
        command.args(["--endpoints", &endpoints]);
        run(command, arguments).await
    }

    /// Runs a command that needs no cluster.
    pub(super) async fn run_offline(&self, arguments: &[&str]) -> anyhow::Result<Vec<u8>> {
        let mut command = Command::new(&self.plan.binary);
        command.args(arguments);
        run(command, arguments).await
    }
}

/// Returns the output of a command that succeeds. `arguments` describe it in errors.
async fn run(mut command: Command, arguments: &[&str]) -> anyhow::Result<Vec<u8>> {
    // Like the servers, the command must not use the settings of the operator's own cluster.
    for (name, _) in std::env::vars_os() {
        if name.to_string_lossy().starts_with("UNDERSTUDY_") {
            command.env_remove(name);
        }
    }
    command.stdin(Stdio::null()).kill_on_drop(true);
    let what = format!("understudy {}", arguments.join(" "));
    let output = timeout(COMMAND_TIMEOUT, command.output()).await;
    let output = output.with_context(|| format!("{what} did not finish in time"))?;
    let output = output.with_context(|| format!("cannot run {what}"))?;
    let stderr = String::from_utf8_lossy(&output.stderr);
    ensure!(output.status.success(), "{what}: {}", stderr.trim());
    Ok(output.stdout)
}

fn check_total(balances: &[i64]) -> anyhow::Result<()> {
    let (total, expected) = (balances.iter().sum::<i64>(), ACCOUNTS * BALANCE);
    ensure!(
        total == expected,
        "the restored balances {balances:?} come to {total}, not to {expected}"
    );
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn half_a_transfer_in_a_backup_is_reported() {
        let mut balances = [BALANCE; ACCOUNTS as usize];
        balances[0] -= 7;
        let error = check_total(&balances).unwrap_err().to_string();
        assert!(error.ends_with("come to 793, not to 800"), "{error}");
        balances[5] += 7;
        check_total(&balances).unwrap();
    }
}
