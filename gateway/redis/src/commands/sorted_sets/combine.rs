//! Unions, intersections and differences of sorted sets. A plain set counts as one whose scores are all 1.

use std::collections::HashMap;

use bytes::Bytes;

use super::{End, Member, SortedSet, decode_score, replace, reply_with_names, reply_with_scores, sort};
use crate::commands::arguments::{self, is};
use crate::commands::{members, sets};
use crate::overlay::entries::gather;
use crate::overlay::{Overlay, Stop, Type};
use crate::resp::error;
use crate::resp::value::Value;

#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Operation {
    Union,
    Intersection,
    Difference,
}

/// What a command does with the result, which decides its options.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Output {
    Reply,
    Store,
    Count,
}

struct Source<'a> {
    key: &'a Bytes,
    kind: Type,
    length: usize,
    weight: f64,
}

impl<'a> Source<'a> {
    fn open(overlay: &mut Overlay, key: &'a Bytes) -> Result<Self, Stop> {
        let (kind, length) = match overlay.type_of(key)? {
            Some(Type::Set) => (Type::Set, overlay.collection(key, Type::Set)?.len()),
            _ => (Type::SortedSet, SortedSet::open(overlay, key)?.len()),
        };
        Ok(Self { key, kind, length, weight: 1.0 })
    }

    /// Returns all members, with weighted scores.
    fn members(&self, overlay: &mut Overlay) -> Result<Vec<Member>, Stop> {
        let mut set = overlay.collection(self.key, self.kind)?;
        let mut members = if self.kind == Type::Set {
            sets::members(&mut set)?.into_iter().map(|name| Member { name, score: 1.0 }).collect()
        } else {
            SortedSet(set).members(0..self.length, End::Min)?
        };
        for member in &mut members {
            member.score = zero_if_nan(member.score * self.weight);
        }
        Ok(members)
    }
}

fn zero_if_nan(score: f64) -> f64 {
    if score.is_nan() { 0.0 } else { score }
}

#[derive(Clone, Copy)]
enum Aggregate {
    Sum,
    Min,
    Max,
}

impl Aggregate {
    fn apply(self, total: f64, score: f64) -> f64 {
        match self {
            Self::Sum => zero_if_nan(total + score),
            Self::Min if score < total => score,
            Self::Max if score > total => score,
            Self::Min | Self::Max => total,
        }
    }
}

struct Query<'a> {
    operation: Operation,
    /// At least one, in the order in which their scores are aggregated.
    sources: Vec<Source<'a>>,
    aggregate: Aggregate,
    with_scores: bool,
    limit: usize,
}

impl<'a> Query<'a> {
    /// Parses the command. As in Redis, a key of the wrong type is reported before a wrong option.
    fn parse(
        overlay: &mut Overlay,
        args: &'a [Bytes],
        operation: Operation,
        output: Output,
    ) -> Result<Self, Stop> {
        let words = &args[if output == Output::Store { 2 } else { 1 }..];
        let Ok(count @ 1..) = usize::try_from(error::integer(&words[0])?) else {
            let name = String::from_utf8_lossy(&args[0]).to_ascii_lowercase();
            return Err(
                Value::error(format!("ERR at least 1 input key is needed for '{name}' command")).into()
            );
        };
        let (keys, options) = words[1..].split_at_checked(count).ok_or_else(error::syntax)?;
        let sources = gather(keys.iter().map(|key| Source::open(overlay, key)))?;
        let mut query =
            Self { operation, sources, aggregate: Aggregate::Sum, with_scores: false, limit: usize::MAX };
        let aggregates = operation != Operation::Difference && output != Output::Count;
        let mut options = options.iter();
        while let Some(option) = options.next() {
            if aggregates && is(option, "weights") && options.len() >= count {
                for (source, weight) in query.sources.iter_mut().zip(options.by_ref().take(count)) {
                    let weight = arguments::parse_double(weight);
                    source.weight = weight.ok_or_else(|| Value::error("ERR weight value is not a float"))?;
                }
            } else if aggregates
                && is(option, "aggregate")
                && let Some(name) = options.next()
            {
                let choices = [("sum", Aggregate::Sum), ("min", Aggregate::Min), ("max", Aggregate::Max)];
                query.aggregate = arguments::choice(name, &choices)?;
            } else if output == Output::Reply && is(option, "withscores") {
                query.with_scores = true;
            } else if output == Output::Count
                && is(option, "limit")
                && let Some(limit) = options.next()
            {
                query.limit = arguments::limit(limit, "ERR LIMIT can't be negative")?;
            } else {
                return Err(error::syntax().into());
            }
        }
        if operation != Operation::Difference {
            // Redis adds in this order too, which decides how sums are rounded.
            query.sources.sort_by_key(|source| source.length);
        }
        Ok(query)
    }

    /// Returns the members of the result in their order.
    fn run(&self, overlay: &mut Overlay) -> Result<Vec<Member>, Stop> {
        let mut members =
            if self.operation == Operation::Union { self.union(overlay)? } else { self.filter(overlay)? };
        sort(&mut members);
        Ok(members)
    }

    fn union(&self, overlay: &mut Overlay) -> Result<Vec<Member>, Stop> {
        let sets = gather(self.sources.iter().map(|source| source.members(overlay)))?;
        let mut totals: HashMap<Bytes, f64> = HashMap::new();
        for Member { name, score } in sets.into_iter().flatten() {
            totals
                .entry(name)
                .and_modify(|total| *total = self.aggregate.apply(*total, score))
                .or_insert(score);
        }
        Ok(totals.into_iter().map(|(name, score)| Member { name, score }).collect())
    }

    /// Looks up the members of the first source in the others, which may therefore have any size.
    fn filter(&self, overlay: &mut Overlay) -> Result<Vec<Member>, Stop> {
        let mut result = self.sources[0].members(overlay)?;
        for source in self.sources[1..].iter().filter(|source| source.length > 0) {
            let mut set = overlay.collection(source.key, source.kind)?;
            let keys = members::prefetch(&mut set, result.iter().map(|member| &member.name))?;
            for (mut member, key) in std::mem::take(&mut result).into_iter().zip(keys) {
                match (set.get(&key)?, self.operation) {
                    (Some(value), Operation::Intersection) => {
                        let score = if source.kind == Type::Set { 1.0 } else { decode_score(&value)? };
                        member.score = self.aggregate.apply(member.score, score * source.weight);
                        result.push(member);
                    }
                    (None, Operation::Difference) => result.push(member),
                    _ => {}
                }
            }
        }
        Ok(result)
    }
}

/// `ZUNION`, `ZINTER` and `ZDIFF`.
pub(super) fn read(overlay: &mut Overlay, args: &[Bytes], operation: Operation) -> Result<Value, Stop> {
    let query = Query::parse(overlay, args, operation, Output::Reply)?;
    query.run(overlay).map(if query.with_scores { reply_with_scores } else { reply_with_names })
}

/// `ZUNIONSTORE`, `ZINTERSTORE` and `ZDIFFSTORE`.
pub(super) fn store(overlay: &mut Overlay, args: &[Bytes], operation: Operation) -> Result<Value, Stop> {
    let members = Query::parse(overlay, args, operation, Output::Store)?.run(overlay)?;
    replace(overlay, &args[1], &members)
}

/// `ZINTERCARD`.
pub(super) fn count(overlay: &mut Overlay, args: &[Bytes]) -> Result<Value, Stop> {
    let query = Query::parse(overlay, args, Operation::Intersection, Output::Count)?;
    Ok(Value::count(query.filter(overlay)?.len().min(query.limit)))
}
