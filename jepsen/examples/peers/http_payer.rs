//! Sends payments and transfers to Understudy over HTTP/1.1. Each client stays with one node, so two thirds of them are forwarded.

use crate::loaded::{BATCH, apply_all};
use crate::payments::{BALANCE, FEE_KEY, PRICE, Payer, Payment, Payments, account_key};
use crate::subjects::CLIENTS;
use crate::understudy::{Mode, NAMESPACE, NODES, Understudy};
use anyhow::{Context, ensure};
use futures::stream::TryStreamExt;
use serde::Deserialize;
use std::collections::BTreeMap;
use understudy_client::Write;
use understudy_client::proto::shard_of_key::shard_index;
use understudy_devcluster::http::Connections;

pub struct HttpPayer {
    node: Connections,
}

/// Creates the accounts, and the clients, which are spread evenly over the nodes.
pub async fn payers(
    understudy: &Understudy,
    load: Payments,
    shards: u32,
) -> anyhow::Result<Vec<HttpPayer>> {
    let mode = match load.has_payee {
        true => Mode::Transactions,
        false => Mode::InSync,
    };
    understudy.create_namespace(NAMESPACE, mode, shards).await?;
    let mut by_shard = vec![Vec::new(); shards as usize];
    for key in (0..load.stored_accounts()).map(account_key) {
        by_shard[shard_index(key.as_bytes(), shards) as usize].push(key);
    }
    let namespace = understudy.namespace().await?;
    let deposit = |write: Write, key: &String| write.add(key.clone(), "", BALANCE);
    let batches = by_shard.iter().flat_map(|keys| keys.chunks(BATCH as usize));
    apply_all(batches.map(|keys| keys.iter().fold(namespace.transaction(), deposit))).await?;
    let addresses = understudy.addresses().into_iter().cycle().take(CLIENTS);
    let nodes = addresses.map(|address| Connections::new(&address));
    Ok(nodes.map(|node| HttpPayer { node }).collect())
}

/// Returns all balances, with the fee account last. No payment may be in flight.
pub async fn balances(understudy: &Understudy, accounts: usize) -> anyhow::Result<Vec<i64>> {
    let objects = understudy.namespace().await?.scan().objects();
    let balances = objects.map_ok(|it| (it.key.clone(), it.counter("").unwrap_or(0)));
    let found: BTreeMap<_, _> = balances.try_collect().await?;
    let balance = |key: String| found.get(key.as_bytes()).copied().unwrap_or(0);
    let keys = (0..accounts).map(account_key).chain([FEE_KEY.into()]);
    Ok(keys.map(balance).collect())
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
    async fn pay(&mut self, payment: &Payment) -> anyhow::Result<i64> {
        let (payer, fee) = (account_key(payment.payer), payment.fee);
        let mut ops = format!(r#"{{"op":"add","key":"{payer}","delta":-{PRICE}}}"#);
        if let Some(payee) = payment.payee.map(account_key) {
            ops += &format!(r#",{{"op":"add","key":"{payee}","delta":{}}}"#, PRICE - fee);
        }
        if fee > 0 {
            ops += &format!(r#",{{"op":"add","key":"{FEE_KEY}","delta":{fee},"no_result":true}}"#);
        }
        let condition = format!(r#"{{"if":"at_least","key":"{payer}","bound":{PRICE}}}"#);
        let body = format!(r#"{{"conditions":[{condition}],"ops":[{ops}]}}"#);
        let key = &payment.idempotency_key;
        let head = format!("POST /v1/{NAMESPACE}/transactions HTTP/1.1\r\nIdempotency-Key: {key}");
        let paid: Paid = serde_json::from_str(&self.node.send(&head, &body).await?)?;
        ensure!(
            paid.duplicate || paid.copies_durable == NODES - 1,
            "a payment was acknowledged with only {} secondaries",
            paid.copies_durable
        );
        let debited = paid.results.first().context("a payment has no result")?;
        debited.counter.context("a debit has no balance")
    }
}
