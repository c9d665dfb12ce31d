//! The commands on keys of any type: existence, renaming and expiry. They follow the conventions of
//! [`strings`](super::strings).

use bytes::Bytes;
use flotilla_proto::kv_v1::op::{Delete, Kind};

use super::arguments::is;
use super::strings::{READ, WRITE, count_ok, on_key};
use super::table::{Access, Command, Direct, Flags, Handler, Keys};
use crate::overlay::expiry::{self, Expiry, TimeForm};
use crate::overlay::{Need, Overlay, Stop, Transfer};
use crate::resp::error;
use crate::resp::error::quote;
use crate::resp::value::Value;

/// How much of an unknown option the error quotes.
const QUOTED_BYTES_MAX: usize = 256;

const fn source_and_target(access: Access) -> Keys {
    Keys::Range { first: 1, last: 2, step: 1, access }
}

pub(crate) const COMMANDS: &[Command] = &[
    Command::new("del", -2, Handler::Data(del))
        .flags(Flags::WRITE)
        .keys(Keys::all(Access::Write))
        .direct(del_direct),
    Command::new("unlink", -2, Handler::Data(del))
        .flags(WRITE)
        .keys(Keys::all(Access::Write))
        .direct(del_direct),
    Command::new("exists", -2, Handler::Data(exists)).flags(READ).keys(Keys::all(Access::Read)),
    Command::new("touch", -2, Handler::Data(exists)).flags(READ).keys(Keys::all(Access::Read)),
    on_key("type", 2, Access::Read, type_of),
    Command::new("rename", 3, Handler::Data(rename))
        .flags(Flags::WRITE)
        .keys(source_and_target(Access::Rename)),
    Command::new("renamenx", 3, Handler::Data(renamenx)).flags(WRITE).keys(source_and_target(Access::Rename)),
    Command::new("copy", -3, Handler::Data(copy)).flags(Flags::WRITE).keys(source_and_target(Access::Copy)),
    on_key("move", 3, Access::ReadWrite, move_key),
    Command::new("select", 2, Handler::Data(select)).flags(Flags::FAST),
    on_key("expire", -3, Access::Write, |overlay, args| expire(overlay, args, TimeForm::Seconds))
        .direct(|args, now_ms| expire_direct(args, TimeForm::Seconds, now_ms)),
    on_key("pexpire", -3, Access::Write, |overlay, args| expire(overlay, args, TimeForm::Milliseconds))
        .direct(|args, now_ms| expire_direct(args, TimeForm::Milliseconds, now_ms)),
    on_key("expireat", -3, Access::Write, |overlay, args| expire(overlay, args, TimeForm::UnixSeconds))
        .direct(|args, now_ms| expire_direct(args, TimeForm::UnixSeconds, now_ms)),
    on_key("pexpireat", -3, Access::Write, |overlay, args| expire(overlay, args, TimeForm::UnixMilliseconds))
        .direct(|args, now_ms| expire_direct(args, TimeForm::UnixMilliseconds, now_ms)),
    on_key("ttl", 2, Access::Read, |overlay, args| ttl(overlay, args, TimeForm::Seconds)),
    on_key("pttl", 2, Access::Read, |overlay, args| ttl(overlay, args, TimeForm::Milliseconds)),
    on_key("expiretime", 2, Access::Read, |overlay, args| ttl(overlay, args, TimeForm::UnixSeconds)),
    on_key("pexpiretime", 2, Access::Read, |overlay, args| ttl(overlay, args, TimeForm::UnixMilliseconds)),
    on_key("persist", 2, Access::Write, persist),
];

/// Returns the number of `keys` for which `action` returns true.
fn count(
    overlay: &mut Overlay,
    keys: &[Bytes],
    action: fn(&mut Overlay, &Bytes) -> Result<bool, Stop>,
) -> Result<Value, Stop> {
    overlay.check_read_limit(keys)?;
    keys.iter().map(|key| action(overlay, key).map(i64::from)).sum::<Result<_, _>>().map(Value::Integer)
}

fn del(overlay: &mut Overlay, args: &[Bytes]) -> Result<Value, Stop> {
    count(overlay, &args[1..], Overlay::delete)
}

fn del_direct(args: &[Bytes], _: u64) -> Option<Direct> {
    let ops = args[1..].iter().map(|key| Kind::Delete(Delete { key: key.clone() }));
    Some(Direct { ops: ops.collect(), reply: count_ok })
}

fn exists(overlay: &mut Overlay, args: &[Bytes]) -> Result<Value, Stop> {
    count(overlay, &args[1..], Overlay::exists)
}

fn type_of(overlay: &mut Overlay, args: &[Bytes]) -> Result<Value, Stop> {
    Ok(Value::simple(overlay.metadata(&args[1])?.map_or("none", |metadata| metadata.kind.name())))
}

/// What happens to a target key that exists.
#[derive(Clone, Copy, PartialEq, Eq)]
enum IfExists {
    Keep,
    Replace,
}

/// Copies the value and expiry of `source` to `target` in `database`, or moves them. Returns `None` if the
/// source does not exist, and otherwise whether the target was written.
fn copy_key(
    overlay: &mut Overlay,
    source: &Bytes,
    database: u8,
    target: &Bytes,
    if_exists: IfExists,
    transfer: Transfer,
) -> Result<Option<bool>, Stop> {
    overlay.check_write(database, target)?;
    // Both keys are asked for before either is used, so that they are loaded together.
    overlay.prefetch([source], Need::Value);
    let is_kept =
        if_exists == IfExists::Keep && overlay.in_database(database, |overlay| overlay.exists(target))?;
    if !overlay.exists(source)? {
        return Ok(None);
    }
    if is_kept || source == target && database == overlay.database() {
        return Ok(Some(false));
    }
    overlay.transfer(source, database, target, transfer).map(|()| Some(true))
}

fn rename_key(overlay: &mut Overlay, args: &[Bytes], if_exists: IfExists) -> Result<bool, Stop> {
    let is_renamed = copy_key(overlay, &args[1], overlay.database(), &args[2], if_exists, Transfer::Move)?;
    is_renamed.ok_or_else(|| Value::error("ERR no such key").into())
}

fn rename(overlay: &mut Overlay, args: &[Bytes]) -> Result<Value, Stop> {
    rename_key(overlay, args, IfExists::Replace).map(|_| Value::OK)
}

fn renamenx(overlay: &mut Overlay, args: &[Bytes]) -> Result<Value, Stop> {
    Ok(Value::Integer(rename_key(overlay, args, IfExists::Keep)?.into()))
}

fn copy(overlay: &mut Overlay, args: &[Bytes]) -> Result<Value, Stop> {
    let mut if_exists = IfExists::Keep;
    let mut database = overlay.database();
    let mut options = args[3..].iter();
    while let Some(option) = options.next() {
        if is(option, "replace") {
            if_exists = IfExists::Replace;
        } else if is(option, "db")
            && let Some(index) = options.next()
        {
            database = error::database(index)?;
        } else {
            return Err(error::syntax().into());
        }
    }
    if args[1] == args[2] && database == overlay.database() {
        return Err(same_object());
    }
    let is_copied = copy_key(overlay, &args[1], database, &args[2], if_exists, Transfer::Copy)?;
    Ok(Value::Integer(is_copied.unwrap_or(false).into()))
}

fn move_key(overlay: &mut Overlay, args: &[Bytes]) -> Result<Value, Stop> {
    let database = error::database(&args[2])?;
    if database == overlay.database() {
        return Err(same_object());
    }
    let is_moved = copy_key(overlay, &args[1], database, &args[1], IfExists::Keep, Transfer::Move)?;
    Ok(Value::Integer(is_moved.unwrap_or(false).into()))
}

fn same_object() -> Stop {
    Value::error("ERR source and destination objects are the same").into()
}

/// `SELECT` in a transaction or a script. Elsewhere, [`dispatch`](crate::server::dispatch) runs it.
fn select(overlay: &mut Overlay, args: &[Bytes]) -> Result<Value, Stop> {
    overlay.select(error::database(&args[1])?);
    Ok(Value::OK)
}

/// `EXPIRE`, `PEXPIRE`, `EXPIREAT` and `PEXPIREAT`.
fn expire(overlay: &mut Overlay, args: &[Bytes], form: TimeForm) -> Result<Value, Stop> {
    const OPTIONS: [&str; 4] = ["nx", "xx", "gt", "lt"];
    let key = &args[1];
    let options = &args[3..];
    if let Some(unknown) = options.iter().find(|option| !OPTIONS.iter().any(|name| is(option, name))) {
        return Err(
            Value::error(format!("ERR Unsupported option {}", quote(unknown, QUOTED_BYTES_MAX))).into()
        );
    }
    let [nx, xx, gt, lt] = OPTIONS.map(|name| options.iter().any(|option| is(option, name)));
    if nx && (xx || gt || lt) {
        return Err(
            Value::error("ERR NX and XX, GT or LT options at the same time are not compatible").into()
        );
    }
    if gt && lt {
        return Err(Value::error("ERR GT and LT options at the same time are not compatible").into());
    }
    let new = Expiry::parse(&args[0], &args[2], form, overlay.now_ms())?;
    if gt || lt {
        overlay.observe_ttl();
    }
    // A key without an expiry counts as expiring later than any other.
    let is_allowed = options.is_empty()
        || match overlay.expiry(key)?.map(|current| new.compare(current)) {
            None => !xx && !gt,
            Some(order) => !nx && (!gt || order.is_gt()) && (!lt || order.is_lt()),
        };
    Ok(Value::Integer((is_allowed && overlay.expire(key, Some(new))?).into()))
}

fn expire_direct(args: &[Bytes], form: TimeForm, now_ms: u64) -> Option<Direct> {
    let expiry = Expiry::parse(&args[0], &args[2], form, now_ms).ok().filter(|_| args.len() == 3)?;
    Some(Direct { ops: vec![expiry::expire(args[1].clone(), Some(expiry))], reply: count_ok })
}

fn ttl(overlay: &mut Overlay, args: &[Bytes], form: TimeForm) -> Result<Value, Stop> {
    let metadata = overlay.metadata(&args[1])?;
    overlay.observe_ttl();
    if !form.is_relative() {
        overlay.make_expiries_absolute(&[overlay.stored_key(&args[1])])?;
    }
    Ok(Value::Integer(metadata.map_or(-2, |metadata| metadata.expiry.map_or(-1, |expiry| expiry.to(form)))))
}

fn persist(overlay: &mut Overlay, args: &[Bytes]) -> Result<Value, Stop> {
    Ok(Value::Integer((overlay.expiry(&args[1])?.is_some() && overlay.expire(&args[1], None)?).into()))
}
