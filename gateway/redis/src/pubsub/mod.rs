//! Pub/sub. Messages bypass the Raft logs, and arrive at most once.
//!
//! ```text
//!   PUBLISH --> overlay --commit--> Outbox ==every node==> Subscriptions --> Subscriber --> socket
//! ```
//!
//! `PUBLISH` only records its message on the overlay, because a run may be repeated or fail. The executor
//! passes the message to the [`Outbox`] after the commit, and replies once the nodes have counted its
//! receivers. So a subscription that was confirmed on any node gets every later message.
//!
//! Only a closed connection tells a Redis client that it has missed messages. A node therefore disconnects a
//! subscriber rather than skip a message.

mod outbox;
mod subscriber;
mod subscriptions;

use std::collections::BTreeMap;
use std::sync::Arc;

use bytes::Bytes;
use flotilla_proto::redis_v1::Namespace::{self, Channel, Pattern, ShardChannel};
use flotilla_proto::redis_v1::{CountRequest, Publication};
use flotilla_server::auth::{Caller, Permission};
use flotilla_types::limits::KEY_BYTES_MAX;

pub(crate) use self::outbox::Outbox;
pub(crate) use self::subscriber::Subscriber;
pub(crate) use self::subscriptions::Subscriptions;
use crate::batch::{AtomicBatch, BatchOutcome, reply_bytes};
use crate::command::{self, Command, Flags, Handler, Request};
use crate::connection_state::ConnectionState;
use crate::error::{self, OutcomeUnknown};
use crate::overlay::{Overlay, Stop};
use crate::server::sentinel::SWITCH_CHANNEL;
use crate::value::{Protocol, Value};

/// The memory that a queued message takes besides its channel and its payload.
const MESSAGE_OVERHEAD_BYTES: usize = 128;

const PUBLISH: Flags = Flags::PUBSUB.union(Flags::FAST);
const CONTROL: Flags = Flags::PUBSUB.union(Flags::NOSCRIPT);

pub(crate) const COMMANDS: &[Command] = &[
    Command::new("publish", 3, Handler::Data(|it, args| publish(it, Channel, args))).flags(PUBLISH),
    Command::new("spublish", 3, Handler::Data(|it, args| publish(it, ShardChannel, args))).flags(PUBLISH),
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

/// Checks the sizes in a pub/sub command, and that `caller` may use its channels. A channel needs the
/// permission of a key of that name in database 0. Patterns are authorized once they are compiled.
///
/// # Errors
/// Returns the error reply if not.
pub(crate) fn check(Request { command, args }: &Request, caller: &Caller) -> Result<(), Value> {
    let (names, permission) = match command.name {
        "publish" if args[1] == SWITCH_CHANNEL => {
            let message = format!("ERR only a sentinel publishes to {SWITCH_CHANNEL}: use another channel");
            return Err(Value::error(message));
        }
        "publish" | "spublish" => {
            command::check_value_length(args[2].len())?;
            (&args[1..2], Some(Permission::Write))
        }
        "subscribe" | "ssubscribe" => (&args[1..], Some(Permission::Read)),
        "pubsub|numsub" | "pubsub|shardnumsub" => (&args[2..], Some(Permission::Read)),
        _ => (&args[1..], None),
    };
    names.iter().try_for_each(|name| match permission {
        _ if name.len() > KEY_BYTES_MAX => Err(Value::error(format!(
            "ERR the name is {} bytes: channels and patterns may have up to {KEY_BYTES_MAX} bytes",
            name.len()
        ))),
        Some(Permission::Read) if command.name == "subscribe" && name == SWITCH_CHANNEL => Ok(()),
        Some(permission) => caller.check_key(permission, name).map_err(error::reply),
        None => Ok(()),
    })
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

/// Returns the first element of a push, such as `pmessage` for the `event` `message`.
fn push_kind(namespace: Namespace, event: &'static str) -> Value {
    match namespace {
        Channel => Value::bulk(event),
        Pattern => Value::bulk(format!("p{event}")),
        ShardChannel => Value::bulk(format!("s{event}")),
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
    state.record().subscriber.get_or_init(|| Arc::new(Subscriber::new(state)))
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
    Ok(crate::server::answer(outbox.count(&request).await.map(|counts| {
        let pair = |name: &Bytes| [Value::Bulk(name.clone()), Value::count(*counts.get(name).unwrap_or(&0))];
        Value::Array(names.iter().flat_map(pair).collect())
    })))
}

/// What one run of a batch has published.
#[derive(Default)]
pub(crate) struct Published {
    /// The index of the action that is running.
    pub action: usize,
    /// Whether that action is a script that may use the reply to `PUBLISH`.
    pub needs_count: bool,
    /// The memory of the messages.
    pub bytes: usize,
    /// The messages, each with the index of its action.
    messages: Vec<(usize, Publication)>,
}

fn message_bytes(message: &Publication) -> usize {
    MESSAGE_OVERHEAD_BYTES + message.channel.len() + message.payload.as_ref().map_or(0, Bytes::len)
}

/// The replies to `PUBLISH` in scripts, which need them before the commit. A run guesses those that it does
/// not know, and is repeated if the nodes count other numbers.
#[derive(Default)]
pub(crate) struct Receivers {
    /// The numbers that the nodes have counted, by channel and whether it is sharded.
    counted: BTreeMap<(Bytes, bool), usize>,
    /// The numbers that the latest run has used.
    used: BTreeMap<(Bytes, bool), usize>,
    /// The latest count of a new channel, which suits a script whose channel changes with the time.
    guess: usize,
}

impl Receivers {
    fn get(&mut self, message: &Publication) -> usize {
        let channel = (message.channel.clone(), message.sharded);
        let count = *self.counted.get(&channel).unwrap_or(&self.guess);
        *self.used.entry(channel).or_insert(count)
    }

    /// Counts the receivers if the latest run has guessed any. Returns whether its numbers were right.
    pub async fn validate(&mut self, outbox: &Outbox) -> bool {
        let used = std::mem::take(&mut self.used);
        let Some(new) = used.keys().position(|channel| !self.counted.contains_key(channel)) else {
            return true;
        };
        let message =
            |(channel, sharded)| Publication { channel, sharded, count_only: true, ..Publication::default() };
        let messages = used.keys().cloned().map(message).collect();
        let counts = outbox.send(messages).await;
        self.guess = counts[new];
        self.counted = used.keys().cloned().zip(counts).collect();
        self.counted == used
    }
}

/// Records a message. Unless a script has called it, [`send_published`] replaces the reply.
fn publish(overlay: &mut Overlay, namespace: Namespace, args: &[Bytes]) -> Result<Value, Stop> {
    let sharded = namespace == ShardChannel;
    let message = Publication {
        channel: args[1].clone(),
        sharded,
        payload: Some(args[2].clone()),
        ..Publication::default()
    };
    let receivers = if overlay.effects().published.needs_count { overlay.receivers.get(&message) } else { 0 };
    let bytes = overlay.effects().published.bytes + message_bytes(&message);
    overlay.check_reply_size(bytes)?;
    let published = &mut overlay.effects().published;
    published.bytes = bytes;
    published.messages.push((published.action, message));
    Ok(Value::count(receivers))
}

/// Sends the messages of the `batches` that have taken effect, and puts the numbers of receivers into
/// `outcomes`. If an outcome is unknown, the receivers are disconnected instead.
pub(crate) async fn send_published(
    outbox: &Outbox,
    batches: &[Arc<AtomicBatch>],
    outcomes: &mut [BatchOutcome],
) {
    let mut messages = Vec::new();
    let mut origins = Vec::new();
    for (index, (batch, outcome)) in batches.iter().zip(outcomes.iter()).enumerate() {
        for (action, message) in std::mem::take(&mut batch.effects.lock().published.messages) {
            messages.push(match outcome {
                BatchOutcome::Done(_) => message,
                BatchOutcome::Failed(error) if error.is_outcome_unknown() => {
                    Publication { payload: None, ..message }
                }
                _ => continue,
            });
            origins.push((index, action));
        }
    }
    let Some(batch) = batches.first().filter(|_| !messages.is_empty()) else { return };
    let _memory = batch.call.quota.acquire_memory(messages.iter().map(message_bytes).sum());
    let waiting = outcomes.iter().map(|outcome| match outcome {
        BatchOutcome::Done(replies) => replies.iter().map(reply_bytes).sum::<usize>(),
        _ => 0,
    });
    let _replies_memory = batch.call.quota.acquire_memory(waiting.sum());
    for ((index, action), receivers) in origins.into_iter().zip(outbox.send(messages).await) {
        if let BatchOutcome::Done(replies) = &mut outcomes[index]
            && batches[index].actions[action].script.is_none()
        {
            replies[action] = Value::count(receivers);
        }
    }
}
