//! Turns a stream into commands, with its groups, their consumers and their pending entries.
//!
//! The groups are read first. If consumers are active, the copy thus delivers an entry again, and skips none.
//! An entry stays pending after it is deleted, but `XCLAIM` accepts only entries that exist. So the copy gets
//! a placeholder for each such entry, until it has been claimed.

use std::collections::{BTreeSet, HashMap};

use anyhow::{Context, Result};
use bytes::Bytes;
use redis::{FromRedisValue, Value};

use super::connection::parse;
use super::reader::{Output, PART_ELEMENTS, Reader, on};
use super::{Sink, now_ms, text};

/// A reply of `XINFO`.
type Fields = HashMap<String, Value>;

/// The consumer groups of a stream.
#[derive(Default)]
struct Groups {
    commands: Vec<(&'static str, Vec<Bytes>)>,
    pending: BTreeSet<u128>,
}

pub async fn read(reader: &mut Reader, output: &mut Output<'_, impl Sink>) -> Result<()> {
    let key = output.key;
    let mut groups = Groups::default();
    for group in reader.connection.query::<Vec<Value>>(&on("XINFO GROUPS", key)).await? {
        groups.read(reader, key, &parse(group)?).await?;
    }
    let info: Fields = reader.connection.query(&on("XINFO STREAM", key)).await?;
    let last_id: String = field(&info, "last-generated-id")?;
    let mut placeholders = Vec::new();
    let mut first_id = None;
    let mut count = PART_ELEMENTS;
    let mut next = Some(0);
    while let Some(start) = next.take() {
        let range =
            |count| on("XRANGE", key).arg(format_id(start)).arg(&last_id).arg("COUNT").arg(count).clone();
        let entries: Vec<Value> = reader.part(&mut count, range).await?;
        let is_full = entries.len() == count;
        for entry in entries {
            let (id, fields): (String, Vec<Bytes>) = parse(entry)?;
            let number = parse_id(&id)?;
            while let Some(deleted) = groups.pending.first().copied().filter(|first| *first < number) {
                groups.pending.remove(&deleted);
                placeholders.push(add_placeholder(deleted, output).await?);
            }
            groups.pending.remove(&number);
            first_id.get_or_insert(number);
            next = number.checked_add(1).filter(|_| is_full);
            output.write("XADD", [vec![id.into()], fields].concat()).await?;
        }
    }
    for deleted in groups.pending {
        placeholders.push(add_placeholder(deleted, output).await?);
    }
    if first_id.is_none() && placeholders.is_empty() {
        // `XADD` is what creates the stream.
        placeholders.push(add_placeholder(1, output).await?);
    }
    for (name, args) in groups.commands {
        output.write(name, args).await?;
    }
    remove_placeholders(&placeholders, first_id, output).await?;
    let mut args = vec![last_id.into()];
    // Redis 6 has no counters.
    if let Some(added) = field::<Option<i64>>(&info, "entries-added")? {
        args.extend([text("ENTRIESADDED"), text(added)]);
        args.extend([text("MAXDELETEDID"), field(&info, "max-deleted-entry-id")?]);
    }
    output.write("XSETID", args).await
}

async fn add_placeholder(id: u128, output: &mut Output<'_, impl Sink>) -> Result<u128> {
    output.write("XADD", vec![format_id(id).into(), Bytes::new(), Bytes::new()]).await.map(|()| id)
}

/// Trims those before the first real entry, because `XDEL` would make the lag of the groups unknown.
async fn remove_placeholders(
    placeholders: &[u128],
    first_id: Option<u128>,
    output: &mut Output<'_, impl Sink>,
) -> Result<()> {
    let Some(first_id) = first_id else { return output.write("XTRIM", vec![text("MAXLEN"), text(0)]).await };
    if placeholders.first().is_some_and(|id| *id < first_id) {
        output.write("XTRIM", vec![text("MINID"), format_id(first_id).into()]).await?;
    }
    for id in placeholders.iter().filter(|id| **id > first_id) {
        output.write("XDEL", vec![format_id(*id).into()]).await?;
    }
    Ok(())
}

impl Groups {
    /// Adds the group that `info` describes.
    async fn read(&mut self, reader: &mut Reader, key: &[u8], info: &Fields) -> Result<()> {
        let name: Bytes = field(info, "name")?;
        let entries_read = text(field::<Option<i64>>(info, "entries-read")?.unwrap_or(-1));
        let args = vec![name.clone(), field(info, "last-delivered-id")?, text("ENTRIESREAD"), entries_read];
        self.commands.push(("XGROUP CREATE", args));
        let consumers: Vec<Value> =
            reader.connection.query(on("XINFO CONSUMERS", key).arg(&name[..])).await?;
        for consumer in consumers {
            self.commands
                .push(("XGROUP CREATECONSUMER", vec![name.clone(), field(&parse(consumer)?, "name")?]));
        }
        let mut next = Some(0);
        while let Some(start) = next.take() {
            let mut command = on("XPENDING", key);
            command.arg(&name[..]).arg(format_id(start)).arg("+").arg(PART_ELEMENTS);
            let part: Vec<Value> = reader.connection.query(&command).await?;
            let is_full = part.len() == PART_ELEMENTS;
            for pending in part {
                let (id, consumer, idle_ms, deliveries): (String, Bytes, i64, i64) = parse(pending)?;
                let number = parse_id(&id)?;
                self.pending.insert(number);
                next = number.checked_add(1).filter(|_| is_full);
                let delivered_ms = now_ms().saturating_sub(idle_ms).max(0);
                let rest = format!("0 {id} RETRYCOUNT {deliveries} TIME {delivered_ms} FORCE JUSTID");
                let args = [name.clone(), consumer].into_iter().chain(rest.split(' ').map(text));
                self.commands.push(("XCLAIM", args.collect()));
            }
        }
        Ok(())
    }
}

fn field<T: FromRedisValue>(fields: &Fields, name: &str) -> Result<T> {
    parse(fields.get(name).cloned().unwrap_or(Value::Nil))
        .with_context(|| format!("XINFO has no valid {name}"))
}

fn parse_id(id: &str) -> Result<u128> {
    let (ms, sequence) = id.split_once('-').with_context(|| format!("{id:?} is not the id of an entry"))?;
    Ok((u128::from(ms.parse::<u64>()?) << 64) | u128::from(sequence.parse::<u64>()?))
}

fn format_id(id: u128) -> String {
    format!("{}-{}", id >> 64, id as u64)
}
