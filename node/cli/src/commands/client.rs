//! The flags and setup that all client commands share: endpoints, namespace, timeouts, TLS and output format.

use super::exit::{CommandError, CommandResult, Exit};
use super::output::{Output, Rows, note};
use super::token::own_token;
use clap::Args;
use serde_json::Value;
use std::path::PathBuf;
use std::time::Duration;
use understudy_client::{Client, Cluster, Error, Namespace, Settings, v1};
use understudy_runtime::config::{ClientConfig, FlagValue, Layers, Problem, load};
use understudy_runtime::tls::{self, Tls};
use understudy_runtime::traces::{Counts, Tracer};

/// The flags of every client verb. Flag over environment over file over default.
#[derive(Clone, Debug, Default, Args)]
#[command(next_help_heading = "Client")]
pub struct ClientFlags {
    /// Public addresses of nodes or managers, `http://host:port`, which are tried in this order [UNDERSTUDY_ENDPOINTS; default:
    /// 127.0.0.1:7420]
    #[arg(long, short = 'e', value_name = "LIST", value_delimiter = ',')]
    pub endpoints: Option<Vec<String>>,
    /// Use only the cluster with this id, which `cluster status` shows. Other clusters give exit status 5 [UNDERSTUDY_CLUSTER_ID]
    #[arg(long, value_name = "ID")]
    pub cluster_id: Option<String>,
    /// The namespace to work on [UNDERSTUDY_NAMESPACE; default: default]
    #[arg(long, short = 'n', value_name = "NAME")]
    pub namespace: Option<String>,
    /// The site where the command runs, such as a data centre [UNDERSTUDY_SITE]
    #[arg(long, value_name = "SITE")]
    pub site: Option<String>,
    /// How long each request may take, including its retries [UNDERSTUDY_DEADLINE_MS; default: 10000]
    #[arg(long, value_name = "NUMBER")]
    pub deadline_ms: Option<u64>,
    #[command(flatten)]
    pub timeouts: TimeoutFlags,
    /// The output format [UNDERSTUDY_OUTPUT; default: table]
    #[arg(long, short = 'o', value_name = "FORMAT")]
    pub output: Option<Output>,
    #[command(flatten)]
    pub tls: TlsFlags,
    /// Send traces of writes to this OTLP receiver, `http://host:port` [UNDERSTUDY_TRACING_OTLP]
    #[arg(long, value_name = "URL")]
    pub tracing_otlp: Option<String>,
    /// A TOML file with these settings [UNDERSTUDY_CLIENT_CONFIG]
    #[arg(
        long,
        value_name = "FILE",
        env = "UNDERSTUDY_CLIENT_CONFIG",
        hide_env = true
    )]
    pub config: Option<PathBuf>,
}

/// When a server counts as unresponsive.
#[derive(Clone, Debug, Default, Args)]
pub struct TimeoutFlags {
    /// How long a server may show no progress before the next one is tried [UNDERSTUDY_ATTEMPT_TIMEOUT_MS; default: 1000]
    #[arg(long, value_name = "NUMBER")]
    attempt_timeout_ms: Option<u64>,
    /// How long it may take to connect [UNDERSTUDY_CONNECT_TIMEOUT_MS; default: 500]
    #[arg(long, value_name = "NUMBER")]
    connect_timeout_ms: Option<u64>,
    /// The silence after which a connection is pinged [UNDERSTUDY_KEEPALIVE_INTERVAL_MS; default: 1000]
    #[arg(long, value_name = "NUMBER")]
    keepalive_interval_ms: Option<u64>,
    /// How long a connection may stay silent after a ping [UNDERSTUDY_KEEPALIVE_TIMEOUT_MS; default: the attempt timeout]
    #[arg(long, value_name = "NUMBER")]
    keepalive_timeout_ms: Option<u64>,
}

/// With which certificate servers are asked.
#[derive(Clone, Debug, Default, Args)]
pub struct TlsFlags {
    /// Use TLS, and present this client certificate. Its key and ca.crt are expected beside it [UNDERSTUDY_TLS_CERT]
    #[arg(long, value_name = "FILE")]
    pub tls_cert: Option<String>,
    /// The key of the certificate, if it is elsewhere [UNDERSTUDY_TLS_KEY]
    #[arg(long, value_name = "FILE")]
    pub tls_key: Option<String>,
    /// The cluster's CA, if it is elsewhere. With a token, give only this and no certificate [UNDERSTUDY_TLS_CA]
    #[arg(long, value_name = "FILE")]
    pub tls_ca: Option<String>,
}

impl TlsFlags {
    /// Loads the TLS configuration for commands that call a server without a `Client`. `None` means plaintext.
    pub fn load(&self) -> Result<Option<Tls>, CommandError> {
        let flags = ClientFlags {
            tls: self.clone(),
            config: std::env::var_os("UNDERSTUDY_CLIENT_CONFIG").map(PathBuf::from),
            ..ClientFlags::default()
        };
        load_tls(&flags.settings()?)
    }
}

/// Converts the configuration into the client library's settings.
pub fn client_settings(config: &ClientConfig) -> Result<Settings, CommandError> {
    Ok(Settings {
        tls: load_tls(config)?,
        // A certificate identifies the client. Send no token with it, because a server would prefer the token.
        token: match config.tls.is_on() {
            true => None,
            false => own_token(config)?,
        },
        site: config.site.clone(),
        deadline: Duration::from_millis(config.deadline_ms),
        attempt_timeout: Duration::from_millis(config.attempt_timeout_ms),
        connect_timeout: Duration::from_millis(config.connect_timeout_ms),
        keepalive_interval: Duration::from_millis(config.keepalive_interval_ms),
        keepalive_timeout: Duration::from_millis(match config.keepalive_timeout_ms {
            0 => config.attempt_timeout_ms,
            ms => ms,
        }),
        ..Settings::default()
    })
}

fn load_tls(config: &ClientConfig) -> Result<Option<Tls>, CommandError> {
    tls::load_client(&config.tls).map_err(|why| CommandError::usage(why, ""))
}

/// A command's client and settings.
#[derive(Debug)]
pub struct Context {
    pub client: Client,
    pub output: Output,
    pub tracer: Tracer,
    namespace: String,
}

impl ClientFlags {
    /// Loads and validates the settings, without contacting any server.
    pub fn settings(&self) -> Result<ClientConfig, CommandError> {
        let layers = Layers::from_process(self.config.clone(), self.flag_values());
        let loaded = load::<ClientConfig>(&layers).map_err(|problems| wrong_settings(&problems))?;
        let problems = loaded.config.validate();
        if !problems.is_empty() {
            return Err(wrong_settings(&loaded.with_ignored_variables(problems)));
        }
        for variable in &loaded.ignored_variables {
            note!("warning: {variable}; it is ignored");
        }
        Ok(loaded.config)
    }

    /// Connects a client with these settings.
    pub async fn connect(&self) -> Result<Context, CommandError> {
        let config = self.settings()?;
        let resource = [
            ("service.name", "understudy"),
            ("service.version", env!("CARGO_PKG_VERSION")),
        ];
        let tracer = Tracer::new(&config.tracing.otlp, 1, &resource, Counts::default());
        let settings = client_settings(&config)?;
        let cluster_id = config.cluster_id.parse().ok();
        let client = Client::connect_pinned(&config.endpoints, settings, cluster_id).await;
        Ok(Context {
            client: client.map_err(|error| CommandError::of(rejected_setting(&error), &error))?,
            output: match config.output.as_str() {
                "json" => Output::Json,
                _ => Output::Table,
            },
            tracer: tracer
                .map_err(|why| CommandError::usage(format!("tracing.otlp: {why}"), ""))?,
            namespace: config.namespace,
        })
    }

    pub fn flag_values(&self) -> Vec<FlagValue> {
        let output = self.output.map(|output| match output {
            Output::Table => "table".to_string(),
            Output::Json => "json".to_string(),
        });
        let (timeouts, tls) = (&self.timeouts, &self.tls);
        let ms = |ms: Option<u64>| ms.map(|ms| ms.to_string());
        let all = [
            ("endpoints", self.endpoints.as_ref().map(|it| it.join(","))),
            ("cluster_id", self.cluster_id.clone()),
            ("namespace", self.namespace.clone()),
            ("site", self.site.clone()),
            ("deadline_ms", ms(self.deadline_ms)),
            ("output", output),
            ("attempt_timeout_ms", ms(timeouts.attempt_timeout_ms)),
            ("connect_timeout_ms", ms(timeouts.connect_timeout_ms)),
            ("keepalive_interval_ms", ms(timeouts.keepalive_interval_ms)),
            ("keepalive_timeout_ms", ms(timeouts.keepalive_timeout_ms)),
            ("tls.cert", tls.tls_cert.clone()),
            ("tls.key", tls.tls_key.clone()),
            ("tls.ca", tls.tls_ca.clone()),
            ("tracing.otlp", self.tracing_otlp.clone()),
        ];
        let given = all.into_iter().filter_map(|(key, text)| {
            Some(FlagValue {
                key: key.to_string(),
                text: text?,
                flag: format!("--{}", key.replace(['_', '.'], "-")),
            })
        });
        given.collect()
    }
}

impl Context {
    pub fn namespace(&self) -> Namespace {
        self.client.namespace(&self.namespace)
    }

    pub fn namespace_name(&self) -> &str {
        &self.namespace
    }

    /// Returns the handle for the managers. With `stale`, any manager may serve reads.
    pub fn cluster(&self, stale: bool) -> Cluster {
        let cluster = self.client.cluster();
        if stale { cluster.stale() } else { cluster }
    }

    /// Prints a change of the managers' tables, such as `deleted NAME`, with its revision.
    pub fn print_change(
        &self,
        mut document: Value,
        verb: &'static str,
        subject: impl ToString,
        revision: u64,
    ) -> CommandResult {
        document["revision"] = revision.into();
        let facts = [
            (verb, subject.to_string()),
            ("revision", revision.to_string()),
        ];
        self.output.print_done(&document, || Rows::facts(facts));
        Ok(Exit::Done)
    }
}

/// Names the setting that the client library rejected.
fn rejected_setting(error: &Error) -> &'static str {
    let field = error
        .failure()
        .and_then(|failure| failure.metadata.get("field"));
    match field.map(String::as_str) {
        Some("token") => "the access token",
        _ => "--endpoints",
    }
}

/// Returns the address at which a client in `site` reaches the node.
pub fn public_address<'a>(node: &'a v1::NodeInfo, site: &str) -> &'a str {
    match site == node.site || node.outside_address.is_empty() {
        true => &node.inside_address,
        false => &node.outside_address,
    }
}

/// Returns a usage error that lists all problems, one per line.
pub fn wrong_settings(problems: &[Problem]) -> CommandError {
    let texts: Vec<String> = problems.iter().map(Problem::to_string).collect();
    CommandError::usage(texts.join("\nerror: "), "")
}
