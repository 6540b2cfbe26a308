//! `understudy token`: manages access tokens, which authenticate users and programs without a certificate.
//!
//! This file also loads a command's own token. It comes from a variable or a file, never from the command line, which
//! every user of the machine can read.

use super::bytes::to_text;
use super::client::{ClientFlags, Context};
use super::exit::{CommandError, CommandResult, Exit};
use super::grant::{failed, with_change};
use super::output::{Rows, note};
use super::show_grants::warn_after_change;
use clap::Subcommand;
use serde_json::{Value, json};
use std::fs::OpenOptions;
use std::io::Write;
use std::os::unix::fs::OpenOptionsExt;
use std::path::{Path, PathBuf};
use std::time::{Duration, UNIX_EPOCH};
use understudy_client::AccessToken;
use understudy_runtime::clock;
use understudy_runtime::config::ClientConfig;
use understudy_runtime::tls::date;

#[derive(Debug, clap::Args)]
pub struct Args {
    #[command(subcommand)]
    verb: Verb,
}

#[derive(Debug, Subcommand)]
enum Verb {
    /// Create an access token for a user, and print it once
    Create {
        /// The user's name. The holder of the token has this user's rights
        name: String,
        /// How long the token is valid
        #[arg(long, default_value_t = 365, value_name = "DAYS", value_parser = clap::value_parser!(u32).range(1..=3_650))]
        days: u32,
        /// Write the token into this new file, which only you can read, instead of printing it
        #[arg(long, value_name = "FILE")]
        file: Option<PathBuf>,
        #[command(flatten)]
        client: ClientFlags,
    },
    /// List the access tokens by their ids
    List {
        /// Query any manager. Its response may be out of date
        #[arg(long)]
        stale: bool,
        #[command(flatten)]
        client: ClientFlags,
    },
    /// Revoke an access token
    Revoke {
        /// The token's id, as `token list` shows it. To revoke all tokens of a user, run `understudy revoke NAME --all`
        id: String,
        #[command(flatten)]
        client: ClientFlags,
    },
}

pub async fn run(args: Args) -> CommandResult {
    match args.verb {
        Verb::Create {
            name,
            days,
            file,
            client,
        } => create(&client.connect().await?, &name, days, file.as_deref()).await,
        Verb::List { stale, client } => list(&client.connect().await?, stale).await,
        Verb::Revoke { id, client } => revoke(&client.connect().await?, &id).await,
    }
}

async fn create(context: &Context, name: &str, days: u32, file: Option<&Path>) -> CommandResult {
    // Create the file first, so that no token is issued that cannot be stored.
    let out = file.map(|path| {
        let mut new = OpenOptions::new();
        let opened = new.write(true).create_new(true).mode(0o600).open(path);
        opened.map_err(|error| {
            let what = format!("{} cannot be created: {error}", path.display());
            CommandError::usage(what, "name a new file; nothing was changed")
        })
    });
    let out = out.transpose()?;
    let days = Duration::from_secs(24 * 3_600) * days;
    let until = UNIX_EPOCH + Duration::from_millis(clock::unix_ms()) + days;
    let created = context.client.cluster().create_token(name, until).await;
    let (token, created) = created.map_err(|error| {
        if let Some(path) = file {
            // The file is empty, and this command created it.
            let _ = std::fs::remove_file(path);
        }
        let mut failed = failed(&format!("making a token for {name}"), &error);
        if failed.exit == Exit::Unknown {
            failed.todo = "run it again; an unused token may have been created, too".to_string();
        }
        failed
    })?;
    if let (Some(mut out), Some(path)) = (out, file) {
        let written = writeln!(out, "{}", token.text()).and_then(|()| out.sync_all());
        written.map_err(|error| {
            let what = format!("{} cannot be written", path.display());
            let todo = format!(
                "end the token with `understudy token revoke {}`, and make another",
                token.id()
            );
            CommandError::new(Exit::Failed, what, error.to_string(), todo)
        })?;
    }
    let document = json!({ "id": token.id(), "name": name, "until": date(until) });
    let mut document = with_change(document, &created);
    match file {
        Some(path) => document["file"] = json!(path.display().to_string()),
        None => document["token"] = json!(token.text()),
    }
    context.output.print_done(&document, || {
        let text = match file {
            Some(path) => path.display().to_string(),
            None => token.text().to_string(),
        };
        let mut rows = Rows::new([]);
        rows.row([text]);
        rows
    });
    note!(
        "token {} of {}, until {}: it cannot be shown again; `understudy token revoke {0}` ends it",
        token.id(),
        to_text(name.as_bytes()),
        date(until)
    );
    warn_after_change(&created);
    Ok(Exit::Done)
}

async fn list(context: &Context, stale: bool) -> CommandResult {
    let listed = context.cluster(stale).tokens().await;
    let listed = listed.map_err(|error| failed("listing the tokens", &error))?;
    let now = clock::unix_ms();
    let mut rows = Rows::new(["ID", "NAME", "UNTIL", "STATE"]);
    let mut list: Vec<Value> = Vec::new();
    for token in &listed.tokens {
        let until = date(UNIX_EPOCH + Duration::from_millis(token.until_ms));
        let state = match token.until_ms <= now {
            true => "ended",
            false => "good",
        };
        let name = to_text(token.name.as_bytes());
        rows.row([token.id.clone(), name, until.clone(), state.to_string()]);
        list.push(json!({ "id": token.id, "name": token.name, "until": until, "state": state }));
    }
    context.output.print(&json!({ "tokens": list }), || rows)?;
    Ok(Exit::Done)
}

async fn revoke(context: &Context, id: &str) -> CommandResult {
    let revoked = context.client.cluster().revoke_token(id).await;
    let revoked = revoked.map_err(|error| failed(&format!("revoking token {id}"), &error))?;
    let document = with_change(json!({ "id": id, "revoked": true }), &revoked);
    context
        .output
        .print_done(&document, || Rows::facts([("revoked", id.to_string())]));
    warn_after_change(&revoked);
    Ok(Exit::Done)
}

/// Loads this command's own token. The variable takes precedence over the file.
pub fn own_token(config: &ClientConfig) -> Result<Option<AccessToken>, CommandError> {
    let invalid = |why: String| CommandError::usage(why, "");
    let given = std::env::var_os("UNDERSTUDY_TOKEN").filter(|given| !given.is_empty());
    if let Some(given) = given {
        let token = AccessToken::parse(&given.to_string_lossy());
        let token = token.map_err(|why| invalid(format!("the variable UNDERSTUDY_TOKEN {why}")))?;
        return Ok(Some(token));
    }
    match config.token_file.as_os_str().is_empty() {
        true => Ok(None),
        false => AccessToken::read(&config.token_file)
            .map(Some)
            .map_err(invalid),
    }
}
