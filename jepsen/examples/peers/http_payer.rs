//! Sends payments and transfers to Understudy over HTTP/1.1. Each client stays with one node, so two thirds of them are forwarded.

use crate::payments::{ACCOUNT_PREFIX, BALANCE, PRICE, Payer, account_keys};
use crate::subjects::CLIENTS;
use crate::transfers::{FEE_KEY, Teller};
use crate::understudy::{Mode, NODES, Understudy};
use anyhow::{Context, ensure};
use futures::stream::{StreamExt, TryStreamExt, iter};
use serde::Deserialize;
use std::collections::BTreeMap;
use understudy_client::Settings;
use understudy_devcluster::http::Connections;

const NAMESPACE: &str = "shop";

pub struct HttpPayer {
    node: Connections,
}

/// Creates the accounts, and the clients, which are spread evenly over the nodes.
pub async fn payers(
    understudy: &Understudy,
    mode: Mode,
    shards: u32,
    accounts: usize,
) -> anyhow::Result<Vec<HttpPayer>> {
    understudy.create_namespace(NAMESPACE, mode, shards).await?;
    let client = understudy.client(Settings::default()).await?;
    let namespace = client.namespace(NAMESPACE);
    let created = iter(account_keys(accounts)).map(|key| namespace.add(key, "", BALANCE).send());
    let created = created.buffer_unordered(16 * CLIENTS);
    created.try_for_each(async |_| Ok(())).await?;
    let ports = understudy.public_ports().into_iter().cycle().take(CLIENTS);
    let nodes = ports.map(|port| Connections::new(&format!("127.0.0.1:{port}")));
    Ok(nodes.map(|node| HttpPayer { node }).collect())
}

/// Returns all balances, with the fee account last. No transfer may be in flight.
pub async fn balances(understudy: &Understudy, accounts: usize) -> anyhow::Result<Vec<i64>> {
    let client = understudy.client(Settings::default()).await?;
    let objects = client.namespace(NAMESPACE).scan().objects();
    let balances = objects.map_ok(|it| (it.key.clone(), it.counter("").unwrap_or(0)));
    let found: BTreeMap<_, _> = balances.try_collect().await?;
    let balance = |key: String| found.get(key.as_bytes()).copied().unwrap_or(0);
    Ok(account_keys(accounts)
        .chain([FEE_KEY.into()])
        .map(balance)
        .collect())
}

#[derive(Deserialize)]
struct Paid {
    results: Vec<Counter>,
    duplicate: bool,
    copies_durable: usize,
}

#[derive(Deserialize)]
struct Counter {
    counter: Option<i64>,
}

impl Payer for HttpPayer {
    async fn pay(&mut self, account: &str, idempotency_key: &str) -> anyhow::Result<i64> {
        let key = format!(r#""key":"{ACCOUNT_PREFIX}{account}""#);
        let body = format!(
            r#"{{"conditions":[{{"if":"at_least",{key},"bound":{PRICE}}}],"ops":[{{"op":"add",{key},"delta":-{PRICE}}}]}}"#
        );
        self.post(&body, idempotency_key).await
    }
}

impl Teller for HttpPayer {
    async fn transfer(
        &mut self,
        payer: &str,
        payee: &str,
        fee: i64,
        idempotency_key: &str,
    ) -> anyhow::Result<i64> {
        let payer = format!(r#""key":"{ACCOUNT_PREFIX}{payer}""#);
        let debit = format!(r#"{{"op":"add",{payer},"delta":-{PRICE}}}"#);
        let rest = PRICE - fee;
        let mut credit =
            format!(r#"{{"op":"add","key":"{ACCOUNT_PREFIX}{payee}","delta":{rest}}}"#);
        if fee > 0 {
            credit +=
                &format!(r#",{{"op":"add","key":"{FEE_KEY}","delta":{fee},"no_result":true}}"#);
        }
        let body = format!(
            r#"{{"conditions":[{{"if":"at_least",{payer},"bound":{PRICE}}}],"ops":[{debit},{credit}]}}"#
        );
        self.post(&body, idempotency_key).await
    }
}

impl HttpPayer {
    /// Sends a transaction, and returns the balance after its first operation.
    async fn post(&mut self, body: &str, idempotency_key: &str) -> anyhow::Result<i64> {
        let head = format!(
            "POST /v1/{NAMESPACE}/transactions HTTP/1.1\r\nIdempotency-Key: {idempotency_key}"
        );
        let paid: Paid = serde_json::from_str(&self.node.send(&head, body).await?)?;
        ensure!(
            paid.duplicate || paid.copies_durable == NODES - 1,
            "a payment was acknowledged with only {} secondaries",
            paid.copies_durable
        );
        let debited = paid.results.first().context("a payment has no result")?;
        debited.counter.context("a debit has no balance")
    }
}
