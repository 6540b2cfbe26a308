//! Parses the arguments of scenario commands: node names, options and requests. Invalid input returns an error message.

use bytes::Bytes;
use std::collections::BTreeMap;
use std::str::FromStr;
use understudy_proto::{ClientId, LogPosition, NamespaceId, NodeId, RequestId, Sequence};
use understudy_protocol::computed::Call;
use understudy_protocol::consent::Consent;
use understudy_protocol::fence::fence;
use understudy_protocol::record::conflict::conflict_key;
use understudy_protocol::request::{Op, Precondition, Request};
use understudy_protocol::time::Duration;

pub type Parsed<T> = Result<T, String>;

/// The arguments of a command: positional ones, and options of the form `name=value`.
pub struct Args<'a> {
    positional: std::vec::IntoIter<&'a str>,
    options: BTreeMap<&'a str, &'a str>,
}

impl<'a> Args<'a> {
    pub fn new(text: &'a str) -> Args<'a> {
        let mut positional = Vec::new();
        let mut options = BTreeMap::new();
        for word in text.split_whitespace() {
            match word.split_once('=') {
                Some((name, value)) => drop(options.insert(name, value)),
                None => positional.push(word),
            }
        }
        Args {
            positional: positional.into_iter(),
            options,
        }
    }

    pub fn next(&mut self, what: &str) -> Parsed<&'a str> {
        self.positional
            .next()
            .ok_or_else(|| format!("{what} is missing"))
    }

    pub fn next_node(&mut self) -> Parsed<NodeId> {
        node(self.next("a copy, such as n1,")?)
    }

    pub fn all_nodes(&mut self) -> Parsed<Vec<NodeId>> {
        self.positional.by_ref().map(node).collect()
    }

    pub fn next_number(&mut self) -> Parsed<Option<usize>> {
        self.positional.next().map(number).transpose()
    }

    pub fn option(&mut self, name: &str) -> Option<&'a str> {
        self.options.remove(name)
    }

    pub fn number_option<T: FromStr>(&mut self, name: &str) -> Parsed<Option<T>> {
        self.option(name).map(number).transpose()
    }

    pub fn positions_option(&mut self, name: &str) -> Parsed<Vec<LogPosition>> {
        let listed = self.option(name).unwrap_or_default();
        listed
            .split(',')
            .filter(|part| !part.is_empty())
            .map(position)
            .collect()
    }

    pub fn nodes_option(&mut self, name: &str) -> Parsed<Vec<NodeId>> {
        let listed = self.option(name).unwrap_or_default();
        listed
            .split(',')
            .filter(|part| !part.is_empty())
            .map(node)
            .collect()
    }

    /// Fails if any argument was not consumed.
    pub fn finish(mut self) -> Parsed<()> {
        match (self.positional.next(), self.options.pop_first()) {
            (None, None) => Ok(()),
            (Some(word), _) => Err(format!("'{word}' is not understood here")),
            (None, Some((name, _))) => Err(format!("the option '{name}=' is not understood here")),
        }
    }
}

/// Parses a node name, such as `n3`.
pub fn node(text: &str) -> Parsed<NodeId> {
    let digits = text
        .strip_prefix('n')
        .and_then(|digits| digits.parse().ok());
    digits
        .map(NodeId)
        .ok_or_else(|| format!("'{text}' is no copy, such as n1"))
}

/// Parses a link, such as `n1->n2`.
pub fn link(text: &str) -> Parsed<(NodeId, NodeId)> {
    let (from, to) = text
        .split_once("->")
        .ok_or_else(|| format!("'{text}' is no link, such as n1->n2"))?;
    Ok((node(from)?, node(to)?))
}

pub fn number<T: FromStr>(text: &str) -> Parsed<T> {
    text.parse().map_err(|_| format!("'{text}' is no number"))
}

pub fn position(text: &str) -> Parsed<LogPosition> {
    text.parse()
        .map_err(|error| format!("{error}, such as 1.2"))
}

/// Parses a request id. `c1:5` is the fifth request of client 1, and `k2` is the idempotency key number 2.
pub fn request_id(text: &str) -> Parsed<RequestId> {
    if let Some(key) = text.strip_prefix('k') {
        return Ok(RequestId {
            client: ClientId(ClientId::FIRST_KEYED.0 | u128::from(number::<u32>(key)?)),
            sequence: Sequence(1),
        });
    }
    let error = || format!("'{text}' is no request id, such as c1:5");
    let (client, sequence) = text
        .strip_prefix('c')
        .and_then(|rest| rest.split_once(':'))
        .ok_or_else(error)?;
    Ok(RequestId {
        client: ClientId(client.parse().map_err(|_| error())?),
        sequence: Sequence(sequence.parse().map_err(|_| error())?),
    })
}

/// A parsed `write` command, such as `n1 c1:5 copies=1 if x absent; put x a`. `n1 c1:5 fence` prevents the request from
/// ever running.
pub struct Write {
    pub node: NodeId,
    pub request: Request,
    pub copies: u32,
    pub within_ms: u64,
    pub consent: Option<Consent>,
}

pub fn write(text: &str) -> Parsed<Write> {
    // Options come before the content, because the content may contain any character.
    let head: Vec<&str> = text
        .split_inclusive(' ')
        .enumerate()
        .take_while(|(at, word)| *at < 2 || word.contains('='))
        .map(|(_, word)| word)
        .collect();
    let length: usize = head.iter().map(|word| word.len()).sum();
    let mut args = Args::new(&text[..length]);
    let node = args.next_node()?;
    let id = request_id(args.next("a request id, such as c1:5,")?)?;
    let copies = args.number_option("copies")?.unwrap_or(0);
    let within_ms = args.number_option("within")?.unwrap_or(10_000);
    let answered = args.number_option("answered")?.unwrap_or(0);
    let first_attempt = args.number_option("attempt")? == Some(1);
    let (consent_ms, willing) = (
        args.number_option("consent")?,
        args.number_option("willing")?,
    );
    let consent = consent_ms.or(willing).map(|time_ms| Consent {
        time: Duration::from_millis(time_ms),
        willing: willing.is_some(),
    });
    args.finish()?;
    if text[length..].trim() == "fence" {
        return Ok(Write {
            node,
            request: fence(id),
            copies,
            within_ms,
            consent: None,
        });
    }
    if let Some(call) = text[length..].trim().strip_prefix("call ") {
        let (function, input) = call.split_once(' ').unwrap_or((call, ""));
        let call = Call {
            function: function.to_string(),
            input: bytes(input),
            first_attempt,
        };
        return Ok(Write {
            node,
            request: Request::call(id, NamespaceId(1), call, Sequence(answered)),
            copies,
            within_ms,
            consent,
        });
    }
    let (mut ops, mut preconditions) = (Vec::new(), Vec::new());
    for clause in text[length..].split(';') {
        let args: Vec<&str> = clause.split_whitespace().collect();
        match args.split_first() {
            Some((&"if", condition)) => preconditions.push(precondition(condition)?),
            _ => ops.push(op(&args)?),
        }
    }
    let request = Request::new(id, NamespaceId(1), ops, preconditions, Sequence(answered));
    Ok(Write {
        node,
        request,
        copies,
        within_ms,
        consent,
    })
}

fn op(args: &[&str]) -> Parsed<Op> {
    let plain = Bytes::new();
    Ok(match *args {
        ["put", key, value] => Op::Put {
            key: bytes(key),
            value: value_of(value)?,
        },
        ["delete", key] => Op::Delete { key: bytes(key) },
        ["set", key, name, value] => Op::SetComponent {
            key: bytes(key),
            name: bytes(name),
            value: value_of(value)?,
        },
        ["remove", key, name] => Op::RemoveComponent {
            key: bytes(key),
            name: bytes(name),
        },
        ["add", key, delta] => Op::Add {
            key: bytes(key),
            name: plain,
            delta: number(delta)?,
            no_result: false,
        },
        ["append", key, data] => Op::Append {
            key: bytes(key),
            name: plain,
            data: value_of(data)?,
        },
        ["add", key, name, delta] => Op::Add {
            key: bytes(key),
            name: bytes(name),
            delta: number(delta)?,
            no_result: false,
        },
        ["expire", key, after_ms] | ["expire", key, after_ms, "if-unset"] => Op::Expire {
            key: bytes(key),
            after_ms: number(after_ms)?,
            at_ms: 0,
            only_if_unset: args.len() == 4,
        },
        ["get", key] => Op::Get { key: bytes(key) },
        ["resolve", conflict] => Op::Delete {
            key: conflict_of(conflict)?,
        },
        _ => return Err(format!("'{}' is no operation", args.join(" "))),
    })
}

fn precondition(args: &[&str]) -> Parsed<Precondition> {
    Ok(match *args {
        [key, "absent"] => Precondition::Absent {
            key: bytes(key),
            absent: true,
        },
        [key, "present"] => Precondition::Absent {
            key: bytes(key),
            absent: false,
        },
        ["conflict", conflict, "at", at] => Precondition::WrittenAt {
            key: conflict_of(conflict)?,
            position: position(at)?,
        },
        [key, "at", at] => Precondition::WrittenAt {
            key: bytes(key),
            position: position(at)?,
        },
        [key, "at-least", bound] => Precondition::AtLeast {
            key: bytes(key),
            name: Bytes::new(),
            bound: number(bound)?,
        },
        [key, "at-most", bound] => Precondition::AtMost {
            key: bytes(key),
            name: Bytes::new(),
            bound: number(bound)?,
        },
        [key, "is", value] => Precondition::ComponentValue {
            key: bytes(key),
            name: Bytes::new(),
            value: understudy_protocol::object::Value::Data(value_of(value)?),
        },
        _ => return Err(format!("'if {}' is no condition", args.join(" "))),
    })
}

/// Parses `c1:2@1.3` into the key of the conflict about request c1:2, whose record 1.3 was undone.
fn conflict_of(text: &str) -> Parsed<Bytes> {
    let error = || format!("'{text}' is no conflict, such as c1:2@1.3");
    let (id, undone_at) = text.split_once('@').ok_or_else(error)?;
    Ok(conflict_key(request_id(id)?, position(undone_at)?))
}

fn bytes(text: &str) -> Bytes {
    Bytes::copy_from_slice(text.as_bytes())
}

/// Parses a value. `a*300000` repeats the letter; any other text is literal.
fn value_of(text: &str) -> Parsed<Bytes> {
    match text.split_once('*') {
        Some((letter, times)) if letter.len() == 1 => {
            Ok(Bytes::from(letter.repeat(number(times)?)))
        }
        _ => Ok(bytes(text)),
    }
}
