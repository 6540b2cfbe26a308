//! Makes a chain of backups throughout the run. Afterwards it restores the ledger to random times, and compares the balances
//! with the transfers that the clients had made by then.

use super::client::{COUNT, FEES};
use super::scale::Scale;
use crate::note;
use crate::rng::{Purpose, SeededRng};
use crate::understudy::{NAMESPACE, Understudy};
use anyhow::{Context, ensure};
use futures::TryStreamExt;
use serde_json::Value;
use std::path::Path;
use time::OffsetDateTime;
use time::format_description::well_known::Rfc3339;
use tokio::time::{Instant, sleep_until};
use understudy_client::Object;

const BACKUPS: u32 = 200;
const RESTORES: u32 = 20;
/// A restore may be wrong about the transfers within this time of its target.
const PRECISION_MS: i64 = 1_000;
/// Only faults may cause gaps, and the days with faults are a third of the run.
const RESTORABLE_SHARE_MIN: f64 = 0.6;

/// A transfer that a client has sent, with the times of this machine's wall clock.
#[derive(Clone, Copy, Debug)]
pub struct Transfer {
    pub from: usize,
    pub to: usize,
    pub amount: i64,
    pub sent_ms: i64,
    pub acknowledged_ms: Option<i64>,
}

pub fn now_ms() -> i64 {
    (OffsetDateTime::now_utc().unix_timestamp_nanos() / 1_000_000) as i64
}

/// Returns the directory of the newest backup. A backup that a fault has delayed is followed by the next one at once.
pub async fn take(servers: &Understudy, scale: Scale, store: &Path) -> anyhow::Result<String> {
    let (began, mut newest) = (Instant::now(), String::new());
    let next = [
        "backup",
        "next",
        "--hold=soak",
        "--allow-gaps",
        "--output=json",
    ];
    for number in 0..BACKUPS {
        sleep_until(began + scale.time * number / BACKUPS).await;
        let output = loop {
            match servers.run_command(&next, store.join("backups")).await {
                Ok(output) => break output,
                Err(error) if began.elapsed() > scale.time => return Err(error),
                Err(error) => note!("retrying a backup: {error:#}"),
            }
            sleep_until(Instant::now() + scale.deadline()).await;
        };
        let report: Value = serde_json::from_slice(&output)?;
        let (bytes, whole) = (&report["bytes"], &report["whole_shards"]);
        note!(
            "backup {} has {bytes} bytes, and {whole} shards in full",
            number + 1
        );
        newest = report["folder"]
            .as_str()
            .context("a backup has no directory")?
            .to_string();
    }
    Ok(newest)
}

/// Returns one sentence for each restore that fails or is not exact.
pub async fn check(
    servers: &Understudy,
    scale: Scale,
    newest: &str,
    transfers: &[Transfer],
) -> anyhow::Result<Vec<String>> {
    let seconds = restorable_seconds(servers, newest).await?;
    let share = seconds.len() as f64 / scale.time.as_secs_f64();
    note!(
        "the chain can be restored to {:.0} % of the run",
        100.0 * share
    );
    if share < RESTORABLE_SHARE_MIN {
        return Ok(vec![format!(
            "the chain can be restored to only {} s of the run",
            seconds.len()
        )]);
    }
    let (mut rng, mut findings) = (SeededRng::new(scale.seed, Purpose::Workers, 1), Vec::new());
    let began_ms = transfers.first().map_or(0, |it| it.sent_ms);
    let growth_ms = began_ms + scale.growth_at().as_millis() as i64;
    let before_growth = seconds.partition_point(|it| 1_000 * (it + 1) + PRECISION_MS < growth_ms);
    if before_growth == 0 {
        return Ok(vec![
            "the chain cannot be restored to a time before the ledger grew".to_string(),
        ]);
    }
    for number in 0..RESTORES {
        // Random times alone would often miss the short time before the growth.
        let choices = if number == 0 {
            before_growth
        } else {
            seconds.len()
        };
        let second = seconds[rng.below(choices as u64) as usize];
        let until_ms = 1_000 * second + rng.below(1_000) as i64;
        let until = OffsetDateTime::from_unix_timestamp_nanos(i128::from(until_ms) * 1_000_000)?
            .format(&Rfc3339)?;
        let balances = restore(servers, newest, &until, scale.accounts()).await;
        match balances.and_then(|it| check_balances(&it, transfers, until_ms)) {
            Ok(()) => note!("the restore to {until} is exact"),
            Err(error) => findings.push(format!("the restore to {until}: {error:#}")),
        }
    }
    note!(
        "{} of {RESTORES} restores are exact",
        RESTORES as usize - findings.len()
    );
    Ok(findings)
}

/// Returns the seconds since 1970 that `backup verify` offers entirely.
async fn restorable_seconds(servers: &Understudy, newest: &str) -> anyhow::Result<Vec<i64>> {
    let verified = servers
        .run_offline(&["backup", "verify", "--output=json", newest])
        .await?;
    let verified: Value = serde_json::from_slice(&verified)?;
    let second = |time: &Value| {
        OffsetDateTime::parse(time.as_str().unwrap_or_default(), &Rfc3339)
            .map(|it| it.unix_timestamp())
    };
    let mut seconds = Vec::new();
    for range in verified["restorable"]
        .as_array()
        .context("`backup verify` lists no times")?
    {
        seconds.extend(second(&range["from"])?..second(&range["to"])?);
    }
    for gap in verified["gaps"].as_array().into_iter().flatten() {
        note!("the chain has the gap {gap}");
    }
    Ok(seconds)
}

/// Returns the balances of the accounts in order, and then that of the fee account.
async fn restore(
    servers: &Understudy,
    newest: &str,
    until: &str,
    accounts: u64,
) -> anyhow::Result<Vec<i64>> {
    const NAME: &str = "restored";
    let restore = [
        "restore",
        "--only",
        NAMESPACE,
        "--as",
        NAME,
        "--copies=1",
        "--bytes-per-second=0",
        "--until",
        until,
    ];
    let client = servers.admin_client()?;
    let objects: anyhow::Result<Vec<Object>> = async {
        servers.run_command(&restore, newest).await?;
        let scan = client.namespace(NAME).scan();
        Ok(scan.objects().try_collect().await?)
    }
    .await;
    // A failed restore may leave its namespace, which would block the next restore.
    let deleted = client.cluster().delete_namespace(NAME).await;
    let mut objects = objects?;
    deleted?;
    objects.sort_by(|a, b| a.key.cmp(&b.key));
    let mut balances = Vec::from_iter(objects.iter().map(|it| it.counter(COUNT).unwrap_or(0)));
    balances.extend(objects.last().filter(|it| it.key != FEES).map(|_| 0));
    ensure!(
        balances.len() as u64 == accounts + 1,
        "{} objects for {accounts} accounts",
        objects.len()
    );
    Ok(balances)
}

fn check_balances(balances: &[i64], transfers: &[Transfer], until_ms: i64) -> anyhow::Result<()> {
    let total: i64 = balances.iter().sum();
    ensure!(total == 0, "the balances add up to {total}, not to 0");
    let (fees, mut bounds) = (balances.len() - 1, vec![(0, 0); balances.len()]);
    for transfer in transfers
        .iter()
        .filter(|it| it.sent_ms < until_ms + PRECISION_MS)
    {
        let is_certain = transfer
            .acknowledged_ms
            .is_some_and(|it| it <= until_ms - PRECISION_MS);
        for (index, change) in [
            (transfer.from, -transfer.amount - 1),
            (transfer.to, transfer.amount),
            (fees, 1),
        ] {
            bounds[index].0 += if is_certain { change } else { change.min(0) };
            bounds[index].1 += if is_certain { change } else { change.max(0) };
        }
    }
    for (index, (balance, (low, high))) in balances.iter().zip(bounds).enumerate() {
        ensure!(
            (low..=high).contains(balance),
            "account {index} has {balance}, but the transfers give {low} to {high}"
        );
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_missing_later_or_partial_transfer_is_found() {
        let transfer = Transfer {
            from: 0,
            to: 1,
            amount: 5,
            sent_ms: 10_000,
            acknowledged_ms: Some(10_100),
        };
        let is_exact = |balances: [i64; 3]| {
            [9_000, 10_000, 11_100].map(|at| check_balances(&balances, &[transfer], at).is_ok())
        };
        assert_eq!(is_exact([0, 0, 0]), [true, true, false]);
        assert_eq!(is_exact([-6, 5, 1]), [false, true, true]);
        assert_eq!(is_exact([-6, 5, 0]), [false; 3]);
    }
}
