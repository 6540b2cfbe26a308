//! `understudy get`: reads objects. A single plain value is printed unformatted, for use in shell scripts.

use super::bytes::{Encoding, to_text};
use super::client::{ClientFlags, Context};
use super::exit::{CommandError, CommandResult, Exit};
use super::output::{Output, Rows, note, print_raw};
use super::show::{
    add_expiry_fields, expiry_text, object_text, position_and_expiry_text, value_text,
};
use super::write::describe;
use bytes::Bytes;
use clap::ValueEnum;
use futures::future::try_join_all;
use serde_json::{Value, json};
use std::io::IsTerminal;
use std::time::Duration;
use understudy_client::{
    Expiry, Found, LogPosition, Object, ObjectWithExpiry, ReadLevel, Value as ObjectValue,
};
use understudy_proto::shard_of_key::shard_index;
use understudy_wire::json::found_json;

#[derive(Debug, clap::Args)]
pub struct Args {
    /// The objects' keys
    #[arg(required = true)]
    keys: Vec<String>,
    /// Print only this component
    #[arg(long, short = 'c', value_name = "NAME")]
    component: Option<String>,
    /// Print the value as it is, without adding a newline
    #[arg(long)]
    raw: bool,
    #[command(flatten)]
    read: ReadFlags,
    /// The encoding of the keys on the command line
    #[arg(long, value_enum, default_value_t)]
    encoding: Encoding,
    #[command(flatten)]
    client: ClientFlags,
}

/// How fresh a read is.
#[derive(Clone, Debug, clap::Args)]
#[command(next_help_heading = "Read")]
pub struct ReadFlags {
    /// The read level
    #[arg(long, value_enum, default_value = "primary")]
    level: Level,
    /// With level bounded: how many milliseconds the replica may be behind
    #[arg(long, value_name = "NUMBER", default_value_t = 1_000)]
    staleness_ms: u64,
    /// With level session: the log position that the replica must have reached. To read your own write, pass its `pair`
    #[arg(long, value_name = "EPOCH.VERSION")]
    token: Option<LogPosition>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
enum Level {
    /// Read from the shard's primary, which is linearizable
    Primary,
    /// Read from any replica, however stale it is
    Any,
    /// Read from a replica that has reached the log position of --token
    Session,
    /// Read from a replica that is at most --staleness-ms behind
    Bounded,
}

impl ReadFlags {
    pub fn level(&self) -> ReadLevel {
        match self.level {
            Level::Primary => ReadLevel::Primary,
            Level::Any => ReadLevel::Any,
            Level::Session => ReadLevel::Session,
            Level::Bounded => ReadLevel::Bounded(Duration::from_millis(self.staleness_ms)),
        }
    }
}

pub async fn run(args: Args) -> CommandResult {
    if args.read.token.is_some() && args.read.level != Level::Session {
        return Err(CommandError::usage(
            "--token goes with --level session",
            "add it, or leave --token out",
        ));
    }
    let keys = args
        .keys
        .iter()
        .map(|key| args.encoding.decode("the key", key));
    let keys = keys.collect::<Result<Vec<Bytes>, CommandError>>()?;
    let context = args.client.connect().await?;
    let responses = args.read_all(&context, &keys).await?;
    let found: Vec<Option<ObjectWithExpiry>> = responses.iter().map(object_of).collect();
    if context.output.is_json() {
        args.print_json(context.output, &keys, &responses)?;
    } else {
        args.print(&found)?;
    }
    let absent: Vec<String> = missing(&args, &keys, &found);
    for name in &absent {
        note!("{name} is absent");
    }
    Ok(if absent.is_empty() {
        Exit::Done
    } else {
        Exit::NotFound
    })
}

/// The response to a read, and the expiry times of its objects.
type Response = (Found, Vec<Option<Expiry>>);

/// Divides the response to a read of several keys into one response for each key.
///
/// The response's token belongs to the shard of the smallest key. In any other shard, only the object's own position is known.
fn split((mut found, expiries): Response, keys: &[Bytes], shards: u32) -> Vec<Response> {
    let objects = std::mem::take(&mut found.objects);
    let coordinator = keys.iter().min().map(|key| shard_index(key, shards));
    let of_key = |((object, expiry), key): ((Option<Object>, _), &Bytes)| {
        let mut found = found.clone();
        if Some(shard_index(key, shards)) != coordinator {
            found.token = object.as_ref().map_or(LogPosition::ZERO, |it| it.pair);
        }
        found.objects.push(object);
        (found, vec![expiry])
    };
    objects
        .into_iter()
        .zip(expiries)
        .zip(keys)
        .map(of_key)
        .collect()
}

/// Returns the object of a response for one key.
fn object_of((found, expiries): &Response) -> Option<ObjectWithExpiry> {
    let object = found.objects.first().cloned().flatten()?;
    let expiry = expiries.first().copied().flatten();
    Some(ObjectWithExpiry::new(object, expiry))
}

fn missing(args: &Args, keys: &[Bytes], objects: &[Option<ObjectWithExpiry>]) -> Vec<String> {
    let names = keys.iter().zip(objects).filter_map(|(key, object)| {
        let key = to_text(key);
        match (object, &args.component) {
            (None, _) => Some(format!("'{key}'")),
            (Some(found), Some(name)) if found.object.component(name).is_none() => {
                Some(format!("component '{name}' of '{key}'"))
            }
            _ => None,
        }
    });
    names.collect()
}

impl Args {
    /// Returns one response for each key. All keys are read at one moment if the namespace and the level allow it.
    async fn read_all(
        &self,
        context: &Context,
        keys: &[Bytes],
    ) -> Result<Vec<Response>, CommandError> {
        if keys.len() > 1 && self.read.level != Level::Any {
            let route = context.namespace().route().await;
            let route =
                route.map_err(|error| CommandError::of(describe("read", &keys[0]), &error))?;
            if route.transactions {
                return Ok(split(
                    self.get(context, keys).await?,
                    keys,
                    route.shard_count(),
                ));
            }
        }
        try_join_all(keys.chunks(1).map(|key| self.get(context, key))).await
    }

    async fn get(&self, context: &Context, keys: &[Bytes]) -> Result<Response, CommandError> {
        let read = context
            .namespace()
            .read(keys.to_vec())
            .level(self.read.level());
        let read = match self.read.token {
            Some(token) => read.token(token),
            None => read,
        };
        read.with_expiry()
            .await
            .map_err(|error| CommandError::of(describe("read", &keys[0]), &error))
    }

    /// Prints each object with the log position and the maximum staleness of the replica that responded.
    fn print_json(
        &self,
        output: Output,
        keys: &[Bytes],
        responses: &[Response],
    ) -> Result<(), CommandError> {
        let objects = keys.iter().zip(responses).map(|(key, response)| {
            let found = object_of(response);
            let object = found.as_ref().map(|found| self.select(&found.object));
            let mut document = found_json(key, object.as_ref(), &response.0);
            add_expiry_fields(&mut document, found.and_then(|found| found.expiry));
            document
        });
        let document = json!({ "objects": objects.collect::<Vec<Value>>() });
        Ok(output.print(&document, || Rows::new([]))?)
    }

    fn print(&self, objects: &[Option<ObjectWithExpiry>]) -> Result<(), CommandError> {
        match objects {
            [Some(found)] if self.component.is_none() && found.object.large_file().is_some() => {
                // Warn, so that this description is not mistaken for the file's contents.
                let (key, what) = (to_text(&found.object.key), object_text(&found.object));
                note!("'{key}' is {what}; `understudy subscribe --dir DIR -n NAME` writes it");
                print_raw(self.rows([found]).into_text().as_bytes())
            }
            [Some(found)] => self.print_one(found),
            [None] => Ok(()),
            _ => print_raw(self.rows(objects.iter().flatten()).into_text().as_bytes()),
        }
    }

    /// Returns the object with only the requested component.
    fn select(&self, object: &Object) -> Object {
        let mut object = object.clone();
        if let Some(name) = &self.component {
            object
                .components
                .retain(|component| component.name == name.as_bytes());
        }
        object
    }

    fn print_one(&self, found: &ObjectWithExpiry) -> Result<(), CommandError> {
        let chosen = self.select(&found.object);
        let [component] = chosen.components.as_slice() else {
            return print_raw(self.rows([found]).into_text().as_bytes());
        };
        let plain = component.name.is_empty() || self.component.is_some();
        if !plain {
            return print_raw(self.rows([found]).into_text().as_bytes());
        }
        match &component.value {
            ObjectValue::Data(data) => self.print_value(data)?,
            ObjectValue::Counter(counter) => self.print_value(counter.to_string().as_bytes())?,
        }
        // Standard output has only the value, because scripts read it.
        if let Some(expiry) = found.expiry.filter(|_| !self.raw) {
            note!("'{}' {}", to_text(&chosen.key), expiry_text(expiry));
        }
        Ok(())
    }

    /// Prints a value, and adds a newline unless the value is binary or `--raw` is set.
    fn print_value(&self, data: &[u8]) -> Result<(), CommandError> {
        let is_text = std::str::from_utf8(data).is_ok();
        if !is_text && !self.raw && std::io::stdout().is_terminal() {
            return print_raw(format!("{}\n", to_text(data)).as_bytes());
        }
        print_raw(data)?;
        if self.raw || !is_text {
            return Ok(());
        }
        print_raw(b"\n")
    }

    fn rows<'a>(&self, objects: impl IntoIterator<Item = &'a ObjectWithExpiry>) -> Rows {
        let mut rows = Rows::new(["KEY", "COMPONENT", "VALUE", "PAIR"]);
        for ObjectWithExpiry { object, expiry, .. } in objects {
            for component in self.select(object).components {
                let name = to_text(&component.name);
                let pair = position_and_expiry_text(component.pair, *expiry);
                let name = super::show::or_dash(name);
                rows.row([
                    to_text(&object.key),
                    name,
                    value_text(&component.value),
                    pair,
                ]);
            }
        }
        rows
    }
}
