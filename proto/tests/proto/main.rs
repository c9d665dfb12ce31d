//! Checks that the `.proto` files are documented, and what the generated code must guarantee.

use std::collections::BTreeSet;

use flotilla_proto::{DESCRIPTORS, ctrl_v1 as ctrl, kv_v1 as kv, migration_v1 as migration};
use prost::Message;
use prost_types::field_descriptor_proto::{Label, Type};
use prost_types::{DescriptorProto, EnumDescriptorProto, FileDescriptorProto, FileDescriptorSet};

mod registry_delta;

fn files() -> Vec<FileDescriptorProto> {
    FileDescriptorSet::decode(DESCRIPTORS).expect("valid descriptors").file
}

#[test]
fn handwritten_shard_config_matches_proto() {
    let mut messages = files().into_iter().flat_map(|file| file.message_type);
    let message = messages.find(|message| message.name() == "ShardConfig").expect("in ctrl.proto");
    let fields: Vec<_> = message.field.iter().map(|it| (it.number(), it.label(), it.r#type())).collect();
    assert_eq!(
        fields,
        [
            (1, Label::Optional, Type::Uint64),
            (2, Label::Repeated, Type::Uint64),
            (3, Label::Optional, Type::Uint32)
        ]
    );
    assert_eq!(
        ctrl::ShardConfig { num: 7, shards: vec![5, 6], cluster_version: 1 }.encode_to_vec(),
        [0x08, 7, 0x12, 2, 5, 6, 0x18, 1]
    );
}

#[test]
fn always_present_fields_are_encoded_even_if_empty() {
    assert_eq!(kv::Inquire::default().encode_to_vec(), [0x0a, 0, 0x12, 0]);
}

#[test]
fn missing_or_unknown_code_is_not_success() {
    for code in [0, 999, -1] {
        let reply = kv::Reply { code, ..kv::Reply::default() };
        assert_eq!((reply.code(), reply.is_outcome()), (kv::Code::Unspecified, false));
        assert_eq!(ctrl::Response { code, ..ctrl::Response::default() }.code(), ctrl::Code::Unspecified);
        let change = migration::ChangeResponse { code, ..Default::default() };
        assert_eq!(change.code(), migration::ChangeCode::Unspecified);
    }
}

/// The name and source path of an element of a `.proto` file. A path alternates between a field number in
/// `descriptor.proto` and an index into that field; see `SourceCodeInfo.Location.path` there.
type Element = (String, Vec<i32>);

/// Pairs each of `items`, which are field `field` of `parent`, with its own [`Element`].
fn children<'a, T>(
    parent: &Element,
    field: i32,
    items: &'a [T],
    name: fn(&T) -> &str,
) -> Vec<(Element, &'a T)> {
    let element = |index, item| {
        (format!("{}.{}", parent.0, name(item)), [parent.1.as_slice(), &[field, index]].concat())
    };
    (0..).zip(items).map(|(index, item)| (element(index, item), item)).collect()
}

fn collect_enums(parent: &Element, field: i32, enums: &[EnumDescriptorProto], found: &mut Vec<Element>) {
    for (element, descriptor) in children(parent, field, enums, |item| item.name()) {
        let values = children(&element, 2, &descriptor.value, |item| item.name());
        found.push(element);
        found.extend(values.into_iter().map(|(value, _)| value));
    }
}

fn collect_messages(parent: &Element, field: i32, messages: &[DescriptorProto], found: &mut Vec<Element>) {
    for (element, message) in children(parent, field, messages, |item| item.name()) {
        // The compiler synthesizes a message for each map field, and a oneof for each optional field.
        if message.options.as_ref().is_some_and(|options| options.map_entry()) {
            continue;
        }
        let oneofs = children(&element, 8, &message.oneof_decl, |item| item.name());
        let oneofs = oneofs.into_iter().filter(|(_, oneof)| !oneof.name().starts_with('_'));
        let fields = children(&element, 2, &message.field, |item| item.name());
        found.push(element.clone());
        found.extend(oneofs.map(|(oneof, _)| oneof));
        found.extend(fields.into_iter().map(|(field, _)| field));
        collect_messages(&element, 3, &message.nested_type, found);
        collect_enums(&element, 4, &message.enum_type, found);
    }
}

/// Returns the services, RPCs, messages, fields, oneofs, enums and enum values that have no leading comment.
fn undocumented(file: &FileDescriptorProto) -> Vec<String> {
    let root = (file.package().to_owned(), Vec::new());
    let mut found = Vec::new();
    for (element, service) in children(&root, 6, &file.service, |item| item.name()) {
        let methods = children(&element, 2, &service.method, |item| item.name());
        found.push(element);
        found.extend(methods.into_iter().map(|(method, _)| method));
    }
    collect_messages(&root, 4, &file.message_type, &mut found);
    collect_enums(&root, 5, &file.enum_type, &mut found);
    let locations = file.source_code_info.iter().flat_map(|info| &info.location);
    let documented: BTreeSet<&Vec<i32>> = locations
        .filter(|location| !location.leading_comments().trim().is_empty())
        .map(|location| &location.path)
        .collect();
    found.into_iter().filter(|(_, path)| !documented.contains(path)).map(|(name, _)| name).collect()
}

#[test]
fn every_proto_element_has_a_leading_comment() {
    assert_ne!(files().len(), 0);
    let missing: Vec<String> = files().iter().flat_map(undocumented).collect();
    assert!(missing.is_empty(), "add a comment above each of these: {missing:#?}");
}

#[test]
fn missing_comment_is_detected_for_every_kind_of_element() {
    // Removes the comments of a file one at a time, and returns the elements that are reported.
    let reported = |name: &str| {
        let file = files().into_iter().find(|file| file.name() == name).expect("the file exists");
        let locations = file.source_code_info.as_ref().expect("source info").location.iter();
        let mut reported = Vec::new();
        for (index, _) in locations.enumerate().filter(|(_, location)| location.leading_comments.is_some()) {
            let mut file = file.clone();
            file.source_code_info.as_mut().expect("source info").location[index].leading_comments = None;
            reported.extend(undocumented(&file));
        }
        reported
    };
    let reported = [reported("freeze.proto"), reported("job.proto")].concat();
    for name in [
        "flotilla.freeze.v1.FreezeService",
        "flotilla.freeze.v1.FreezeService.Step",
        "flotilla.freeze.v1.FreezeRequest",
        "flotilla.freeze.v1.FreezeRequest.gid",
        "flotilla.freeze.v1.FreezeRequest.step",
        "flotilla.freeze.v1.FreezeRequest.thaw",
        "flotilla.migration.v1.JobState",
        "flotilla.migration.v1.JobState.INIT",
        "flotilla.migration.v1.DumpFile.FileStage.PLANNED",
    ] {
        assert_eq!(reported.iter().filter(|found| *found == name).count(), 1, "{name}");
    }
}

#[test]
fn key_to_shard_examples_in_kv_proto_are_correct() {
    let text = include_str!("../../proto/kv.proto");
    for key in ["foo", "{foo}.bar", "user1000"] {
        let slot = flotilla_types::slot_of_key(key.as_bytes());
        let example = format!("`{key}` has slot {slot} and is in shard {} of 64", slot.shard(64));
        assert!(text.contains(&example), "kv.proto lacks the example: {example}");
    }
}

#[test]
fn kv_proto_documents_the_current_metadata() {
    use flotilla_proto::identity::{CLUSTER_METADATA, PROTOCOL, PROTOCOL_METADATA};
    let text = include_str!("../../proto/kv.proto");
    assert!(text.contains(&format!("`{CLUSTER_METADATA}`")));
    assert!(text.contains(&format!("`{PROTOCOL_METADATA}`: the protocol version, currently `{PROTOCOL}`")));
}
