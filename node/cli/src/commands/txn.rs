//! `understudy txn`: runs operations and conditions from JSON lines as one atomic request.

use super::client::ClientFlags;
use super::consent::ConsentFlags;
use super::exit::{CommandError, CommandResult, Exit};
use super::text_input::TextInput;
use super::write::{WriteFlags, send_all};
use std::io::BufRead;
use std::path::PathBuf;
use understudy_client::v1;
use understudy_proto::limits::{OPS_PER_REQUEST_MAX, REQUEST_BYTES_MAX};
use understudy_wire::json::{Line, parse};

#[derive(Debug, clap::Args)]
pub struct Args {
    /// The file with the lines. `-` or nothing reads standard input
    file: Option<PathBuf>,
    #[command(flatten)]
    write: WriteFlags,
    #[command(flatten)]
    consent: ConsentFlags,
    #[command(flatten)]
    client: ClientFlags,
}

pub async fn run(args: Args) -> CommandResult {
    let input = open(args.file.as_deref())?;
    let request = read(input)?;
    let context = args.client.connect().await?;
    let write = context
        .namespace()
        .transaction()
        .wire(request.ops.clone(), request.conditions);
    let write = args.consent.apply(write);
    send_all(
        &context,
        write,
        &args.write,
        "the transaction",
        &request.ops,
    )
    .await
}

/// Opens a file, or standard input, as decoded text.
pub fn open(file: Option<&std::path::Path>) -> Result<Box<dyn BufRead + Send>, CommandError> {
    match file {
        Some(path) if path.as_os_str() != "-" => match std::fs::File::open(path) {
            Ok(file) => Ok(Box::new(TextInput::new(std::io::BufReader::new(file)))),
            Err(error) => {
                let what = format!("{} cannot be read", path.display());
                Err(CommandError::new(
                    Exit::Usage,
                    what,
                    error.to_string(),
                    "name a readable file",
                ))
            }
        },
        _ => {
            let input = std::io::BufReader::new(std::io::stdin());
            Ok(Box::new(TextInput::new(input)))
        }
    }
}

#[derive(Debug, Default)]
struct Request {
    ops: Vec<v1::Op>,
    conditions: Vec<v1::Precondition>,
}

/// Parses the lines. The first invalid line fails the entire transaction.
fn read(input: impl BufRead) -> Result<Request, CommandError> {
    let invalid = |number: usize, why: String| {
        CommandError::new(
            Exit::Usage,
            format!("line {number}"),
            why,
            "correct it; nothing was changed",
        )
    };
    let mut request = Request::default();
    let mut bytes = 0;
    for (index, line) in input.lines().enumerate() {
        let number = index + 1;
        let line = line.map_err(|error| invalid(number, error.to_string()))?;
        bytes += line.len();
        // JSON needs at most six characters per byte, so longer input cannot fit into a request.
        if bytes > 8 * REQUEST_BYTES_MAX || request.ops.len() > OPS_PER_REQUEST_MAX {
            let why =
                format!("a transaction has at most {OPS_PER_REQUEST_MAX} operations and 4 MiB");
            return Err(invalid(number, why));
        }
        if line.trim().is_empty() {
            continue;
        }
        match parse(&line).map_err(|why| invalid(number, why))? {
            Line::Op(op) => request.ops.push(op),
            Line::Condition(condition) => request.conditions.push(condition),
            Line::Object(ops) => request.ops.extend(ops),
        }
    }
    Ok(request)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_invalid_line_fails_the_transaction() {
        let text = "{\"op\": \"put\", \"key\": \"a\", \"value\": \"1\"}\n\n{\"op\": \"put\"}\n";
        let error = read(text.as_bytes()).unwrap_err();
        assert_eq!(error.exit, Exit::Usage);
        assert_eq!(
            error.to_string(),
            "error: line 3: the field 'key' is missing; correct it; nothing was changed"
        );
    }

    #[test]
    fn operations_keep_their_order_and_conditions_are_separate() {
        let text = r#"{"op": "get", "key": "a"}
{"if": "present", "key": "a"}
{"op": "delete", "key": "a"}"#;
        let request = read(text.as_bytes()).unwrap();
        assert_eq!((request.ops.len(), request.conditions.len()), (2, 1));
        assert!(matches!(request.ops[0].kind, Some(v1::op::Kind::Get(_))));
    }
}
