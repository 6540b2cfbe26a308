//! Runs `understudy export --consistent` throughout the run, and checks that each export has the exact total.

use super::client::COUNT;
use super::scale::Scale;
use crate::note;
use crate::understudy::{NAMESPACE, Understudy};
use anyhow::{Context, ensure};
use serde_json::{Deserializer, Value};
use tokio::time::{Instant, sleep_until};

const EXPORTS: u32 = 100;

/// Returns one sentence for each export that failed or is not exact. The command has to outlast each fault by itself.
pub async fn run(servers: &Understudy, scale: Scale) -> Vec<String> {
    let (began, mut findings) = (Instant::now(), Vec::new());
    for number in 1..=EXPORTS {
        sleep_until(began + scale.time * number / (EXPORTS + 1)).await;
        let at = began.elapsed();
        let audited = audit(servers, scale.accounts()).await;
        let took = began.elapsed() - at;
        match &audited {
            Ok(()) => note!("export {number} is exact, and took {took:.1?}"),
            Err(error) => note!("export {number} failed: {error:#}"),
        }
        if let Err(error) = audited {
            findings.push(format!("export {number}, after {at:.1?}: {error:#}"));
            // Further timeouts would only prolong a run that has failed.
            if began.elapsed() > scale.time {
                return findings;
            }
        }
    }
    let exact = EXPORTS as usize - findings.len();
    note!("{exact} of {EXPORTS} consistent exports have the exact total");
    findings
}

async fn audit(servers: &Understudy, accounts: u64) -> anyhow::Result<()> {
    let export = ["export", "--consistent", "--namespace"];
    let lines = servers.run_command(&export, NAMESPACE).await?;
    tokio::task::spawn_blocking(move || check(&lines, accounts)).await?
}

fn check(lines: &[u8], accounts: u64) -> anyhow::Result<()> {
    let (mut objects, mut total) = (0, 0);
    for line in Deserializer::from_slice(lines).into_iter::<Value>() {
        let line = line?;
        let mut components = line["components"].as_array().into_iter().flatten();
        if let Some(count) = components.find(|it| it["name"] == COUNT) {
            total += count["value"]["counter"]
                .as_i64()
                .context("a balance is not a counter")?;
        }
        objects += 1;
    }
    // The fee account is the additional object. It shows that transfers have run.
    ensure!(
        objects == accounts + 1,
        "{objects} objects for {accounts} accounts and the fees"
    );
    ensure!(total == 0, "the balances add up to {total}, not to 0");
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    #[test]
    fn half_a_transfer_and_a_missing_account_are_found() {
        let is_exact = |balances: &[i64]| {
            let line = |it| {
                json!({ "components": [{ "name": COUNT, "value": { "counter": it } }] }).to_string()
            };
            check(String::from_iter(balances.iter().map(line)).as_bytes(), 2).is_ok()
        };
        assert!(is_exact(&[-6, 5, 1]));
        assert!(!is_exact(&[-6, 5, 0]) && !is_exact(&[-1, 1]));
    }
}
