//! `flotilla txn`, which reads a transaction from the words of its command line.
//!
//! Each condition and operation takes a fixed number of words, so no word is reserved: `put then else` sets
//! the key `then`.

use std::collections::VecDeque;
use std::ffi::OsString;

use anyhow::Result;
use bytes::Bytes;
use flotilla_client::{Expected, OpResult, Ops, Txn, TxnResult};
use flotilla_dump::escape;
use serde_json::{Map, Value, json};

use crate::data::{IdempotencyArgs, argument_bytes, read_value};
use crate::output::{self, abbreviate, put_bytes};
use crate::{GlobalArgs, duration, exit};

const AFTER_HELP: &str = "\
Syntax:
  flotilla txn OPERATION...
  flotilla txn if CONDITION [and CONDITION]... then [OPERATION]... [else OPERATION...]

Conditions:
  value KEY VALUE   version KEY N   exists KEY   absent KEY

Operations:
  get KEY   put KEY VALUE   append KEY VALUE   delete KEY
  increment KEY DELTA   expire KEY DURATION   persist KEY

Each get and increment prints its key and value as `scan` does, or only the key if it does not exist. If a \
condition fails, the operations after `else` are applied, and the exit code is 1. Version 0 means absent.

Examples:
  flotilla txn get alice get bob
  flotilla txn if value alice 100 then put alice 70 increment bob 30 else get alice";

/// Arguments of `flotilla txn`.
#[derive(clap::Args, Debug)]
#[command(after_help = AFTER_HELP)]
pub struct TxnArgs {
    /// The conditions and operations. One VALUE may be `-`, which reads it from stdin. If a key or a value
    /// starts with a hyphen, put `--` before the first word
    #[arg(value_name = "WORD", required = true, allow_negative_numbers = true)]
    words: Vec<OsString>,
    #[command(flatten)]
    idempotency: IdempotencyArgs,
}

/// The operations of one branch, and the key of each.
#[derive(Default)]
struct Branch {
    ops: Ops,
    keys: Vec<Bytes>,
}

struct Parser {
    words: VecDeque<OsString>,
    has_read_stdin: bool,
}

/// Runs `flotilla txn`.
pub async fn run(global: &GlobalArgs, args: TxnArgs) -> Result<()> {
    let (txn, then, otherwise) = Parser { words: args.words.into(), has_read_stdin: false }.transaction()?;
    let client = args.idempotency.connect(global).await?;
    let has_else = !otherwise.keys.is_empty();
    let TxnResult { succeeded, results, .. } =
        client.txn(txn.then(then.ops).otherwise(otherwise.ops)).await?;
    let results = if succeeded { &then.keys } else { &otherwise.keys }.iter().zip(&results);
    if global.json {
        let results: Vec<_> = results.map(|(key, result)| result_json(key, result)).collect();
        output::json(&json!({ "succeeded": succeeded, "results": results }))?;
    } else {
        let text: Vec<u8> = results.filter_map(|(key, result)| result_line(key, result)).flatten().collect();
        output::raw(&[if text.is_empty() && succeeded { b"ok\n" } else { &text }])?;
    }
    match (succeeded, has_else) {
        (true, _) => Ok(()),
        (false, true) => Err(exit::failure("a condition does not hold, so the else branch was applied")),
        (false, false) => Err(exit::failure("a condition does not hold, so nothing was changed")),
    }
}

impl Parser {
    /// Returns the transaction's conditions and its two branches.
    fn transaction(mut self) -> Result<(Txn, Branch, Branch)> {
        let mut txn = Txn::new();
        if !self.skip("if") {
            return Ok((txn, self.branch(None)?, Branch::default()));
        }
        loop {
            let (key, expected) = self.condition()?;
            txn = txn.when(key, expected);
            if self.skip("then") {
                return Ok((txn, self.branch(Some("else"))?, self.branch(None)?));
            }
            if !self.skip("and") {
                return Err(self.unexpected("`and` or `then`"));
            }
        }
    }

    fn condition(&mut self) -> Result<(Bytes, Expected)> {
        Ok(match self.one_of("a condition", &["value", "version", "exists", "absent"])? {
            "value" => (self.key()?, Expected::Value(self.value()?)),
            "version" => match (self.key()?, self.parse("a version", |text| text.parse().ok())?) {
                (key, 0) => (key, Expected::Absent),
                (key, version) => (key, Expected::Version(version)),
            },
            "exists" => (self.key()?, Expected::Exists),
            _ => (self.key()?, Expected::Absent),
        })
    }

    /// Reads operations up to the word `until`, or the end.
    fn branch(&mut self, until: Option<&str>) -> Result<Branch> {
        const NAMES: &[&str] = &["get", "put", "append", "delete", "increment", "expire", "persist"];
        const TTL: &str = "a duration from 1ms to 3650d, such as 10s";
        let Branch { mut ops, mut keys } = Branch::default();
        while !(self.words.is_empty() || until.is_some_and(|word| self.skip(word))) {
            let name = self.one_of("an operation", NAMES)?;
            let key = self.key()?;
            keys.push(key.clone());
            ops = match name {
                "get" => ops.get(key),
                "put" => ops.put(key, self.value()?),
                "append" => ops.append(key, self.value()?),
                "delete" => ops.delete(key),
                "increment" => ops.increment(key, self.parse("an integer to add", |text| text.parse().ok())?),
                "expire" => ops.expire(key, self.parse(TTL, |text| duration::parse_ttl(text).ok())?),
                _ => ops.persist(key),
            };
        }
        Ok(Branch { ops, keys })
    }

    fn key(&mut self) -> Result<Bytes> {
        self.words.pop_front().map(argument_bytes).ok_or_else(|| self.unexpected("a key"))
    }

    fn value(&mut self) -> Result<Bytes> {
        let word = self.words.pop_front().ok_or_else(|| self.unexpected("a value"))?;
        if word == "-" && std::mem::replace(&mut self.has_read_stdin, true) {
            return Err(exit::usage_error("only one value can be read from stdin"));
        }
        read_value(word)
    }

    fn one_of(&mut self, what: &str, names: &[&'static str]) -> Result<&'static str> {
        let find = |text: &str| names.iter().copied().find(|name| *name == text);
        self.parse(&format!("{what} ({})", names.join(", ")), find)
    }

    fn parse<T>(&mut self, expected: &str, convert: impl FnOnce(&str) -> Option<T>) -> Result<T> {
        let parsed = self.words.front().and_then(|word| word.to_str()).and_then(convert);
        let parsed = parsed.ok_or_else(|| self.unexpected(expected))?;
        self.words.pop_front();
        Ok(parsed)
    }

    /// Consumes the next word if it is `keyword`.
    fn skip(&mut self, keyword: &str) -> bool {
        self.words.front().is_some_and(|word| word == keyword) && self.words.pop_front().is_some()
    }

    fn unexpected(&self, expected: &str) -> anyhow::Error {
        let quote = |word: &OsString| format!("`{}`", abbreviate(word.as_encoded_bytes()));
        let found = self.words.front().map_or_else(|| "the end of the transaction".to_owned(), quote);
        exit::usage_error(format!("expected {expected}, but found {found}; see flotilla txn --help"))
    }
}

/// Returns the line that a get or an increment prints.
fn result_line(key: &[u8], result: &OpResult) -> Option<Vec<u8>> {
    match result {
        OpResult::Read(None) => Some(escape::line(&[key])),
        OpResult::Read(Some(found)) => Some(escape::line(&[key, &found.value])),
        OpResult::Incremented(result) => Some(escape::line(&[key, result.value.to_string().as_bytes()])),
        OpResult::Written(_) | OpResult::NoKey => None,
    }
}

fn result_json(key: &[u8], result: &OpResult) -> Value {
    let mut object = Map::new();
    put_bytes(&mut object, "key", key);
    let (outcome, version) = match result {
        OpResult::Read(None) | OpResult::NoKey => (("found", false), 0),
        OpResult::Read(Some(found)) => {
            put_bytes(&mut object, "value", &found.value);
            (("found", true), found.version)
        }
        OpResult::Incremented(result) => {
            object.insert("value".into(), result.value.to_string().into());
            (("done", true), result.written.version)
        }
        OpResult::Written(written) => (("done", true), written.version),
    };
    object.insert(outcome.0.into(), outcome.1.into());
    object.insert("version".into(), version.into());
    object.into()
}
