//! `understudy grant` and `understudy revoke`: change permissions. `revoke` undoes a `grant` with the same arguments.

use super::bytes::{Encoding, to_text};
use super::client::{ClientFlags, Context};
use super::exit::{CommandError, CommandResult, Exit};
use super::output::{Rows, note};
use super::show_grants::{behind_json, grant_json, right_text, rows, warn_after_change};
use bytes::Bytes;
use clap::ValueEnum;
use serde_json::{Value, json};
use understudy_client::v1;
use understudy_client::v1::grant::{Right as WireRight, Scope};

#[derive(Debug, clap::Args)]
pub struct GrantArgs {
    /// The user's name, as in a certificate or an access token
    name: String,
    /// The right. Each right includes those before it
    #[arg(value_enum)]
    right: Right,
    #[command(flatten)]
    scope: ScopeFlags,
    #[command(flatten)]
    client: ClientFlags,
}

#[derive(Debug, clap::Args)]
pub struct RevokeArgs {
    /// The user's name
    name: String,
    /// The right, exactly as it was granted
    #[arg(value_enum, required_unless_present = "all")]
    right: Option<Right>,
    #[command(flatten)]
    scope: ScopeFlags,
    /// Revoke all grants and all access tokens of the user
    #[arg(long, conflicts_with_all = ["right", "of", "prefix", "log", "all_namespaces", "naming", "cluster"])]
    all: bool,
    #[command(flatten)]
    client: ClientFlags,
}

#[derive(Clone, Copy, Debug, ValueEnum)]
enum Right {
    /// Read the resource
    Read,
    /// Also change the resource
    Write,
    /// Also administer the resource
    Admin,
}

impl Right {
    fn wire(self) -> WireRight {
        match self {
            Right::Read => WireRight::Read,
            Right::Write => WireRight::Write,
            Right::Admin => WireRight::Admin,
        }
    }
}

/// The scope of a grant.
#[derive(Debug, clap::Args)]
#[command(next_help_heading = "Resource")]
struct ScopeFlags {
    /// A namespace and its objects
    #[arg(value_name = "NAMESPACE")]
    of: Option<String>,
    /// Only keys (with --naming, names) that begin with this: `a` includes `ab`
    #[arg(long, value_name = "TEXT")]
    prefix: Option<String>,
    /// The encoding of the prefix
    #[arg(long, value_enum, default_value_t)]
    encoding: Encoding,
    /// The request log of the namespace, which shows all its keys
    #[arg(long, conflicts_with = "prefix")]
    log: bool,
    /// All namespaces, also later ones
    #[arg(long, conflicts_with_all = ["of", "prefix", "log"])]
    all_namespaces: bool,
    /// The names that applications bind to endpoints
    #[arg(long, conflicts_with_all = ["of", "log", "all_namespaces"])]
    naming: bool,
    /// The cluster itself. Its admins may do everything
    #[arg(long, conflicts_with_all = ["of", "prefix", "log", "all_namespaces", "naming"])]
    cluster: bool,
}

impl ScopeFlags {
    fn grant(self, name: &str, right: Right) -> Result<v1::Grant, CommandError> {
        let scope = match &self.of {
            Some(_) if self.log => Scope::Log,
            Some(_) => Scope::Namespace,
            None if self.all_namespaces => Scope::AllNamespaces,
            None if self.naming => Scope::Naming,
            None if self.cluster => Scope::Cluster,
            None => {
                let what = "the command does not say for what: name a namespace, or --all-namespaces, --naming or --cluster";
                return Err(CommandError::usage(what, "nothing was changed"));
            }
        };
        if self.prefix.as_deref() == Some("") {
            // An unset shell variable expands to an empty prefix, which would grant the right on all keys.
            let what = "the prefix is empty, so every key begins with it";
            let todo = "write one, or leave out --prefix; nothing was changed";
            return Err(CommandError::usage(what, todo));
        }
        let prefix = self.prefix.as_deref();
        let prefix = prefix.map(|text| self.encoding.decode("the prefix", text));
        Ok(v1::Grant {
            name: name.to_string(),
            right: right.wire().into(),
            scope: scope.into(),
            namespace: self.of.unwrap_or_default(),
            prefix: prefix.transpose()?.unwrap_or_else(Bytes::new),
        })
    }
}

pub async fn grant(args: GrantArgs) -> CommandResult {
    let grant = args.scope.grant(&args.name, args.right)?;
    let context = args.client.connect().await?;
    let granted = context.client.cluster().grant(grant.clone()).await;
    let granted =
        granted.map_err(|error| failed(&format!("the grant to {}", args.name), &error))?;
    let document = with_change(grant_json(&grant), &granted);
    context.output.print_done(&document, || rows([&grant]));
    warn_after_change(&granted);
    Ok(Exit::Done)
}

pub async fn revoke(args: RevokeArgs) -> CommandResult {
    let Some(right) = args.right else {
        return revoke_all(&args.client.connect().await?, &args.name).await;
    };
    let grant = args.scope.grant(&args.name, right)?;
    let context = args.client.connect().await?;
    let revoked = context.client.cluster().revoke(grant.clone()).await;
    let revoked = revoked.map_err(|error| failed(&revoke_action(&args.name), &error))?;
    let remaining: Vec<Value> = revoked.still.iter().map(grant_json).collect();
    let mut document = with_change(grant_json(&grant), &revoked);
    document["revoked"] = json!(true);
    document["still"] = json!(remaining);
    let name = to_text(args.name.as_bytes());
    context.output.print_done(&document, || {
        Rows::facts([("revoked", format!("{name}: {}", right_text(&grant)))])
    });
    warn_after_change(&revoked);
    if !revoked.still.is_empty() {
        note!("{name} still has rights there, by these grants:");
        note!("{}", rows(&revoked.still).into_text().trim_end());
    }
    Ok(Exit::Done)
}

async fn revoke_all(context: &Context, name: &str) -> CommandResult {
    let revoked = context.client.cluster().revoke_all(name).await;
    let revoked = revoked.map_err(|error| failed(&revoke_action(name), &error))?;
    let document = with_change(json!({ "name": name, "revoked": true }), &revoked);
    context.output.print_done(&document, || {
        Rows::facts([("revoked", format!("all grants and tokens of {name}"))])
    });
    warn_after_change(&revoked);
    Ok(Exit::Done)
}

fn revoke_action(name: &str) -> String {
    format!("revoking the rights of {name}")
}

/// Adds the revision of an access change to `document`, and the servers on which the change is not in effect yet.
pub fn with_change(mut document: Value, changed: &v1::ChangeGrantsResponse) -> Value {
    document["revision"] = json!(changed.revision);
    document["on"] = json!(changed.on);
    document["behind"] = json!(behind_json(changed));
    document
}

/// Converts a client error. These commands are idempotent, so a retry needs no request id.
pub fn failed(what: &str, error: &understudy_client::Error) -> CommandError {
    let mut failed = CommandError::of(what, error);
    if failed.exit == Exit::Unknown {
        failed.todo = "run the same command again: nothing is changed twice".to_string();
    }
    failed
}
