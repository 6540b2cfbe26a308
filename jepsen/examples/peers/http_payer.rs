//! Sends payments and transfers to Understudy over HTTP/1.1. Each client stays with one node, so two thirds of them are forwarded.

use crate::payments::{ACCOUNT_PREFIX, BALANCE, PRICE, Payer, account_keys};
use crate::subjects::CLIENTS;
use crate::transfers::{FEE_KEY, Teller};
use crate::understudy::{Mode, NODES, Understudy};
use anyhow::{Context, ensure};
use futures::stream::{StreamExt, TryStreamExt, iter};
use serde::Deserialize;
use std::collections::BTreeMap;
use std::net::Ipv4Addr;
use tokio::io::{AsyncBufRead, AsyncBufReadExt, AsyncReadExt, AsyncWriteExt, BufReader};
use tokio::net::TcpStream;
use understudy_client::Settings;

const NAMESPACE: &str = "shop";
const BODY_BYTES_MAX: usize = 64 * 1024;

pub struct HttpPayer {
    stream: BufReader<TcpStream>,
}

/// Creates the accounts, and connects the clients, which are spread evenly over the nodes.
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
    let mut payers = Vec::new();
    for port in understudy.public_ports().into_iter().cycle().take(CLIENTS) {
        let stream = TcpStream::connect((Ipv4Addr::LOCALHOST, port)).await?;
        stream.set_nodelay(true)?;
        let stream = BufReader::new(stream);
        payers.push(HttpPayer { stream });
    }
    Ok(payers)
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
        let request = format!(
            "POST /v1/{NAMESPACE}/transactions HTTP/1.1\r\nHost: localhost\r\nIdempotency-Key: {idempotency_key}\r\n\
             Content-Type: application/json\r\nContent-Length: {}\r\n\r\n{body}",
            body.len()
        );
        self.stream.write_all(request.as_bytes()).await?;
        let paid: Paid = serde_json::from_slice(&read_body(&mut self.stream).await?)?;
        ensure!(
            paid.duplicate || paid.copies_durable == NODES - 1,
            "a payment was acknowledged with only {} secondaries",
            paid.copies_durable
        );
        let debited = paid.results.first().context("a payment has no result")?;
        debited.counter.context("a debit has no balance")
    }
}

/// Reads one response, and returns its body. A status other than 200 is an error.
async fn read_body(stream: &mut (impl AsyncBufRead + Unpin)) -> anyhow::Result<Vec<u8>> {
    let mut head = String::new();
    while !head.ends_with("\r\n\r\n") {
        let read = stream.read_line(&mut head).await?;
        ensure!(read > 0, "the node closed the connection");
    }
    let mut headers = head.lines().filter_map(|line| line.split_once(':'));
    let length = headers.find(|(name, _)| name.eq_ignore_ascii_case("content-length"));
    let length = length.and_then(|(_, value)| value.trim().parse().ok());
    let length = length.filter(|length| *length <= BODY_BYTES_MAX);
    let mut body = vec![0; length.with_context(|| format!("unexpected response: {head}"))?];
    stream.read_exact(&mut body).await?;
    ensure!(
        head.starts_with("HTTP/1.1 200 "),
        "a payment failed: {}",
        String::from_utf8_lossy(&body)
    );
    Ok(body)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn responses_are_read_in_turn_and_a_failure_has_its_body() {
        let mut stream: &[u8] = b"HTTP/1.1 200 OK\r\ncontent-length: 2\r\n\r\n{}\
            HTTP/1.1 412 Precondition Failed\r\nContent-Length: 8\r\n\r\ndeclined";
        assert_eq!(read_body(&mut stream).await.unwrap(), b"{}");
        for expected in ["failed: declined", "closed the connection"] {
            let error = read_body(&mut stream).await.unwrap_err().to_string();
            assert!(error.ends_with(expected), "{error}");
        }
    }
}
