//! Tests that `transact` with an idempotency key takes effect once, although transactions are turned on between two calls.

use super::*;
use understudy_client::{Error, Namespace, Transacted};
use understudy_proto::shard_of_key::ANCHOR_PREFIX;

/// Credits an account outside the shard of the key's anchor. The first `stale_runs` runs fail their condition.
async fn credit(bank: &Namespace, key: &'static str, mut stale_runs: u32) -> Transacted<()> {
    let account = &account_of(key);
    let call = bank.transact(|transaction| {
        let is_stale = stale_runs > 0;
        stale_runs = stale_runs.saturating_sub(1);
        async move {
            transaction.get(account.clone()).await?;
            if is_stale {
                bank.add(account.clone(), "other", 1).await?;
            }
            transaction.add(account.clone(), "", 1);
            Ok::<_, Error>(())
        }
    });
    call.idempotency_key(key).deadline(TIMEOUT).await.unwrap()
}

fn account_of(key: &str) -> String {
    let anchor = shard_index(&[ANCHOR_PREFIX, key.as_bytes()].concat(), SHARDS);
    key_in(key, (anchor + 1) % SHARDS)
}

/// Makes a call whose function names no key, so that only the anchor's shard learns of the call.
async fn do_nothing(bank: &Namespace, key: &'static str) {
    let call = bank.transact(|_| async { Ok::<_, Error>(()) });
    call.idempotency_key(key).deadline(TIMEOUT).await.unwrap();
}

#[derive(Clone, Copy)]
enum LastStep {
    Nothing,
    ReadAccount,
    CreditAccount,
}

/// Reads a key of every shard except for that of the account, and then takes the last step.
async fn read_widely(bank: &Namespace, key: &'static str, last: LastStep) -> Transacted<()> {
    let account = &account_of(key);
    let own = shard_index(account.as_bytes(), SHARDS);
    let call = bank.transact(|transaction| async move {
        for shard in (0..SHARDS).filter(|shard| *shard != own) {
            transaction.get(key_in("limit", shard)).await?;
        }
        match last {
            LastStep::Nothing => {}
            LastStep::ReadAccount => drop(transaction.get(account.clone()).await?),
            LastStep::CreditAccount => transaction.add(account.clone(), "", 1),
        }
        Ok::<_, Error>(())
    });
    call.idempotency_key(key).deadline(TIMEOUT).await.unwrap()
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "starts real processes; run by the gate's live part"]
async fn a_function_takes_effect_once_if_transactions_are_turned_on_before_its_retry() {
    let cluster = Bank::start().await;
    let bank = &cluster.client.namespace("bank");
    let calls = [("skipped", 0), ("plain", 0), ("contended", 2)];
    let wide = ["wide-1", "wide-2", "wide-3"];
    for (key, stale_runs) in calls.into_iter().chain(wide.map(|key| (key, 0))) {
        assert_ne!(credit(bank, key, stale_runs).await, Transacted::Duplicate);
    }
    cluster.allow_transactions().await;
    do_nothing(bank, "skipped").await;
    for key in wide {
        read_widely(bank, key, LastStep::Nothing).await;
        for last in [LastStep::ReadAccount, LastStep::CreditAccount] {
            let retried = read_widely(bank, key, last).await;
            assert_eq!(retried, Transacted::Duplicate, "{key}");
        }
    }
    assert_ne!(credit(bank, "later", 2).await, Transacted::Duplicate);
    for key in ["skipped", "plain", "contended", "later"] {
        for _ in 0..2 {
            assert_eq!(credit(bank, key, 0).await, Transacted::Duplicate, "{key}");
        }
        let account = bank.get(account_of(key)).await.unwrap().unwrap();
        assert_eq!(account.counter(""), Some(1), "{key}");
    }
}
