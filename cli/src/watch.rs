//! `flotilla watch`, which prints the changes of keys.

use std::ffi::OsString;
use std::io::{ErrorKind, Write};
use std::path::{Path, PathBuf};

use anyhow::{Context, Result};
use bytes::Bytes;
use flotilla_client::{
    ClientError, ScanRange, ShardId, ValueType, Watch, WatchCursor, WatchEventKind, WatchItem, WatchOptions,
};
use flotilla_dump::escape;
use futures::FutureExt;
use serde_json::Map;

use crate::data::{argument_bytes, not_a_flag};
use crate::output::{self, put_bytes};
use crate::{GlobalArgs, connect, exit};

/// The maximum number of items that are handled before the cursor file is written again.
const ITEMS_PER_SAVE_MAX: usize = 1000;

const AFTER_HELP: &str = "\
Each line has the kind of the event, the key and the value, separated by tabs and escaped as in `scan`. A \
change is `put`, `delete` or `expired`. With --list there are also `listed`, `list_done` and `reset_shard`, \
after which the keys of that shard are listed again. With --json, each line also has the version, the shard \
and the cursor after the event. It has `more` if the shard's next change belongs to the same transaction.

The watch continues through leader changes and shard moves, and with --list through a cutover. It exits with \
3 if a shard is unavailable for longer than --timeout, and with 1 if the cluster no longer has all changes \
after the cursor.";

/// Arguments of `flotilla watch`.
#[derive(clap::Args, Debug)]
#[command(after_help = AFTER_HELP)]
pub struct WatchArgs {
    /// Watch only keys with this prefix. If it starts with a hyphen, put `--` before it
    #[arg(conflicts_with_all = ["exact_key", "start", "end"])]
    prefix: Option<OsString>,
    /// Watch only this key [default: none]
    #[arg(long = "exact", value_name = "KEY", allow_hyphen_values = true, value_parser = not_a_flag())]
    #[arg(conflicts_with_all = ["start", "end"])]
    exact_key: Option<OsString>,
    /// Watch only keys from this one on [default: no bound]
    #[arg(long, value_name = "KEY", allow_hyphen_values = true, value_parser = not_a_flag())]
    start: Option<OsString>,
    /// Watch only keys before this one [default: no bound]
    #[arg(long, value_name = "KEY", allow_hyphen_values = true, value_parser = not_a_flag())]
    end: Option<OsString>,
    /// Print the existing keys first, unless there is a cursor. If changes are no longer available, print
    /// their shard's keys again instead of failing
    #[arg(long)]
    list: bool,
    /// Print keys without their values
    #[arg(long)]
    keys_only: bool,
    /// Resume after the event that had this cursor in the output of --json [default: start now]
    #[arg(long, allow_hyphen_values = true, conflicts_with = "cursor_file")]
    cursor: Option<WatchCursor>,
    /// Resume from the cursor in this file, if it has one, and save the cursor there after printing. A watch
    /// that is killed may print its last events again [default: none]
    #[arg(long, value_name = "FILE")]
    cursor_file: Option<PathBuf>,
    /// Exit after this many changes, once any list is complete. With 0, only list or save the cursor
    /// [default: no limit]
    #[arg(long, value_name = "N")]
    count: Option<u64>,
}

impl WatchArgs {
    fn range(&self) -> ScanRange {
        let bytes = |argument: &Option<OsString>| argument.clone().map(argument_bytes);
        match (bytes(&self.exact_key), bytes(&self.prefix)) {
            (Some(key), _) => ScanRange::Key(key),
            (None, Some(prefix)) => ScanRange::Prefix(prefix),
            (None, None) => ScanRange::Range {
                start: bytes(&self.start).unwrap_or_default(),
                end: bytes(&self.end).unwrap_or_default(),
            },
        }
    }
}

/// One line of the output.
#[derive(Default)]
struct Line {
    kind: &'static str,
    key: Option<Bytes>,
    value: Option<Bytes>,
    value_type: ValueType,
    version: Option<u64>,
    shard: Option<ShardId>,
    expires_at_ms: Option<u64>,
    more: bool,
}

/// Runs `flotilla watch`.
pub async fn run(global: &GlobalArgs, args: WatchArgs) -> Result<()> {
    let mut saved = args.cursor_file.as_deref().map(load_cursor).transpose()?.flatten();
    let from = args.cursor.clone().or(saved.clone());
    let keys_only = args.keys_only;
    let options = WatchOptions { from, keys_only, fail_when_unavailable: true, ..WatchOptions::default() };
    let client = connect::for_many_operations(global, 2).await?;
    let started = match args.list {
        true => Box::pin(client.list_and_watch(args.range(), options)).await,
        false => Box::pin(client.watch(args.range(), options)).await,
    };
    let mut watch = started.map_err(explain)?;
    let mut remaining = args.count.unwrap_or(u64::MAX);
    let is_done = |watch: &Watch, remaining| remaining == 0 && !watch.is_listing();
    let mut printed = Ok(());
    loop {
        if let Some(path) = &args.cursor_file
            && let Some(cursor) = watch.cursor().filter(|cursor| saved.as_ref() != Some(cursor))
        {
            save_cursor(path, &cursor)
                .with_context(|| format!("cannot save the cursor in {}", path.display()))?;
            saved = Some(cursor);
        }
        if printed.is_err() || is_done(&watch, remaining) {
            return printed.map_err(explain);
        }
        for index in 0..ITEMS_PER_SAVE_MAX {
            let item = match if index == 0 { Some(watch.next().await) } else { watch.next().now_or_never() } {
                Some(Ok(item)) => item,
                Some(Err(error)) => {
                    printed = Err(error);
                    break;
                }
                None => break,
            };
            remaining = remaining.saturating_sub(matches!(item, WatchItem::Event(_)).into());
            if let Some(mut line) = Line::of(item, &watch) {
                line.value = line.value.filter(|_| !keys_only);
                if global.json { line.print_json(watch.cursor()) } else { line.print_text() }?;
            }
            if is_done(&watch, remaining) {
                break;
            }
        }
    }
}

fn explain(error: ClientError) -> anyhow::Error {
    match error.kind() {
        flotilla_client::ErrorKind::Compacted => {
            exit::failure(format!("{error}; add --list to continue with the current keys"))
        }
        _ => error.into(),
    }
}

impl Line {
    fn of(item: WatchItem, watch: &Watch) -> Option<Self> {
        Some(match item {
            WatchItem::Event(event) => Self {
                kind: match event.kind {
                    WatchEventKind::Put => "put",
                    WatchEventKind::Delete => "delete",
                    WatchEventKind::Expired => "expired",
                },
                key: Some(event.key),
                value: (event.kind == WatchEventKind::Put).then_some(event.value),
                value_type: event.value_type,
                version: Some(event.version),
                shard: Some(event.shard),
                expires_at_ms: event.expires_at_ms,
                more: event.more,
            },
            WatchItem::Listed(row) => Self {
                kind: "listed",
                shard: Some(watch.shard_of(&row.key)),
                key: Some(row.key),
                value: Some(row.found.value),
                value_type: row.found.value_type,
                version: Some(row.found.version),
                expires_at_ms: row.expires_at_ms,
                more: false,
            },
            WatchItem::ListDone => Self { kind: "list_done", ..Self::default() },
            WatchItem::Reset { shard } => Self { kind: "reset_shard", shard: Some(shard), ..Self::default() },
            WatchItem::Progress | WatchItem::Synced => return None,
        })
    }

    fn print_text(self) -> Result<()> {
        let subject = self.key.or(self.shard.map(|shard| shard.get().to_string().into()));
        let shows_type = self.value.is_some() && self.value_type.is_collection();
        let collection = shows_type.then(|| self.value_type.name().as_bytes());
        let fields = [Some(self.kind.as_bytes()), subject.as_deref(), self.value.as_deref(), collection];
        output::raw(&[&escape::line(&fields.into_iter().flatten().collect::<Vec<_>>())])
    }

    fn print_json(self, cursor: Option<WatchCursor>) -> Result<()> {
        let mut object = Map::from_iter([("kind".to_owned(), self.kind.into())]);
        self.key.inspect(|key| put_bytes(&mut object, "key", key));
        if self.value_type.is_collection() {
            object.insert("collection".to_owned(), self.value_type.name().into());
        } else if let Some(value) = &self.value {
            put_bytes(&mut object, "value", value);
        }
        let shard = self.shard.map(|shard| u64::from(shard.get()));
        for (name, number) in
            [("version", self.version), ("shard", shard), ("expires_at_ms", self.expires_at_ms)]
        {
            object.extend(number.map(|number| (name.to_owned(), number.into())));
        }
        object.extend(self.more.then(|| ("more".to_owned(), true.into())));
        object.extend(cursor.map(|cursor| ("cursor".to_owned(), cursor.to_string().into())));
        output::json(&object.into())
    }
}

/// Returns the cursor in the file at `path`, or `None` if the file is missing or empty.
fn load_cursor(path: &Path) -> Result<Option<WatchCursor>> {
    let invalid = |reason: &str| {
        exit::usage_error(format!("cannot use {} as the cursor file: {reason}", path.display()))
    };
    // Saving replaces the file, which must not happen to a device such as /dev/null.
    match std::fs::metadata(path) {
        Ok(metadata) if metadata.is_file() => {}
        Ok(_) => return Err(invalid("it is not a regular file")),
        Err(error) if error.kind() == ErrorKind::NotFound => return Ok(None),
        Err(error) => return Err(invalid(&error.to_string())),
    }
    match std::fs::read_to_string(path).map_err(|error| invalid(&error.to_string()))?.trim() {
        "" => Ok(None),
        text => text.parse().map(Some).map_err(|_| invalid("it holds something else; name another file")),
    }
}

/// Replaces the file at `path` atomically. A power loss may bring back its previous contents.
fn save_cursor(path: &Path, cursor: &WatchCursor) -> std::io::Result<()> {
    let mut file = tempfile::NamedTempFile::new_in(path.parent().unwrap_or(path))?;
    file.write_all(format!("{cursor}\n").as_bytes())?;
    file.as_file().sync_data()?;
    file.persist(path)?;
    Ok(())
}
