//! The commands on strings and counters.
//!
//! A function with the suffix `_direct` is the [`Direct`] form of the command that it names. Handlers index
//! their arguments, whose number [`Request::resolve`](super::table::Request::resolve) has checked.

use bytes::Bytes;
use flotilla_client::{Code, Reply};
use flotilla_proto::kv_v1::op::{Append, CompareAndSet, Delete, Expected, Get, Increment, Kind};

use super::float::LongDouble;
use super::table::{Access, Command, DataHandler, Direct, Flags, Handler, Keys, check_value_length};
use crate::overlay::expiry::{self, Expiry, TimeForm};
use crate::overlay::{Overlay, Stop};
use crate::resp::error;
use crate::resp::value::Value;

pub(crate) const READ: Flags = Flags::READONLY.union(Flags::FAST);
pub(crate) const WRITE: Flags = Flags::WRITE.union(Flags::FAST);
const PAIRS: Keys = Keys::Range { first: 1, last: -1, step: 2, access: Access::Write };

pub(crate) const COMMANDS: &[Command] = &[
    on_key("get", 2, Access::Read, get).direct(get_direct),
    on_key("set", -3, Access::Set, set).flags(Flags::WRITE).direct(set_direct),
    on_key("setnx", 3, Access::Write, msetnx).direct(setnx_direct),
    on_key("setex", 4, Access::Write, |overlay, args| setex(overlay, args, TimeForm::Seconds))
        .flags(Flags::WRITE)
        .direct(|args, now_ms| setex_direct(args, TimeForm::Seconds, now_ms)),
    on_key("psetex", 4, Access::Write, |overlay, args| setex(overlay, args, TimeForm::Milliseconds))
        .flags(Flags::WRITE)
        .direct(|args, now_ms| setex_direct(args, TimeForm::Milliseconds, now_ms)),
    on_key("getset", 3, Access::ReadWrite, getset).direct(getset_direct),
    on_key("getdel", 2, Access::ReadWrite, getdel).direct(getdel_direct),
    on_key("getex", -2, Access::ReadWrite, getex).direct(getex_direct),
    on_key("append", 3, Access::Write, append).direct(append_direct),
    on_key("strlen", 2, Access::Read, strlen),
    on_key("getrange", 4, Access::Read, getrange).flags(Flags::READONLY),
    on_key("substr", 4, Access::Read, getrange).flags(Flags::READONLY),
    on_key("setrange", 4, Access::Write, setrange).flags(Flags::WRITE),
    on_key("incr", 2, Access::ReadWrite, |overlay, args| incr(overlay, args, Sign::Plus))
        .direct(|args, _| incr_direct(args, Sign::Plus)),
    on_key("decr", 2, Access::ReadWrite, |overlay, args| incr(overlay, args, Sign::Minus))
        .direct(|args, _| incr_direct(args, Sign::Minus)),
    on_key("incrby", 3, Access::ReadWrite, |overlay, args| incr(overlay, args, Sign::Plus))
        .direct(|args, _| incr_direct(args, Sign::Plus)),
    on_key("decrby", 3, Access::ReadWrite, |overlay, args| incr(overlay, args, Sign::Minus))
        .direct(|args, _| incr_direct(args, Sign::Minus)),
    on_key("incrbyfloat", 3, Access::ReadWrite, incrbyfloat),
    Command::new("mget", -2, Handler::Data(mget))
        .flags(READ)
        .keys(Keys::all(Access::Read))
        .direct(mget_direct),
    Command::new("mset", -3, Handler::Data(mset)).flags(Flags::WRITE).keys(PAIRS).direct(mset_direct),
    Command::new("msetnx", -3, Handler::Data(msetnx)).flags(Flags::WRITE).keys(PAIRS),
];

/// Returns a fast command whose only key is its first argument.
pub(crate) const fn on_key(name: &'static str, arity: i32, access: Access, handler: DataHandler) -> Command {
    let flags = if matches!(access, Access::Read) { READ } else { WRITE };
    Command::new(name, arity, Handler::Data(handler)).flags(flags).keys(Keys::first(access))
}

/// Returns the number of operations that found their key, or whose comparison held.
pub(crate) fn count_ok(results: &[Reply]) -> Value {
    Value::count(results.iter().filter(|result| result.code() == Code::Ok).count())
}

fn first_value(results: &[Reply]) -> Value {
    results.first().and_then(|result| result.value.clone()).into()
}

fn get_op(key: &Bytes) -> Kind {
    Kind::Get(Get { key: key.clone(), any_type: false })
}

fn get(overlay: &mut Overlay, args: &[Bytes]) -> Result<Value, Stop> {
    Ok(overlay.get(&args[1])?.into())
}

fn get_direct(args: &[Bytes], _: u64) -> Option<Direct> {
    Some(Direct { ops: vec![get_op(&args[1])], reply: first_value })
}

/// The options of `SET` and `GETEX`.
#[derive(Default)]
struct Options<'a> {
    /// `true` for `XX`, and `false` for `NX`.
    must_exist: Option<bool>,
    returns_old: bool,
    /// Whether `KEEPTTL` or `PERSIST` was given.
    has_ttl_flag: bool,
    time: Option<(TimeForm, &'a Bytes)>,
}

/// The command whose [`Options`] are parsed.
#[derive(Clone, Copy, PartialEq, Eq)]
enum OptionsOf {
    Set,
    GetEx,
}

impl<'a> Options<'a> {
    /// Parses the options. Each may be repeated, and the last time counts.
    fn parse(words: &'a [Bytes], command: OptionsOf) -> Result<Self, Value> {
        const FORMS: [(&str, TimeForm); 4] = [
            ("ex", TimeForm::Seconds),
            ("px", TimeForm::Milliseconds),
            ("exat", TimeForm::UnixSeconds),
            ("pxat", TimeForm::UnixMilliseconds),
        ];
        let is_set = command == OptionsOf::Set;
        let mut options = Self::default();
        let mut words = words.iter();
        while let Some(word) = words.next() {
            let is = |name: &str| word.eq_ignore_ascii_case(name.as_bytes());
            if is_set && (is("nx") || is("xx")) && options.must_exist != Some(is("nx")) {
                options.must_exist = Some(is("xx"));
            } else if is_set && is("get") {
                options.returns_old = true;
            } else if is(if is_set { "keepttl" } else { "persist" }) && options.time.is_none() {
                options.has_ttl_flag = true;
            } else if let Some((_, form)) = FORMS.into_iter().find(|(name, _)| is(name))
                && !options.has_ttl_flag
                && options.time.is_none_or(|(earlier, _)| earlier == form)
                && let Some(amount) = words.next()
            {
                options.time = Some((form, amount));
            } else {
                return Err(error::syntax());
            }
        }
        Ok(options)
    }

    fn expiry(&self, name: &[u8], now_ms: u64) -> Result<Option<Expiry>, Value> {
        self.time.map(|(form, amount)| Expiry::parse_positive(name, amount, form, now_ms)).transpose()
    }
}

fn set(overlay: &mut Overlay, args: &[Bytes]) -> Result<Value, Stop> {
    let key = &args[1];
    let options = Options::parse(&args[3..], OptionsOf::Set)?;
    let expiry = options.expiry(&args[0], overlay.now_ms())?;
    let old = if options.returns_old { Some(Value::from(overlay.get(key)?)) } else { None };
    if let Some(must_exist) = options.must_exist
        && overlay.exists(key)? != must_exist
    {
        return Ok(old.unwrap_or(Value::Null));
    }
    let expiry = if options.has_ttl_flag { overlay.expiry(key)? } else { expiry };
    overlay.put(key, args[2].clone(), expiry)?;
    Ok(old.unwrap_or(Value::OK))
}

fn set_direct(args: &[Bytes], now_ms: u64) -> Option<Direct> {
    let options = Options::parse(&args[3..], OptionsOf::Set).ok().filter(|options| !options.has_ttl_flag)?;
    let expiry = options.expiry(&args[0], now_ms).ok()?;
    let put = || expiry::put(args[1].clone(), args[2].clone(), expiry);
    match (options.must_exist, options.returns_old) {
        (None, false) => Some(Direct { ops: vec![put()], reply: |_| Value::OK }),
        (None, true) => Some(Direct { ops: vec![get_op(&args[1]), put()], reply: first_value }),
        (Some(must_exist), false) => {
            let ttl_ms = expiry.map_or(Some(0), Expiry::relative_ms)?;
            let reply = |results: &[Reply]| {
                if count_ok(results) == Value::Integer(1) { Value::OK } else { Value::Null }
            };
            Some(Direct { ops: vec![put_if(args, Expected::Exists(must_exist), ttl_ms)], reply })
        }
        (Some(_), true) => None,
    }
}

fn put_if(args: &[Bytes], expected: Expected, ttl_ms: u64) -> Kind {
    let key = args[1].clone();
    let new = Some(args[2].clone());
    Kind::CompareAndSet(CompareAndSet { key, expected: Some(expected), new, ttl_ms })
}

fn setnx_direct(args: &[Bytes], _: u64) -> Option<Direct> {
    Some(Direct { ops: vec![put_if(args, Expected::Exists(false), 0)], reply: count_ok })
}

/// `SETEX` and `PSETEX`.
fn setex(overlay: &mut Overlay, args: &[Bytes], form: TimeForm) -> Result<Value, Stop> {
    let expiry = Expiry::parse_positive(&args[0], &args[2], form, overlay.now_ms())?;
    overlay.put(&args[1], args[3].clone(), Some(expiry))?;
    Ok(Value::OK)
}

fn setex_direct(args: &[Bytes], form: TimeForm, now_ms: u64) -> Option<Direct> {
    let expiry = Expiry::parse_positive(&args[0], &args[2], form, now_ms).ok()?;
    let put = expiry::put(args[1].clone(), args[3].clone(), Some(expiry));
    Some(Direct { ops: vec![put], reply: |_| Value::OK })
}

fn getset(overlay: &mut Overlay, args: &[Bytes]) -> Result<Value, Stop> {
    let old = overlay.get(&args[1])?;
    overlay.put(&args[1], args[2].clone(), None)?;
    Ok(old.into())
}

fn getset_direct(args: &[Bytes], _: u64) -> Option<Direct> {
    let put = expiry::put(args[1].clone(), args[2].clone(), None);
    Some(Direct { ops: vec![get_op(&args[1]), put], reply: first_value })
}

fn getdel(overlay: &mut Overlay, args: &[Bytes]) -> Result<Value, Stop> {
    let old = overlay.get(&args[1])?;
    overlay.delete(&args[1])?;
    Ok(old.into())
}

fn getdel_direct(args: &[Bytes], _: u64) -> Option<Direct> {
    let delete = Kind::Delete(Delete { key: args[1].clone() });
    Some(Direct { ops: vec![get_op(&args[1]), delete], reply: first_value })
}

fn getex(overlay: &mut Overlay, args: &[Bytes]) -> Result<Value, Stop> {
    let key = &args[1];
    let options = Options::parse(&args[2..], OptionsOf::GetEx)?;
    let Some(value) = overlay.get(key)? else { return Ok(Value::Null) };
    let expiry = options.expiry(&args[0], overlay.now_ms())?;
    if expiry.is_some() || options.has_ttl_flag && overlay.expiry(key)?.is_some() {
        overlay.expire(key, expiry)?;
    }
    Ok(Value::Bulk(value))
}

fn getex_direct(args: &[Bytes], now_ms: u64) -> Option<Direct> {
    let expiry = Options::parse(&args[2..], OptionsOf::GetEx).ok()?.expiry(&args[0], now_ms).ok()??;
    let expire = expiry::expire(args[1].clone(), Some(expiry));
    Some(Direct { ops: vec![get_op(&args[1]), expire], reply: first_value })
}

fn append(overlay: &mut Overlay, args: &[Bytes]) -> Result<Value, Stop> {
    let key = &args[1];
    let suffix = &args[2];
    let length = overlay.get(key)?.map_or(0, |value| value.len());
    check_value_length(length + suffix.len())?;
    Ok(Value::count(overlay.update(key, |value| value.extend_from_slice(suffix))?))
}

fn append_direct(args: &[Bytes], _: u64) -> Option<Direct> {
    let append = Kind::Append(Append { key: args[1].clone(), suffix: args[2].clone() });
    let reply = |results: &[Reply]| {
        Value::Integer(
            results.first().and_then(|result| i64::try_from(result.length).ok()).unwrap_or_default(),
        )
    };
    Some(Direct { ops: vec![append], reply })
}

fn strlen(overlay: &mut Overlay, args: &[Bytes]) -> Result<Value, Stop> {
    Ok(Value::count(overlay.length(&args[1])?))
}

fn getrange(overlay: &mut Overlay, args: &[Bytes]) -> Result<Value, Stop> {
    let first = error::integer(&args[2])?;
    let last = error::integer(&args[3])?;
    let value = overlay.get(&args[1])?.unwrap_or_default();
    // A negative position counts from the end, and one before the start means the first byte.
    let index = |position: i64| {
        let distance = usize::try_from(position.unsigned_abs()).unwrap_or(usize::MAX);
        if position < 0 { value.len().saturating_sub(distance) } else { distance }
    };
    let range = index(first)..index(last).saturating_add(1).min(value.len());
    let is_empty = range.is_empty() || last < first && first < 0;
    // A slice would keep the whole value alive, although only the slice counts against the connection's
    // memory.
    Ok(Value::Bulk(if is_empty { Bytes::new() } else { Bytes::copy_from_slice(&value[range]) }))
}

fn setrange(overlay: &mut Overlay, args: &[Bytes]) -> Result<Value, Stop> {
    let key = &args[1];
    let part = &args[3];
    let start =
        usize::try_from(error::integer(&args[2])?).map_err(|_| Value::error("ERR offset is out of range"))?;
    if part.is_empty() {
        return strlen(overlay, args);
    }
    let end = start.saturating_add(part.len());
    // A wrong type is reported before a wrong length.
    overlay.get(key)?;
    check_value_length(end)?;
    let length = overlay.update(key, |value| {
        value.resize(end.max(value.len()), 0);
        value[start..end].copy_from_slice(part);
    })?;
    Ok(Value::count(length))
}

/// Whether a command adds its amount or subtracts it.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Sign {
    Plus,
    Minus,
}

fn incr_delta(args: &[Bytes], sign: Sign) -> Result<i64, Value> {
    let amount = args.get(2).map_or(Ok(1), |amount| error::integer(amount))?;
    if sign == Sign::Minus {
        return amount.checked_neg().ok_or_else(|| Value::error("ERR decrement would overflow"));
    }
    Ok(amount)
}

/// `INCR`, `DECR`, `INCRBY` and `DECRBY`.
fn incr(overlay: &mut Overlay, args: &[Bytes], sign: Sign) -> Result<Value, Stop> {
    let key = &args[1];
    let delta = incr_delta(args, sign)?;
    let old = overlay.get(key)?.map_or(Ok(0), |value| error::integer(&value))?;
    let new =
        old.checked_add(delta).ok_or_else(|| Value::error("ERR increment or decrement would overflow"))?;
    let expiry = overlay.expiry(key)?;
    overlay.put(key, new.to_string().into(), expiry)?;
    Ok(Value::Integer(new))
}

fn incr_direct(args: &[Bytes], sign: Sign) -> Option<Direct> {
    let increment = Increment { key: args[1].clone(), delta: incr_delta(args, sign).ok()?, ttl_ms: 0 };
    let reply = |results: &[Reply]| {
        let new = results.first().and_then(|result| error::integer(result.value.as_ref()?).ok());
        new.map_or(Value::Null, Value::Integer)
    };
    Some(Direct { ops: vec![Kind::Increment(increment)], reply })
}

fn incrbyfloat(overlay: &mut Overlay, args: &[Bytes]) -> Result<Value, Stop> {
    let parse =
        |text: &[u8]| LongDouble::parse(text).ok_or_else(|| Value::error("ERR value is not a valid float"));
    let key = &args[1];
    let old = parse(overlay.get(key)?.as_deref().unwrap_or(b"0"))?;
    let delta = parse(&args[2])?;
    let new =
        old.format_sum(&delta).ok_or_else(|| Value::error("ERR increment would produce NaN or Infinity"))?;
    let new = Bytes::from(new);
    let expiry = overlay.expiry(key)?;
    overlay.put(key, new.clone(), expiry)?;
    Ok(Value::Bulk(new))
}

fn mget(overlay: &mut Overlay, args: &[Bytes]) -> Result<Value, Stop> {
    overlay.check_read_limit(&args[1..])?;
    args[1..]
        .iter()
        .map(|key| overlay.get_if_string(key).map(Value::from))
        .collect::<Result<_, _>>()
        .map(Value::Array)
}

/// The store refuses it if a key is a collection, and [`mget`] then serves it.
fn mget_direct(args: &[Bytes], _: u64) -> Option<Direct> {
    let reply = |results: &[Reply]| Value::Array(results.chunks(1).map(first_value).collect());
    Some(Direct { ops: args[1..].iter().map(get_op).collect(), reply })
}

/// Returns the keys and values of `MSET` or `MSETNX`.
fn pairs(args: &[Bytes]) -> Result<&[[Bytes; 2]], Value> {
    match args[1..].as_chunks() {
        (pairs, []) => Ok(pairs),
        _ => Err(error::arity(&String::from_utf8_lossy(&args[0]).to_ascii_lowercase())),
    }
}

fn mset(overlay: &mut Overlay, args: &[Bytes]) -> Result<Value, Stop> {
    pairs(args)?.iter().try_for_each(|[key, value]| overlay.put(key, value.clone(), None))?;
    Ok(Value::OK)
}

fn mset_direct(args: &[Bytes], _: u64) -> Option<Direct> {
    let ops = pairs(args).ok()?.iter().map(|[key, value]| expiry::put(key.clone(), value.clone(), None));
    Some(Direct { ops: ops.collect(), reply: |_| Value::OK })
}

/// `SETNX` and `MSETNX`.
fn msetnx(overlay: &mut Overlay, args: &[Bytes]) -> Result<Value, Stop> {
    for [key, _] in pairs(args)? {
        if overlay.exists(key)? {
            return Ok(Value::Integer(0));
        }
    }
    mset(overlay, args).map(|_| Value::Integer(1))
}
