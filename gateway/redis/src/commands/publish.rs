//! `PUBLISH`, and the checks of all commands on channels. [Delivery](crate::execution::pubsub) follows the
//! commit.

use bytes::Bytes;
use flotilla_proto::redis_v1::Namespace::{self, Channel, ShardChannel};
use flotilla_proto::redis_v1::Publication;
use flotilla_server::auth::{Caller, Permission};
use flotilla_types::limits::KEY_BYTES_MAX;

use super::table::{self, Command, Flags, Handler, Request};
use crate::overlay::effects::message_bytes;
use crate::overlay::{Overlay, Stop};
use crate::resp::error;
use crate::resp::value::Value;

/// The channel on which a node announces a new primary. Every user may subscribe to it, and none may publish,
/// because clients would send their passwords to the address in the message.
pub(crate) const SWITCH_CHANNEL: &str = "+switch-master";
const PUBLISH: Flags = Flags::PUBSUB.union(Flags::FAST);

pub(super) const COMMANDS: &[Command] = &[
    Command::new("publish", 3, Handler::Data(|it, args| publish(it, Channel, args))).flags(PUBLISH),
    Command::new("spublish", 3, Handler::Data(|it, args| publish(it, ShardChannel, args))).flags(PUBLISH),
];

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
            table::check_value_length(args[2].len())?;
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

/// Records a message. Unless a script has called it, the delivery replaces the reply.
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
