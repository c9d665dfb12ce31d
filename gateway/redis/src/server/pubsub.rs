//! The commands that subscribe to channels, and `PUBSUB`.

use std::sync::Arc;

use bytes::Bytes;
use flotilla_proto::redis_v1::CountRequest;
use flotilla_proto::redis_v1::Namespace::{self, Channel, Pattern, ShardChannel};

use super::answer;
use super::connection_state::ConnectionState;
use crate::commands::table::{Command, Flags, Handler, Request};
use crate::execution::pubsub::{Subscriber, push_kind};
use crate::resp::error::OutcomeUnknown;
use crate::resp::value::{Protocol, Value};

const CONTROL: Flags = Flags::PUBSUB.union(Flags::NOSCRIPT);

pub(crate) const COMMANDS: &[Command] = &[
    control("subscribe", -2, |state, args| subscribe(state, Channel, args)),
    control("psubscribe", -2, |state, args| subscribe(state, Pattern, args)),
    control("ssubscribe", -2, |state, args| subscribe(state, ShardChannel, args)),
    control("unsubscribe", -1, |state, args| unsubscribe(state, Channel, args)),
    control("punsubscribe", -1, |state, args| unsubscribe(state, Pattern, args)),
    control("sunsubscribe", -1, |state, args| unsubscribe(state, ShardChannel, args)),
    Command::new("pubsub", -2, Handler::Subcommands(SUBCOMMANDS)).flags(Flags::NOSCRIPT),
];

// A transaction holds all of its replies at once, and a list of channels can have megabytes.
const SUBCOMMANDS: &[Command] = &[
    Command::new("pubsub|channels", -2, Handler::Async(|it, args| Box::pin(list(it, Channel, args))))
        .flags(CONTROL.union(Flags::NO_MULTI)),
    Command::new(
        "pubsub|shardchannels",
        -2,
        Handler::Async(|it, args| Box::pin(list(it, ShardChannel, args))),
    )
    .flags(CONTROL.union(Flags::NO_MULTI)),
    Command::new("pubsub|numpat", 2, Handler::Async(|it, args| Box::pin(list(it, Pattern, args))))
        .flags(CONTROL),
    Command::new("pubsub|numsub", -2, Handler::Async(|it, args| Box::pin(count(it, Channel, args))))
        .flags(CONTROL),
    Command::new(
        "pubsub|shardnumsub",
        -2,
        Handler::Async(|it, args| Box::pin(count(it, ShardChannel, args))),
    )
    .flags(CONTROL),
    Command::new("pubsub|help", 2, Handler::Data(|_, _| Ok(Value::help(HELP)))),
];
const HELP: &str = "PUBSUB <subcommand> [<argument> ...]. Subcommands are:
CHANNELS [<pattern>]
NUMPAT
NUMSUB [<channel> ...]
SHARDCHANNELS [<pattern>]
SHARDNUMSUB [<channel> ...]";

const fn control(
    name: &'static str,
    arity: i32,
    handler: fn(&mut ConnectionState, &[Bytes]) -> Value,
) -> Command {
    Command::new(name, arity, Handler::Stateful(handler)).flags(CONTROL)
}

/// Returns the reply to `request` if subscriptions change it. In RESP2, a client could not tell most replies
/// from messages.
pub(crate) fn reply_while_subscribed(state: &ConnectionState, request: &Request) -> Option<Value> {
    if state.protocol() != Protocol::Resp2 || !state.record().is_subscribed() {
        return None;
    }
    match (request.command.name, &request.args[1..]) {
        ("ping", text @ ([] | [_])) => Some(Value::Array(vec![
            Value::bulk("pong"),
            Value::Bulk(text.first().cloned().unwrap_or_default()),
        ])),
        ("ping" | "quit" | "reset", _) => None,
        (name, _) if name.ends_with("subscribe") => None,
        (name, _) => Some(Value::error(format!(
            "ERR Can't execute '{name}': only (P|S)SUBSCRIBE / (P|S)UNSUBSCRIBE / PING / QUIT / RESET are \
             allowed in this context"
        ))),
    }
}

fn confirmation(
    subscriber: &Subscriber,
    namespace: Namespace,
    event: &'static str,
    name: Option<Bytes>,
) -> Value {
    let [channels, patterns, shard_channels] = subscriber.counts();
    let count = if namespace == ShardChannel { shard_channels } else { channels + patterns };
    Value::Push(vec![push_kind(namespace, event), name.into(), Value::count(count)])
}

fn subscriber(state: &ConnectionState) -> &Arc<Subscriber> {
    state.record().subscriber.get_or_init(|| {
        let subscriber = Subscriber::new(
            state.executor().gateway(),
            state.record().id,
            state.caller().clone(),
            state.killed(),
            state.server().metrics.disconnected_subscribers.clone(),
        );
        Arc::new(subscriber)
    })
}

fn subscribe(state: &ConnectionState, namespace: Namespace, args: &[Bytes]) -> Value {
    let subscriber = subscriber(state);
    let subscriptions = state.executor().outbox().subscriptions();
    let topics = match subscriptions.prepare(subscriber, &state.call(), namespace, &args[1..]) {
        Ok(topics) => topics,
        Err(reply) => return reply,
    };
    let confirmations = topics.into_iter().map(|topic| {
        let name = topic.name.clone();
        subscriptions.add(subscriber, topic);
        confirmation(subscriber, namespace, "subscribe", Some(name))
    });
    Value::Replies(confirmations.collect())
}

fn unsubscribe(state: &ConnectionState, namespace: Namespace, args: &[Bytes]) -> Value {
    let subscriber = subscriber(state);
    let names = if args.len() > 1 { args[1..].to_vec() } else { subscriber.names(namespace) };
    if names.is_empty() {
        return confirmation(subscriber, namespace, "unsubscribe", None);
    }
    let confirmations = names.into_iter().map(|name| {
        state.executor().outbox().subscriptions().remove(subscriber, namespace, &name);
        confirmation(subscriber, namespace, "unsubscribe", Some(name))
    });
    Value::Replies(confirmations.collect())
}

/// Ends all subscriptions of a connection, without confirmations.
pub(crate) fn unsubscribe_all(state: &ConnectionState) {
    let Some(subscriber) = state.record().subscriber.get() else { return };
    for namespace in [Channel, Pattern, ShardChannel] {
        for name in subscriber.names(namespace) {
            state.executor().outbox().subscriptions().remove(subscriber, namespace, &name);
        }
    }
}

/// Lists the channels that the caller may read, or counts the patterns.
async fn list(
    state: &mut ConnectionState,
    namespace: Namespace,
    args: &[Bytes],
) -> Result<Value, OutcomeUnknown> {
    if args.len() > 3 {
        return Ok(Value::error(format!(
            "ERR unknown subcommand or wrong number of arguments for '{}'. Try PUBSUB HELP.",
            args[1].escape_ascii()
        )));
    }
    let pattern = args.get(2).cloned().unwrap_or(Bytes::from_static(b"*"));
    let request = CountRequest { namespace: namespace.into(), names: Vec::new(), pattern };
    let prefixes = state.caller().readable_prefixes(0).unwrap_or_default();
    let is_readable = |name: &Bytes| prefixes.iter().any(|prefix| name.starts_with(prefix));
    let outbox = state.executor().outbox().clone();
    Ok(match outbox.count(&request).await {
        Ok(counts) if namespace == Pattern => Value::count(counts.into_keys().filter(is_readable).count()),
        Ok(counts) => Value::Array(counts.into_keys().filter(is_readable).map(Value::Bulk).collect()),
        Err(reply) => reply,
    })
}

async fn count(
    state: &mut ConnectionState,
    namespace: Namespace,
    args: &[Bytes],
) -> Result<Value, OutcomeUnknown> {
    let names = &args[2..];
    let request = CountRequest { namespace: namespace.into(), names: names.to_vec(), pattern: Bytes::new() };
    let outbox = state.executor().outbox().clone();
    Ok(answer(outbox.count(&request).await.map(|counts| {
        let pair = |name: &Bytes| [Value::Bulk(name.clone()), Value::count(*counts.get(name).unwrap_or(&0))];
        Value::Array(names.iter().flat_map(pair).collect())
    })))
}
