//! The subscriber process of the `rollout` workload. It subscribes like any application, and logs each state that it
//! uses and its decision on each proposed state.
//!
//! Each line is written with one system call before the decision is returned. So every decision that the cluster
//! receives is in the log, however the process ends.

use super::distribution::{LogLine, position_numbers};
use crate::note;
use crate::workload::refuses;
use std::collections::BTreeMap;
use std::fs::File;
use std::io::{self, Write};
use std::os::fd::AsFd;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::{sleep, timeout};
use understudy_client::tls::{Files, Tls};
use understudy_client::{Settings, Subscriber, Subscription, ValueError, Values};

/// The interval for checking whether the version has advanced without a change of the values.
const POLL_INTERVAL: Duration = Duration::from_millis(500);
const RETRY_DELAY: Duration = Duration::from_millis(500);

/// A subscriber of the workload `rollout`; started by `test`.
#[derive(clap::Args, Debug)]
pub struct Subscribe {
    #[arg(long)]
    number: i64,
    #[arg(long)]
    namespace: String,
    #[arg(long, value_delimiter = ',')]
    endpoints: Vec<String>,
    #[arg(long, value_delimiter = ',')]
    scope: Vec<String>,
    #[arg(long)]
    folder: PathBuf,
    #[arg(long)]
    tls_cert: Option<PathBuf>,
}

/// The subscriber's log, on standard output.
struct EventLog(File);

impl Subscribe {
    pub fn run(self) -> anyhow::Result<u8> {
        let mut runtime = tokio::runtime::Builder::new_current_thread();
        let result = runtime.enable_all().build()?.block_on(self.follow());
        result.map(|()| 0)
    }

    /// Runs until the process is killed.
    async fn follow(&self) -> anyhow::Result<()> {
        let log = Arc::new(EventLog(io::stdout().as_fd().try_clone_to_owned()?.into()));
        // Terminates a partial line that the previous process may have left.
        (&log.0).write_all(b"\n")?;
        let subscriber = self.subscribe(&log).await?;
        let mut logged = None;
        loop {
            let values = subscriber.values();
            let version = Some(values.version());
            if logged != version {
                log.write("shows", &values, &state(&values)?)?;
                logged = version;
            }
            if let Ok(result) = timeout(POLL_INTERVAL, subscriber.changed()).await {
                result?;
            }
        }
    }

    /// Retries until the subscription has a first state. The namespace may not exist yet.
    async fn subscribe(&self, log: &Arc<EventLog>) -> anyhow::Result<Subscriber> {
        let tls = self
            .tls_cert
            .clone()
            .map(|path| Tls::load(Files::beside(path)));
        let settings = Settings {
            tls: tls.transpose().map_err(anyhow::Error::msg)?,
            ..Settings::default()
        };
        loop {
            let (check_log, number) = (log.clone(), self.number);
            let subscription = Subscription::to(&self.namespace, &self.endpoints)
                .scope(self.scope.iter().cloned())
                .name(format!("subscriber-{number}"))
                .cache(&self.folder)
                .settings(settings.clone())
                .check(move |next| check_log.check(number, next));
            match subscription
                .start_patiently(|why| note!("waiting: {why}"))
                .await
            {
                Ok(subscriber) => return Ok(subscriber),
                Err(why) => note!("subscription failed, retrying: {why}"),
            }
            sleep(RETRY_DELAY).await;
        }
    }
}

impl EventLog {
    fn write(
        &self,
        action: &str,
        values: &Values,
        state: &BTreeMap<String, i64>,
    ) -> io::Result<()> {
        let line: LogLine = (
            action.to_string(),
            position_numbers(values.version()),
            state.clone(),
        );
        let mut line = serde_json::to_vec(&line)?;
        line.push(b'\n');
        (&self.0).write_all(&line)
    }

    /// The application's check: it refuses values that are marked with its number.
    fn check(&self, number: i64, next: &Values) -> Result<(), String> {
        let state = state(next).map_err(|error| error.to_string())?;
        let refused = state.values().find(|value| refuses(number, **value));
        let action = if refused.is_some() {
            "refuses"
        } else {
            "accepts"
        };
        let written = self.write(action, next, &state);
        written.map_err(|error| format!("cannot write the log: {error}"))?;
        match refused {
            Some(value) => Err(format!("subscriber {number} refuses {value}")),
            None => Ok(()),
        }
    }
}

/// Returns all values by their full keys.
fn state(values: &Values) -> Result<BTreeMap<String, i64>, ValueError> {
    let named = values.named().into_values();
    let state = named.map(|named| {
        let object = named.object()?;
        let text = object
            .value()
            .map(|value| String::from_utf8_lossy(value).into_owned());
        // A value that no client published becomes -1, for the checker to report.
        let value = text.and_then(|text| text.parse().ok()).unwrap_or(-1);
        Ok((String::from_utf8_lossy(&named.key).into_owned(), value))
    });
    state.collect()
}
