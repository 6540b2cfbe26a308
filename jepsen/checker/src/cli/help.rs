//! The text below the flags in `--help`.

/// Returns the text, with `command` as the program in its examples.
pub fn help(command: &str) -> String {
    format!(
        r#"A history is JSON, EDN or a Jepsen log, plain or gzip. It has one record per event, in the order of time:
  {{"process": 0, "type": "invoke", "f": "write", "value": 3}}
  {{"process": 0, "type": "ok", "f": "write", "value": 3}}
or one record per operation, in any order and in any number of files:
  {{"process": 0, "f": "read", "input": null, "output": 3, "call": 10, "return": 12.5}}
Add "key" for models with keys. An operation of type "fail" had no effect. One of type "info", or without a completion,
may take effect once at any time after its invocation, or never. Unused lines and fields are reported, or refused if they
could hide an operation or a value.

Exit status: 0 the property holds, 1 it is violated, 2 the input is unusable (the line is named), 3 unknown.

Examples:
  {command} history.edn --model cas-register
  {command} history.jsonl.gz --model kv --timeline why.html
  {command} client-0.jsonl client-1.jsonl --merge --model register"#
    )
}
