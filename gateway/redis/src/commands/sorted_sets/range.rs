//! The commands on a range of a sorted set. Each kind of range is first turned into a range of ranks.

use std::ops::Range;

use bytes::Bytes;

use super::{
    End, Member, SortedSet, corrupt, encode_score, replace, reply_with_names, reply_with_scores, score_key,
};
use crate::commands::arguments::{self, is};
use crate::overlay::{Overlay, Stop};
use crate::resp::error;
use crate::resp::value::Value;

/// A removal of fewer members is always done in place.
const REBUILD_REMOVED_MIN: usize = 1024;

/// What the bounds of a range are.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum By {
    Rank,
    Score,
    Name,
}

enum Bounds {
    /// The first and the last rank. A negative one counts from the other end.
    Ranks(i64, i64),
    /// Encoded scores.
    Scores(Range<u64>),
    /// `None` comes after all names.
    Names(Range<Option<Vec<u8>>>),
}

impl Bounds {
    fn parse(by: By, min: &[u8], max: &[u8]) -> Result<Self, Value> {
        Ok(match by {
            By::Rank => Self::Ranks(error::integer(min)?, error::integer(max)?),
            By::Score => Self::Scores(score_bound(min, End::Min)?..score_bound(max, End::Max)?),
            By::Name => Self::Names(name_bound(min, End::Min)?..name_bound(max, End::Max)?),
        })
    }

    /// Returns the ranks within the bounds. Bounds that are ranks count from `end`.
    fn ranks(&self, set: &mut SortedSet<'_>, end: End) -> Result<Range<usize>, Stop> {
        let ranks = match self {
            Self::Ranks(first, last) => {
                let ranks = arguments::index_range(*first, *last, set.len());
                end.take(0..set.len(), ranks.start, ranks.len())
            }
            Self::Scores(scores) => {
                let keys = [scores.start, scores.end].map(|score| score_key(score, b""));
                set.0.prefetch(&keys)?;
                set.rank(&keys[0])?..set.rank(&keys[1])?
            }
            Self::Names(names) => {
                rank_of_name(set, names.start.as_deref())?..rank_of_name(set, names.end.as_deref())?
            }
        };
        Ok(if ranks.is_empty() { 0..0 } else { ranks })
    }
}

/// Parses the bound at `end` of a range, and returns it as that of a half-open range of encoded scores.
fn score_bound(text: &[u8], end: End) -> Result<u64, Value> {
    let exclusive = text.strip_prefix(b"(");
    let number = exclusive.unwrap_or(text);
    // Unlike a score, a bound may overflow.
    let rounded = || std::str::from_utf8(number).ok()?.parse::<f64>().ok().filter(|score| !score.is_nan());
    let score = arguments::parse_lenient_double(number).or_else(rounded);
    let score = score.ok_or_else(|| Value::error("ERR min or max is not a float"))?;
    Ok(encode_score(score) + u64::from(exclusive.is_some() == (end == End::Min)))
}

/// Like [`score_bound`], for names.
fn name_bound(text: &[u8], end: End) -> Result<Option<Vec<u8>>, Value> {
    match (text, end) {
        (b"-", _) => Ok(Some(Vec::new())),
        (b"+", _) => Ok(None),
        ([b'[', name @ ..], End::Min) | ([b'(', name @ ..], End::Max) => Ok(Some(name.to_vec())),
        ([b'[' | b'(', name @ ..], _) => Ok(Some([name, b"\0"].concat())),
        _ => Err(Value::error("ERR min or max not valid string range item")),
    }
}

/// Returns the number of members before `name`. Like Redis, it assumes that the names ascend with the ranks.
fn rank_of_name(set: &mut SortedSet<'_>, name: Option<&[u8]>) -> Result<usize, Stop> {
    let Some(name) = name else { return Ok(set.len()) };
    let member_at = |set: &mut SortedSet<'_>, rank: usize| {
        set.members(rank..rank + 1, End::Min)?.pop().ok_or_else(corrupt)
    };
    let mut ranks = 0..set.len();
    // A binary search, until the remaining members have one score. Usually they all have.
    while !ranks.is_empty() {
        let score = member_at(set, ranks.start)?.score;
        if score == member_at(set, ranks.end - 1)?.score {
            return Ok(set.rank(&score_key(encode_score(score), name))?.clamp(ranks.start, ranks.end));
        }
        let middle = ranks.start.midpoint(ranks.end);
        ranks = if &member_at(set, middle)?.name[..] < name {
            middle + 1..ranks.end
        } else {
            ranks.start..middle
        };
    }
    Ok(ranks.start)
}

/// The arguments of `ZRANGE` and its relatives.
struct Query {
    bounds: Bounds,
    end: End,
    offset: usize,
    count: usize,
    with_scores: bool,
}

/// The command whose [`Query`] is parsed.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Form {
    /// `ZRANGE`.
    General,
    /// `ZRANGESTORE`.
    Store,
    /// One whose name gives the kind of bounds and the direction.
    Fixed(By, End),
}

impl Query {
    /// Parses the two bounds and the options.
    fn parse(words: &[Bytes], form: Form) -> Result<Self, Value> {
        let (mut by, mut end) =
            if let Form::Fixed(by, end) = form { (Some(by), Some(end)) } else { (None, None) };
        let mut with_scores = false;
        let mut offset = 0;
        let mut count = -1;
        let mut options = words[2..].iter();
        while let Some(option) = options.next() {
            if is(option, "withscores") && form != Form::Store {
                with_scores = true;
            } else if is(option, "limit")
                && let (Some(first), Some(second)) = (options.next(), options.next())
            {
                offset = error::integer(first)?;
                count = error::integer(second)?;
            } else if is(option, "rev") && end.is_none() {
                end = Some(End::Max);
            } else if by.is_none() {
                by = Some(arguments::choice(option, &[("byscore", By::Score), ("bylex", By::Name)])?);
            } else {
                return Err(error::syntax());
            }
        }
        let by = by.unwrap_or(By::Rank);
        let end = end.unwrap_or(End::Min);
        if by == By::Rank && count != -1 {
            let message =
                "ERR syntax error, LIMIT is only supported in combination with either BYSCORE or BYLEX";
            return Err(Value::error(message));
        }
        if by == By::Name && with_scores {
            return Err(Value::error("ERR syntax error, WITHSCORES not supported in combination with BYLEX"));
        }
        let bounds = if end == End::Max && by != By::Rank {
            Bounds::parse(by, &words[1], &words[0])?
        } else {
            Bounds::parse(by, &words[0], &words[1])?
        };
        // A negative offset skips all members, and a negative count takes all.
        let offset = if by == By::Rank { 0 } else { usize::try_from(offset).unwrap_or(usize::MAX) };
        Ok(Self { bounds, end, offset, count: usize::try_from(count).unwrap_or(usize::MAX), with_scores })
    }

    fn run(&self, overlay: &mut Overlay, key: &Bytes) -> Result<Vec<Member>, Stop> {
        let mut set = SortedSet::open(overlay, key)?;
        let ranks = self.bounds.ranks(&mut set, self.end)?;
        set.members(self.end.take(ranks, self.offset, self.count), self.end)
    }
}

/// `ZRANGE`, `ZREVRANGE`, `ZRANGEBYSCORE`, `ZREVRANGEBYSCORE`, `ZRANGEBYLEX` and `ZREVRANGEBYLEX`.
pub(super) fn read(overlay: &mut Overlay, args: &[Bytes], form: Form) -> Result<Value, Stop> {
    let query = Query::parse(&args[2..], form)?;
    query.run(overlay, &args[1]).map(if query.with_scores { reply_with_scores } else { reply_with_names })
}

/// `ZRANGESTORE`.
pub(super) fn store(overlay: &mut Overlay, args: &[Bytes]) -> Result<Value, Stop> {
    let members = Query::parse(&args[3..], Form::Store)?.run(overlay, &args[2])?;
    replace(overlay, &args[1], &members)
}

/// `ZCOUNT` and `ZLEXCOUNT`.
pub(super) fn count(overlay: &mut Overlay, args: &[Bytes], by: By) -> Result<Value, Stop> {
    let bounds = Bounds::parse(by, &args[2], &args[3])?;
    Ok(Value::count(bounds.ranks(&mut SortedSet::open(overlay, &args[1])?, End::Min)?.len()))
}

/// `ZREMRANGEBYRANK`, `ZREMRANGEBYSCORE` and `ZREMRANGEBYLEX`.
pub(super) fn remove(overlay: &mut Overlay, args: &[Bytes], by: By) -> Result<Value, Stop> {
    let bounds = Bounds::parse(by, &args[2], &args[3])?;
    let mut set = SortedSet::open(overlay, &args[1])?;
    let ranks = bounds.ranks(&mut set, End::Min)?;
    let count = ranks.len();
    let length = set.len();
    if count < REBUILD_REMOVED_MIN || count <= length / 2 {
        set.remove(ranks, End::Min)?;
    } else {
        // A new set of the remaining members needs none of the pages of the removed ones.
        let mut kept = set.members(0..ranks.start, End::Min)?;
        kept.extend(set.members(ranks.end..length, End::Min)?);
        set.0.clear()?;
        kept.iter().try_for_each(|member| set.put(member))?;
    }
    Ok(Value::count(count))
}
