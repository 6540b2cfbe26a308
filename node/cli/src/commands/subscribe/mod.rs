//! `understudy subscribe`: keeps a folder with what a namespace has for this machine, for programs in any language.

mod command;
mod contents;
mod folders;
mod in_use;
mod modes;
mod status;

use super::client::{ClientFlags, of_client};
use super::exit::{CommandError, CommandResult, Exit, one_line};
use super::output::{Output, note};
use super::show::position_json;
use super::signals::StopSignals;
use command::{Commands, Failure, Kind};
use contents::Unusable;
use folders::Folders;
use serde_json::{Value, json};
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;
use tokio::task::spawn_blocking;
use understudy_client::{Error, LogPosition, Subscriber, Subscription, Values, Verdict};
use understudy_ports::config::ClientConfig;

/// When it is tried again what this machine did not let it do, and how often the status is written.
const AGAIN_EVERY: Duration = Duration::from_secs(5);

/// Keep a folder up to date with the files of a distribution.
///
/// DIR/current leads to the files of the version in use. A new version is another folder: the command of --check may refuse it, then the
/// link is switched, and the command of --apply runs. Both run in the new folder. Without the cluster it begins with the last version.
/// The command of --check also says whether an update that waits for the subscribers' consent may take effect.
#[derive(Debug, clap::Args)]
pub struct Args {
    /// Follow keys that begin with one of these prefixes. The rest of the key is the file's name. If two keys have the same name, the
    /// first prefix counts. By default every key
    #[arg(long, short = 's', value_name = "PREFIX", value_delimiter = ',')]
    scope: Vec<String>,
    /// The folder to keep up to date
    #[arg(long, short = 'd', value_name = "DIR")]
    dir: PathBuf,
    /// Check each new version with this command of /bin/sh. If it fails, the last good version stays in use
    #[arg(long, value_name = "COMMAND")]
    check: Option<String>,
    /// Run this command of /bin/sh after the switch to a new version
    #[arg(long, value_name = "COMMAND")]
    apply: Option<String>,
    /// How long each command may take (milliseconds). When the subscriber stops, it waits for that of --apply
    #[arg(long, value_name = "NUMBER", default_value_t = 30_000)]
    command_ms: u64,
    /// Switch at a random moment within this time (milliseconds), so that not all machines restart at once
    #[arg(long, value_name = "NUMBER", default_value_t = 0)]
    spread_ms: u64,
    /// End when the newest version is in use
    #[arg(long)]
    once: bool,
    /// No update waits for the consent of this subscriber
    #[arg(long)]
    without_consent: bool,
    /// The name of this subscriber in `subscribers list`. By default the host's name
    #[arg(long, value_name = "NAME")]
    name: Option<String>,
    #[command(flatten)]
    client: ClientFlags,
}

pub async fn run(args: Args) -> CommandResult {
    let config = args.client.settings()?;
    let output = match config.output.as_str() {
        "json" => Output::Json,
        _ => Output::Table,
    };
    let keeper = Keeper::open(args, output)?;
    let mut stop = StopSignals::new()?;
    let Some(subscriber) = keeper.subscribe(&config, &mut stop).await? else {
        return Ok(Exit::Done);
    };
    let ended = keeper.run(&subscriber, &mut stop).await;
    // No update is to wait for it any more.
    subscriber.leave().await;
    // A check may still run. Nobody hears what it says.
    let _ = spawn_blocking(move || keeper.commands.end()).await;
    ended
}

#[derive(Clone)]
struct Keeper {
    args: Arc<Args>,
    folders: Arc<Mutex<Folders>>,
    commands: Commands,
    output: Output,
}

/// A version that came into use.
struct Taken {
    version: LogPosition,
    folder: PathBuf,
}

impl Keeper {
    fn open(args: Args, output: Output) -> Result<Keeper, CommandError> {
        let folders = Folders::open(&args.dir).map_err(|error| {
            let what = format!("{} cannot be used", args.dir.display());
            CommandError::new(Exit::Usage, what, error.to_string(), "")
        })?;
        Ok(Keeper {
            folders: Arc::new(Mutex::new(folders)),
            commands: Commands::new(&args.dir, Duration::from_millis(args.command_ms)),
            output,
            args: Arc::new(args),
        })
    }

    async fn run(&self, subscriber: &Subscriber, stop: &mut StopSignals) -> CommandResult {
        let mut told = String::new();
        while !stop.came {
            let failed = match self.take(subscriber, stop).await {
                Ok(Some(taken)) => {
                    self.say(&taken, subscriber)?;
                    None
                }
                Ok(None) => None,
                Err(why) => Some(why),
            };
            self.write_status(subscriber, failed.as_deref()).await;
            match failed {
                None if self.args.once => return Ok(Exit::Done),
                Some(why) if self.args.once => {
                    let what = "a version cannot be used";
                    return Err(CommandError::new(Exit::Failed, what, why, ""));
                }
                Some(why) => {
                    if told != why {
                        note!("warning: {why}; it is tried again");
                        told.clone_from(&why);
                    }
                    self.until_changed(subscriber, stop, Some(&why)).await?;
                }
                None => self.until_changed(subscriber, stop, None).await?,
            }
        }
        Ok(Exit::Done)
    }

    /// Until there is a newer version, or it is time to try the last one again, or it is to stop. Keeps the status up to date meanwhile.
    async fn until_changed(
        &self,
        subscriber: &Subscriber,
        stop: &mut StopSignals,
        failed: Option<&str>,
    ) -> Result<(), CommandError> {
        // It came while a command ran.
        if stop.came {
            return Ok(());
        }
        loop {
            tokio::select! {
                changed = subscriber.changed() => {
                    return changed.map_err(|error| CommandError::of("the subscription", &error));
                }
                () = stop.wait() => return Ok(()),
                () = tokio::time::sleep(AGAIN_EVERY) => {}
            }
            if failed.is_some() {
                return Ok(());
            }
            self.write_status(subscriber, None).await;
        }
    }

    /// Also waits for a cluster that is not there yet, and for a version that the check accepts, unless it is to end at once.
    /// `None`: it was stopped before.
    async fn subscribe(
        &self,
        config: &ClientConfig,
        stop: &mut StopSignals,
    ) -> Result<Option<Subscriber>, CommandError> {
        let checks = self.clone();
        let subscription = Subscription::to(&config.namespace, &config.endpoints)
            .scope(self.args.scope.iter().cloned())
            .cache(self.args.dir.join("cache"))
            .settings(of_client(config)?)
            .cluster_id(config.cluster_id.parse().ok())
            .judge(move |next| checks.judge(next));
        let subscription = match &self.args.name {
            Some(name) => subscription.name(name),
            None => subscription,
        };
        // One that ends at once is nobody to wait for.
        let subscription = match self.args.without_consent || self.args.once {
            true => subscription.without_consent(),
            false => subscription,
        };
        let waits = |why: &Error| note!("waiting: {}", one_line(&why.to_string()));
        let subscriber = match self.args.once {
            true => tokio::select! {
                started = subscription.fresh().start() => started.map(Some),
                () = stop.wait() => Ok(None),
            },
            false => subscription.start_until(waits, stop.wait()).await,
        };
        subscriber.map_err(|error| CommandError::of("the subscription", &error))
    }

    /// Whether this machine can use a version.
    fn judge(&self, next: &Values) -> Verdict {
        // Others use the folders while the command runs.
        let written = self.folders().write_to_check(next);
        let verdict = match (written, &self.args.check) {
            (Ok(folder), Some(command)) => match self.commands.run(Kind::Check, command, &folder) {
                Ok(()) => Verdict::Good,
                Err(Failure::Refused(why)) => Verdict::Refused(why),
                Err(Failure::NotRun(why)) => Verdict::Hindered(why),
            },
            (Ok(_), None) => Verdict::Good,
            (Err(Unusable::NoFiles(why)), _) => Verdict::Refused(why),
            (Err(Unusable::Machine(why)), _) => Verdict::Hindered(why),
        };
        let (version, is_open) = (next.version(), next.is_open());
        match &verdict {
            Verdict::Good => {}
            Verdict::Hindered(why) if !is_open => {
                note!("warning: version {version} cannot be checked: {why}; it is tried again");
            }
            Verdict::Refused(why) | Verdict::Hindered(why) => {
                match is_open {
                    true => note!("an open update of version {version} is refused: {why}"),
                    false => note!("version {version} is refused: {why}"),
                }
                self.tell(&json!({
                    "event": "refused",
                    "version": position_json(version),
                    "why": why,
                    "waits_for_consent": is_open,
                }));
            }
        }
        verdict
    }

    /// Puts the newest good version in use, unless it is. Once it has begun to, a stop waits for the command of --apply, and only
    /// another one ends that. `None`: it was stopped before.
    async fn take(
        &self,
        subscriber: &Subscriber,
        stop: &mut StopSignals,
    ) -> Result<Option<Taken>, String> {
        let values = subscriber.values();
        let (version, keeper) = (values.version(), self.clone());
        let written = spawn_blocking(move || {
            let mut folders = keeper.folders();
            let folder = folders.write_to_use(&values).map_err(|why| match why {
                Unusable::NoFiles(why) | Unusable::Machine(why) => why,
            })?;
            let (before, is_applied) = (folders.current(), folders.is_applied(&folder));
            Ok::<_, String>((folder, before, is_applied))
        });
        let (folder, before, is_applied) = ended(written.await)?;
        if !is_applied {
            if before.is_some() && self.args.spread_ms > 0 {
                let wait = self.args.spread_ms as f64 * rand::random::<f64>();
                tokio::select! {
                    () = tokio::time::sleep(Duration::from_millis(wait as u64)) => {}
                    () = stop.wait() => return Ok(None),
                }
            }
            let (keeper, switched) = (self.clone(), folder.clone());
            let mut applying = spawn_blocking(move || keeper.apply(&switched, before.as_deref()));
            let applied = loop {
                let is_second = stop.came;
                tokio::select! {
                    applied = &mut applying => break applied,
                    () = stop.wait() => {}
                }
                if is_second {
                    let commands = self.commands.clone();
                    drop(spawn_blocking(move || commands.end()));
                }
            };
            ended(applied)?;
        }
        Ok(Some(Taken { version, folder }))
    }

    fn say(&self, taken: &Taken, subscriber: &Subscriber) -> Result<(), CommandError> {
        let (version, folder) = (taken.version, &taken.folder);
        let age_ms = subscriber.age().map(|age| age.as_millis() as u64);
        let document = json!({
            "event": "applied",
            "version": position_json(version),
            "folder": folder.to_string_lossy(),
            "age_ms": age_ms,
        });
        Ok(self.output.line(&document, || {
            let age = age_ms.map_or("of unknown age".to_string(), |ms| {
                format!("at most {} s old", ms.div_ceil(1000))
            });
            format!("{version}  {}  {age}", folder.display())
        })?)
    }

    fn apply(&self, folder: &Path, before: Option<&Path>) -> Result<(), String> {
        let failed = |error: std::io::Error| format!("the version cannot be put in use: {error}");
        self.folders().switch(folder).map_err(failed)?;
        if let Some(command) = &self.args.apply
            && let Err(failure) = self.commands.run(Kind::Apply, command, folder)
        {
            // The next start tries it again.
            let why = failure.why();
            note!("warning: {why}");
            self.tell(&json!({ "event": "apply_failed", "why": why }));
        } else {
            self.folders().applied(folder).map_err(failed)?;
        }
        let before = before.filter(|before| *before != folder);
        if let Err(error) = self.folders().remove_others(folder, before) {
            // It goes with the next one.
            note!("warning: an old version cannot be removed: {error}");
        }
        Ok(())
    }

    /// `failed`: why the newest good version could not be put in use.
    async fn write_status(&self, subscriber: &Subscriber, failed: Option<&str>) {
        let status = status::document(subscriber, self.folders().current().as_deref(), failed);
        let keeper = self.clone();
        let written = spawn_blocking(move || {
            let text = format!("{status:#}\n");
            keeper.folders().note(status::FILE, text.as_bytes())
        });
        // Whoever reads it sees how old it is.
        let _ = written.await;
    }

    /// On standard error a person was told already.
    fn tell(&self, document: &Value) {
        if self.output.is_json() {
            let _ = self.output.line(document, String::new);
        }
    }

    fn folders(&self) -> MutexGuard<'_, Folders> {
        self.folders.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// What a thread came to.
fn ended<T>(ended: Result<Result<T, String>, tokio::task::JoinError>) -> Result<T, String> {
    ended.unwrap_or_else(|error| Err(error.to_string()))
}

#[cfg(test)]
mod tests {
    use super::*;
    use clap::Parser;
    use std::fs;

    #[derive(Parser)]
    struct Line {
        #[command(flatten)]
        args: Args,
    }

    #[test]
    fn a_version_whose_command_fails_is_in_use_and_is_applied_again() {
        let root = tempfile::tempdir().unwrap();
        let dir = root.path().to_str().unwrap();
        let line = ["subscribe", "--dir", dir, "--apply", "test -e ../../ready"];
        let keeper = Keeper::open(Line::parse_from(line).args, Output::Table).unwrap();
        let version = root.path().join("versions/1.4-a");
        fs::create_dir(&version).unwrap();
        for is_ready in [false, true] {
            if is_ready {
                fs::write(root.path().join("ready"), "").unwrap();
            }
            keeper.apply(&version, None).unwrap();
            assert!(root.path().join("current").is_dir());
            assert_eq!(keeper.folders().is_applied(&version), is_ready);
        }
    }
}
