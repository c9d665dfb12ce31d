//! The commands on sorted sets.
//!
//! Each member has two entries in the collection's tree. Those of the first kind make up the first half of
//! the ranks, so a member's rank is that of its second entry, less the number of members.
//!
//! ```text
//!   key                   value
//!   'm' hash(6) member    score(8)
//!   's' score(8) member
//! ```

mod combine;
mod range;

use std::ops::Range;

use bytes::Bytes;

use self::combine::Operation;
use self::range::{By, Form};
use super::arguments::parse_timeout_seconds;
use super::arguments::{self, is};
use super::members;
use super::strings::{WRITE, on_key};
use super::table::{Access, Command, DataHandler, Flags, Handler, Keys};
use crate::overlay::entries::{Entry, corrupt};
use crate::overlay::{Collection, Overlay, Stop, Type};
use crate::resp::error;
use crate::resp::value::{Value, format_double};

pub(crate) const COMMANDS: &[Command] = &[
    on_key("zadd", -4, Access::ReadWrite, |overlay, args| zadd(overlay, args, AddOptions::empty())),
    on_key("zincrby", 4, Access::ReadWrite, |overlay, args| zadd(overlay, args, AddOptions::INCR)),
    on_key("zrem", -3, Access::ReadWrite, zrem),
    on_key("zcard", 2, Access::Read, zcard),
    on_key("zscore", 3, Access::Read, zscore),
    on_key("zmscore", -3, Access::Read, zmscore),
    on_key("zrank", -3, Access::Read, |overlay, args| zrank(overlay, args, End::Min)),
    on_key("zrevrank", -3, Access::Read, |overlay, args| zrank(overlay, args, End::Max)),
    on_key("zcount", 4, Access::Read, |overlay, args| range::count(overlay, args, By::Score)),
    on_key("zlexcount", 4, Access::Read, |overlay, args| range::count(overlay, args, By::Name)),
    slow_read("zrandmember", -2, zrandmember),
    slow_read("zscan", -3, zscan),
    slow_read("zrange", -4, |overlay, args| range::read(overlay, args, Form::General)),
    slow_read("zrevrange", -4, |overlay, args| range::read(overlay, args, Form::Fixed(By::Rank, End::Max))),
    slow_read("zrangebyscore", -4, |overlay, args| {
        range::read(overlay, args, Form::Fixed(By::Score, End::Min))
    }),
    slow_read("zrevrangebyscore", -4, |overlay, args| {
        range::read(overlay, args, Form::Fixed(By::Score, End::Max))
    }),
    slow_read("zrangebylex", -4, |overlay, args| range::read(overlay, args, Form::Fixed(By::Name, End::Min))),
    slow_read("zrevrangebylex", -4, |overlay, args| {
        range::read(overlay, args, Form::Fixed(By::Name, End::Max))
    }),
    slow_write("zrangestore", -5, range::store).keys(Keys::Range {
        first: 1,
        last: 2,
        step: 1,
        access: Access::Store,
    }),
    slow_write("zremrangebyrank", 4, |overlay, args| range::remove(overlay, args, By::Rank)),
    slow_write("zremrangebyscore", 4, |overlay, args| range::remove(overlay, args, By::Score)),
    slow_write("zremrangebylex", 4, |overlay, args| range::remove(overlay, args, By::Name)),
    on_key("zpopmin", -2, Access::ReadWrite, |overlay, args| zpop(overlay, args, End::Min)),
    on_key("zpopmax", -2, Access::ReadWrite, |overlay, args| zpop(overlay, args, End::Max)),
    blocking_pop("bzpopmin", |overlay, args| bzpop(overlay, args, End::Min)),
    blocking_pop("bzpopmax", |overlay, args| bzpop(overlay, args, End::Max)),
    slow_write("zmpop", -4, |overlay, args| zmpop(overlay, &args[1..], None))
        .keys(Keys::Counted { at: 1, access: Access::ReadWrite }),
    slow_write("bzmpop", -5, |overlay, args| zmpop(overlay, &args[2..], Some(&args[1])))
        .flags(Flags::WRITE.union(Flags::BLOCKING))
        .keys(Keys::Counted { at: 2, access: Access::ReadWrite }),
    combining("zunion", |overlay, args| combine::read(overlay, args, Operation::Union)),
    combining("zinter", |overlay, args| combine::read(overlay, args, Operation::Intersection)),
    combining("zdiff", |overlay, args| combine::read(overlay, args, Operation::Difference)),
    combining("zintercard", combine::count),
    storing("zunionstore", |overlay, args| combine::store(overlay, args, Operation::Union)),
    storing("zinterstore", |overlay, args| combine::store(overlay, args, Operation::Intersection)),
    storing("zdiffstore", |overlay, args| combine::store(overlay, args, Operation::Difference)),
];

const fn slow_read(name: &'static str, arity: i32, run: DataHandler) -> Command {
    on_key(name, arity, Access::Read, run).flags(Flags::READONLY)
}

const fn slow_write(name: &'static str, arity: i32, run: DataHandler) -> Command {
    on_key(name, arity, Access::ReadWrite, run).flags(Flags::WRITE)
}

const fn blocking_pop(name: &'static str, run: DataHandler) -> Command {
    let keys = Keys::Range { first: 1, last: -2, step: 1, access: Access::ReadWrite };
    Command::new(name, -3, Handler::Data(run)).flags(WRITE.union(Flags::BLOCKING)).keys(keys)
}

const fn combining(name: &'static str, run: DataHandler) -> Command {
    slow_read(name, -3, run).keys(Keys::Counted { at: 1, access: Access::Read })
}

const fn storing(name: &'static str, run: DataHandler) -> Command {
    slow_write(name, -4, run).keys(Keys::Counted { at: 2, access: Access::Store })
}

const SCORE_TAG: &[u8] = b"s";
const SCORE_BYTES: usize = 8;
const SIGN_BIT: u64 = 1 << 63;

/// Returns an integer that sorts as `score` does. Both zeros give the same.
fn encode_score(score: f64) -> u64 {
    if score < 0.0 { !score.to_bits() } else { score.to_bits() | SIGN_BIT }
}

/// Reads the score at the start of `bytes`.
pub(super) fn decode_score(bytes: &[u8]) -> Result<f64, Stop> {
    let bits = u64::from_be_bytes(*bytes.first_chunk().ok_or_else(corrupt)?);
    Ok(f64::from_bits(if bits & SIGN_BIT == 0 { !bits } else { bits ^ SIGN_BIT }))
}

fn score_key(encoded_score: u64, name: &[u8]) -> Bytes {
    [SCORE_TAG, &encoded_score.to_be_bytes(), name].concat().into()
}

struct Member {
    name: Bytes,
    score: f64,
}

impl Member {
    fn from_score_key(key: &Bytes) -> Result<Self, Stop> {
        let score = decode_score(key.strip_prefix(SCORE_TAG).ok_or_else(corrupt)?)?;
        Ok(Self { name: key.slice(SCORE_TAG.len() + SCORE_BYTES..), score })
    }

    fn score_key(&self) -> Bytes {
        score_key(encode_score(self.score), &self.name)
    }

    fn into_values(self) -> [Value; 2] {
        [Value::Bulk(self.name), Value::Double(self.score)]
    }
}

fn sort(members: &mut [Member]) {
    members.sort_unstable_by(|a, b| (encode_score(a.score), &a.name).cmp(&(encode_score(b.score), &b.name)));
}

fn reply_with_scores(members: Vec<Member>) -> Value {
    Value::Pairs(members.into_iter().map(|member| member.into_values().into()).collect())
}

fn reply_with_names(members: Vec<Member>) -> Value {
    Value::Array(members.into_iter().map(|member| Value::Bulk(member.name)).collect())
}

/// The end of a sorted set from which a command counts.
#[derive(Clone, Copy, PartialEq, Eq)]
enum End {
    Min,
    Max,
}

impl End {
    /// Returns up to `count` of `ranks`, after skipping `offset` of them from this end.
    fn take(self, ranks: Range<usize>, offset: usize, count: usize) -> Range<usize> {
        let offset = offset.min(ranks.len());
        let count = count.min(ranks.len() - offset);
        match self {
            Self::Min => ranks.start + offset..ranks.start + offset + count,
            Self::Max => ranks.end - offset - count..ranks.end - offset,
        }
    }
}

/// A sorted set on the overlay. Ranks count members from the lowest score.
struct SortedSet<'a>(Collection<'a>);

impl<'a> SortedSet<'a> {
    fn open(overlay: &'a mut Overlay, key: &Bytes) -> Result<Self, Stop> {
        overlay.collection(key, Type::SortedSet).map(Self)
    }

    fn len(&self) -> usize {
        self.0.len().saturating_sub(self.stale_count()) / 2
    }

    /// Returns the number of entries that [`Self::remove`] has left behind. It is 0 in a run that can commit.
    fn stale_count(&self) -> usize {
        self.0.header().first_chunk().map_or(0, |count| usize::from_be_bytes(*count))
    }

    /// Returns the rank in the tree of the first [`score_key`].
    fn start(&self) -> usize {
        self.0.len() - self.len()
    }

    fn score(&mut self, name: &[u8]) -> Result<Option<f64>, Stop> {
        self.0.get(&members::key(name))?.map(|value| decode_score(&value)).transpose()
    }

    /// Returns the number of members whose [`score_key`] is below `key`.
    fn rank(&mut self, key: &[u8]) -> Result<usize, Stop> {
        self.0.rank(key)?.checked_sub(self.start()).ok_or_else(corrupt)
    }

    /// Returns the members with `ranks`, beginning with the one nearest to `end`.
    fn members(&mut self, ranks: Range<usize>, end: End) -> Result<Vec<Member>, Stop> {
        let start = self.start();
        let mut entries = self.0.entries(start + ranks.start..start + ranks.end)?;
        if end == End::Max {
            entries.reverse();
        }
        entries.iter().map(|entry| Member::from_score_key(&entry.key)).collect()
    }

    /// Loads both entries of those of `names` that exist, and returns the keys of these entries.
    fn find<'n>(&mut self, names: impl Iterator<Item = &'n Bytes>) -> Result<Vec<Bytes>, Stop> {
        let keys = members::prefetch(&mut self.0, names)?;
        let mut found = Vec::new();
        for key in keys {
            if let Some(score) = self.0.get(&key)? {
                found.extend([score_key(encode_score(decode_score(&score)?), &members::name(&key)), key]);
            }
        }
        self.0.prefetch(&found)?;
        Ok(found)
    }

    /// Adds `member`, or changes its score.
    fn put(&mut self, member: &Member) -> Result<(), Stop> {
        let key = member.score_key();
        let score = key.slice(SCORE_TAG.len()..SCORE_TAG.len() + SCORE_BYTES);
        if let Some(old) = self.0.insert(members::key(&member.name), score)? {
            self.0.remove(&[SCORE_TAG, &old, &member.name].concat())?;
        }
        self.0.insert(key, Bytes::new()).map(drop)
    }

    /// Removes the members with `ranks`, and returns them like [`Self::members`].
    fn remove(&mut self, ranks: Range<usize>, end: End) -> Result<Vec<Member>, Stop> {
        let removed = self.members(ranks.clone(), end)?;
        let keys = members::prefetch(&mut self.0, removed.iter().map(|member| &member.name));
        let start = self.start();
        self.0.remove_range(start + ranks.start..start + ranks.end)?;
        if matches!(keys, Err(Stop::Missing)) {
            // This run will be discarded. Its later pops must see the next members, whose names are on other
            // pages, or each of them would need a load of its own.
            let stale_count = self.stale_count().saturating_add(removed.len());
            self.0.set_header(Bytes::copy_from_slice(&stale_count.to_be_bytes()))?;
        }
        keys?.iter().try_for_each(|key| self.0.remove(key).map(drop))?;
        Ok(removed)
    }
}

/// Returns the names of the members of `set` that have `ranks`.
pub(crate) fn names(set: Collection<'_>, ranks: Range<usize>) -> Result<Vec<Bytes>, Stop> {
    Ok(SortedSet(set).members(ranks, End::Min)?.into_iter().map(|member| member.name).collect())
}

/// Replaces `key`, whatever its type, by a sorted set of `members`. Returns their number.
fn replace(overlay: &mut Overlay, key: &Bytes, members: &[Member]) -> Result<Value, Stop> {
    overlay.delete(key)?;
    let mut set = SortedSet::open(overlay, key)?;
    members.iter().try_for_each(|member| set.put(member))?;
    Ok(Value::count(members.len()))
}

bitflags::bitflags! {
    /// The options of `ZADD`, by their names in the command.
    #[derive(Clone, Copy)]
    struct AddOptions: u8 {
        const NX = 1;
        const XX = 1 << 1;
        const GT = 1 << 2;
        const LT = 1 << 3;
        const CH = 1 << 4;
        const INCR = 1 << 5;
    }
}

impl AddOptions {
    /// Adds the options at the start of `words`, and returns the members that follow.
    fn parse(&mut self, mut words: &[Bytes]) -> Result<Vec<Member>, Value> {
        while let [word, rest @ ..] = words
            && let Some((_, option)) = Self::all().iter_names().find(|(name, _)| is(word, name))
        {
            self.insert(option);
            words = rest;
        }
        let (pairs @ [_, ..], []) = words.as_chunks::<2>() else { return Err(error::syntax()) };
        if self.contains(Self::NX | Self::XX) {
            return Err(Value::error("ERR XX and NX options at the same time are not compatible"));
        }
        if self.intersection(Self::NX | Self::GT | Self::LT).iter().count() > 1 {
            return Err(Value::error("ERR GT, LT, and/or NX options at the same time are not compatible"));
        }
        if self.contains(Self::INCR) && pairs.len() > 1 {
            return Err(Value::error("ERR INCR option supports a single increment-element pair"));
        }
        let member = |[score, name]: &[Bytes; 2]| {
            Some(Member { name: name.clone(), score: arguments::parse_double(score)? })
        };
        let members: Option<_> = pairs.iter().map(member).collect();
        members.ok_or_else(|| Value::error("ERR value is not a valid float"))
    }

    /// Returns the new score of a member, or `None` if the options leave it alone.
    fn apply(self, old: Option<f64>, given: f64) -> Result<Option<f64>, Value> {
        let Some(old) = old else { return Ok((!self.contains(Self::XX)).then_some(given)) };
        if self.contains(Self::NX) {
            return Ok(None);
        }
        let new = if self.contains(Self::INCR) { old + given } else { given };
        if new.is_nan() {
            return Err(Value::error("ERR resulting score is not a number (NaN)"));
        }
        let is_refused = self.contains(Self::GT) && new <= old || self.contains(Self::LT) && new >= old;
        Ok((!is_refused).then_some(new))
    }
}

/// `ZADD` and `ZINCRBY`.
fn zadd(overlay: &mut Overlay, args: &[Bytes], mut options: AddOptions) -> Result<Value, Stop> {
    let given = options.parse(&args[2..])?;
    let mut set = SortedSet::open(overlay, &args[1])?;
    // Neither search waits for the pages of the other.
    let new_scores = set.0.prefetch(given.iter().map(Member::score_key));
    set.find(given.iter().map(|member| &member.name)).and(new_scores)?;
    let mut count = 0;
    let mut last_score = Value::Null;
    for Member { name, score } in given {
        let old = set.score(&name)?;
        let Some(score) = options.apply(old, score)? else { continue };
        last_score = Value::Double(score);
        if old != Some(score) {
            set.put(&Member { name, score })?;
            count += usize::from(old.is_none() || options.contains(AddOptions::CH));
        }
    }
    Ok(if options.contains(AddOptions::INCR) { last_score } else { Value::count(count) })
}

fn zrem(overlay: &mut Overlay, args: &[Bytes]) -> Result<Value, Stop> {
    let mut set = SortedSet::open(overlay, &args[1])?;
    let length = set.len();
    for key in set.find(args[2..].iter())? {
        set.0.remove(&key)?;
    }
    Ok(Value::count(length - set.len()))
}

fn zcard(overlay: &mut Overlay, args: &[Bytes]) -> Result<Value, Stop> {
    Ok(Value::count(SortedSet::open(overlay, &args[1])?.len()))
}

fn zscore(overlay: &mut Overlay, args: &[Bytes]) -> Result<Value, Stop> {
    Ok(SortedSet::open(overlay, &args[1])?.score(&args[2])?.map_or(Value::Null, Value::Double))
}

fn zmscore(overlay: &mut Overlay, args: &[Bytes]) -> Result<Value, Stop> {
    let mut set = SortedSet::open(overlay, &args[1])?;
    members::prefetch(&mut set.0, &args[2..])?;
    let scores = args[2..].iter().map(|name| Ok(set.score(name)?.map_or(Value::Null, Value::Double)));
    scores.collect::<Result<_, Stop>>().map(Value::Array)
}

/// `ZRANK` and `ZREVRANK`.
fn zrank(overlay: &mut Overlay, args: &[Bytes], end: End) -> Result<Value, Stop> {
    let with_score = match &args[3..] {
        [] => false,
        [option] => arguments::choice(option, &[("withscore", true)])?,
        _ => return Err(error::arity(if end == End::Min { "zrank" } else { "zrevrank" }).into()),
    };
    let mut set = SortedSet::open(overlay, &args[1])?;
    let Some(score) = set.score(&args[2])? else {
        return Ok(if with_score { Value::NullArray } else { Value::Null });
    };
    let rank = set.rank(&score_key(encode_score(score), &args[2]))?;
    let rank = Value::count(end.take(0..set.len(), rank, 1).start);
    Ok(if with_score { Value::Array(vec![rank, Value::Double(score)]) } else { rank })
}

fn zrandmember(overlay: &mut Overlay, args: &[Bytes]) -> Result<Value, Stop> {
    members::random(overlay, args, Type::SortedSet, |entry| decode_score(&entry.value).map(Value::Double))
}

fn zscan(overlay: &mut Overlay, args: &[Bytes]) -> Result<Value, Stop> {
    members::scan(overlay, args, Type::SortedSet, |entries| {
        let member = |entry: &Entry| {
            Ok(Member { name: members::name(&entry.key), score: decode_score(&entry.value)? })
        };
        let mut members = entries.iter().map(member).collect::<Result<Vec<_>, Stop>>()?;
        sort(&mut members);
        let values = |member: Member| [Value::Bulk(member.name), Value::bulk(format_double(member.score))];
        Ok(members.into_iter().flat_map(values).collect())
    })
}

fn pop(overlay: &mut Overlay, key: &Bytes, end: End, count: usize) -> Result<Vec<Member>, Stop> {
    let mut set = SortedSet::open(overlay, key)?;
    set.remove(end.take(0..set.len(), 0, count), end)
}

/// `ZPOPMIN` and `ZPOPMAX`.
fn zpop(overlay: &mut Overlay, args: &[Bytes], end: End) -> Result<Value, Stop> {
    let key = &args[1];
    match &args[2..] {
        [] => {
            Ok(Value::Array(pop(overlay, key, end, 1)?.into_iter().flat_map(Member::into_values).collect()))
        }
        [count] => pop(overlay, key, end, arguments::count(count)?).map(reply_with_scores),
        _ => Err(error::syntax().into()),
    }
}

/// `BZPOPMIN` and `BZPOPMAX`.
fn bzpop(overlay: &mut Overlay, args: &[Bytes], end: End) -> Result<Value, Stop> {
    let (timeout, keys) = args[1..].split_last().ok_or_else(error::syntax)?;
    let timeout = parse_timeout_seconds(timeout, overlay.now_ms())?;
    for key in keys {
        if let Some(member) = pop(overlay, key, end, 1)?.pop() {
            let [name, score] = member.into_values();
            return Ok(Value::Array(vec![Value::Bulk(key.clone()), name, score]));
        }
    }
    overlay.would_block(keys, Type::SortedSet, timeout, None);
    Ok(Value::NullArray)
}

/// `ZMPOP`, and with a timeout `BZMPOP`. `words` begins with the number of keys.
fn zmpop(overlay: &mut Overlay, words: &[Bytes], timeout: Option<&Bytes>) -> Result<Value, Stop> {
    let (keys, end, count) = arguments::multi_pop(words, &[("min", End::Min), ("max", End::Max)])?;
    let timeout = timeout.map(|timeout| parse_timeout_seconds(timeout, overlay.now_ms())).transpose()?;
    for key in keys {
        let popped = pop(overlay, key, end, count)?;
        if !popped.is_empty() {
            let pairs = popped.into_iter().map(|member| Value::Array(member.into_values().into()));
            return Ok(Value::Array(vec![Value::Bulk(key.clone()), Value::Array(pairs.collect())]));
        }
    }
    if let Some(timeout) = timeout {
        overlay.would_block(keys, Type::SortedSet, timeout, None);
    }
    Ok(Value::NullArray)
}
