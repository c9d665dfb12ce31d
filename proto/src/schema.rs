//! Finds the fields and enum values of a request that this build does not know.
//!
//! Protobuf decoders skip an unknown field, and prost reads an unknown enum value as the default. A node
//! would then acknowledge a write from a newer client without, for example, its condition.
//!
//! The check walks the encoded tags with a table that `build.rs` generates. It skips keys and values and does
//! not allocate. Comparing the length with that of a new encoding would not work here, because other encoders
//! may repeat fields, write defaults and omit empty messages.

use std::any::Any;

use prost::Message;
use prost::encoding::{WireType, decode_key, decode_varint};

use crate::kv_v1::{CommandStreamRequest, TxnStepsRequest};

/// The request or the response of an RPC.
pub trait RpcMessage: Message + Default + 'static {
    /// The index of a request in [`SCHEMAS`]. A response has none, because it may have unknown fields.
    const SCHEMA: Option<usize>;
}

/// The fields of one message type.
struct Schema {
    name: &'static str,
    /// Indexed by the field number.
    fields: &'static [Field],
}

enum Field {
    Unknown,
    Scalar,
    /// The values of the enum.
    Enum(&'static [i32]),
    /// The index of the message in [`SCHEMAS`].
    Message(usize),
}

include!(concat!(env!("OUT_DIR"), "/schemas.rs"));

/// The part of a request that this build does not know.
#[derive(PartialEq, Eq, Debug, thiserror::Error)]
pub(crate) enum Unknown {
    #[error("field {number} of {message}")]
    Field { message: &'static str, number: u32 },
    #[error("the value {value} in field {number} of {message}")]
    Value { message: &'static str, number: u32, value: i32 },
    #[error("this encoding of {message}")]
    Encoding { message: &'static str },
}

/// Checks `encoded` against entry `schema` of [`SCHEMAS`]. prost must have decoded it already, which limits
/// the depth of the recursion.
pub(crate) fn check(schema: usize, mut encoded: &[u8]) -> Result<(), Unknown> {
    let Schema { name: message, fields } = SCHEMAS[schema];
    while !encoded.is_empty() {
        let (number, wire_type) = decode_key(&mut encoded).map_err(|_| Unknown::Encoding { message })?;
        let mut payload = take_payload(wire_type, &mut encoded).ok_or(Unknown::Encoding { message })?;
        match fields.get(number as usize) {
            None | Some(Field::Unknown) => return Err(Unknown::Field { message, number }),
            Some(Field::Scalar) => {}
            Some(Field::Message(nested)) if wire_type == WireType::LengthDelimited => {
                check(*nested, payload)?
            }
            // prost does not check the wire type of a map entry.
            Some(Field::Message(_)) => return Err(Unknown::Encoding { message }),
            // A packed field has several values.
            Some(Field::Enum(values)) => {
                while !payload.is_empty() {
                    let value =
                        decode_varint(&mut payload).map_err(|_| Unknown::Encoding { message })? as i32;
                    if !values.contains(&value) {
                        return Err(Unknown::Value { message, number, value });
                    }
                }
            }
        }
    }
    Ok(())
}

/// Empties the elements of a stream's batch that fail [`check`], so that their handler refuses them one by
/// one. Ending the stream would also fail the operations of other callers. Returns `None` if `message` is not
/// a batch, or has an unknown field of its own.
pub(crate) fn empty_unknown_elements(message: &mut dyn Any, schema: usize, mut encoded: &[u8]) -> Option<()> {
    let [Field::Unknown, Field::Message(element)] = SCHEMAS[schema].fields else { return None };
    let mut index = 0;
    while !encoded.is_empty() {
        let (1, wire_type) = decode_key(&mut encoded).ok()? else { return None };
        if check(*element, take_payload(wire_type, &mut encoded)?).is_err() {
            match message.downcast_mut::<CommandStreamRequest>() {
                Some(batch) => batch.commands.get_mut(index)?.command = None,
                None => message.downcast_mut::<TxnStepsRequest>()?.steps.get_mut(index)?.kind = None,
            }
        }
        index += 1;
    }
    Some(())
}

/// Removes a field's value from the front of `encoded`, and returns it without a length prefix.
fn take_payload<'a>(wire_type: WireType, encoded: &mut &'a [u8]) -> Option<&'a [u8]> {
    let len = match wire_type {
        WireType::Varint => encoded.iter().position(|byte| *byte < 0x80)? + 1,
        WireType::ThirtyTwoBit => 4,
        WireType::SixtyFourBit => 8,
        WireType::LengthDelimited => usize::try_from(decode_varint(encoded).ok()?).ok()?,
        WireType::StartGroup | WireType::EndGroup => return None,
    };
    encoded.split_off(..len)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::codec::decode;
    use crate::{ctrl_v1, kv_v1, v1};

    /// Field 1000, with the value 0.
    const NEW_FIELD: &[u8] = &[0xc0, 0x3e, 0];

    /// Wraps `inner` in the message fields with the numbers `path`, from the outside in.
    fn nest(path: &[u8], inner: &[u8]) -> Vec<u8> {
        let wrap = |inner: Vec<u8>, number: &u8| [vec![(number << 3) | 2, inner.len() as u8], inner].concat();
        path.iter().rev().fold(inner.to_vec(), wrap)
    }

    fn assert_refused<M: RpcMessage>(path: &[u8], inner: &[u8], expected: &str) {
        assert!(decode::<M>(&mut &nest(path, &[])[..]).is_ok());
        let status = decode::<M>(&mut &nest(path, inner)[..]).map(drop).expect_err("a refusal");
        assert_eq!(status.code(), tonic::Code::InvalidArgument);
        assert!(status.message().contains(expected), "{status}");
    }

    #[test]
    fn unknown_field_is_refused_at_any_depth() {
        assert_refused::<v1::PutRequest>(&[], NEW_FIELD, "field 1000 of flotilla.v1.PutRequest");
        assert_refused::<kv_v1::CommandRequest>(&[3, 6, 1, 2], NEW_FIELD, "kv.v1.Put");
        assert_refused::<ctrl_v1::MoveRequest>(&[2], NEW_FIELD, "ctrl.v1.Move");
        assert_refused::<CommandStreamRequest>(&[], NEW_FIELD, "kv.v1.CommandStreamRequest");
    }

    #[test]
    fn only_the_affected_element_of_a_batch_is_emptied() {
        let puts = [&[][..], NEW_FIELD, &[]].map(|put| nest(&[1, 2, 3, 2], put)).concat();
        let batch: CommandStreamRequest = decode(&mut &puts[..]).expect("the stream continues");
        assert_eq!(Vec::from_iter(batch.commands.iter().map(|it| it.command.is_some())), [true, false, true]);
        // A `Prepare` has no field 1. It is as long as the two missing fields that prost always encodes.
        let prepares = [nest(&[1, 3], &[0x0a, 2, 0, 0]), nest(&[1, 3], &[])].concat();
        let batch: TxnStepsRequest = decode(&mut &prepares[..]).expect("the stream continues");
        assert_eq!(Vec::from_iter(batch.steps.iter().map(|it| it.kind.is_some())), [false, true]);
    }

    #[test]
    fn unknown_enum_value_is_refused() {
        assert_refused::<kv_v1::CommandRequest>(&[3, 2], &[0x28, 99], "the value 99 in field 5");
    }

    #[test]
    fn other_valid_encodings_are_accepted() {
        // An explicit default, a padded varint, descending field numbers and a field that occurs twice.
        let put = [0x28, 0, 0x18, 0x85, 0, 0x0a, 1, b'a', 0x0a, 1, b'b'];
        let request: kv_v1::CommandRequest = decode(&mut &nest(&[3, 2], &put)[..]).expect("valid");
        let expected = kv_v1::Put { key: "b".into(), ttl_ms: 5, ..Default::default() };
        assert_eq!(request.op.and_then(|op| op.kind), Some(kv_v1::op::Kind::Put(expected)));
        let unpacked_and_packed = [0x10, 1, 0x12, 2, 2, 3];
        assert_eq!(
            decode::<kv_v1::ScanRequest>(&mut &unpacked_and_packed[..]).expect("valid").shards,
            [1, 2, 3]
        );
    }

    #[test]
    fn response_may_have_unknown_fields() {
        assert!(decode::<kv_v1::CommandResponse>(&mut &nest(&[1], NEW_FIELD)[..]).is_ok());
    }
}
