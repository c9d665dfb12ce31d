//! The descriptors that gRPC reflection offers: all services, without the calls between nodes.

use flotilla_proto::DESCRIPTORS;
use prost::Message;
use prost_types::source_code_info::Location;
use prost_types::{FileDescriptorProto, FileDescriptorSet};

use crate::auth::table::{Level, rpc_level};

/// The field numbers of `FileDescriptorProto.service` and `ServiceDescriptorProto.method`, by which comments
/// refer to their elements.
const SERVICE_FIELD: i32 = 6;
const METHOD_FIELD: i32 = 2;

/// Returns the descriptors of the RPCs that the client port serves, with their comments.
pub fn client_descriptors() -> FileDescriptorSet {
    let mut set = FileDescriptorSet::decode(DESCRIPTORS).expect("the build script wrote valid descriptors");
    set.file.iter_mut().for_each(remove_node_rpcs);
    set
}

fn remove_node_rpcs(file: &mut FileDescriptorProto) {
    let package = file.package().to_owned();
    let comments = &mut file.source_code_info.get_or_insert_default().location;
    for position in (0..file.service.len()).rev() {
        let service = &mut file.service[position];
        for index in (0..service.method.len()).rev() {
            let path = format!("/{package}.{}/{}", service.name(), service.method[index].name());
            if rpc_level(&path).is_none_or(Level::is_node_only) {
                service.method.remove(index);
                remove_comments(comments, &[SERVICE_FIELD, position as i32, METHOD_FIELD], index as i32);
            }
        }
        if service.method.is_empty() {
            file.service.remove(position);
            remove_comments(comments, &[SERVICE_FIELD], position as i32);
        }
    }
}

/// Removes the comments of element `index` of the list at `list`, and renumbers those of the later elements.
fn remove_comments(comments: &mut Vec<Location>, list: &[i32], index: i32) {
    comments.retain_mut(|comment| {
        let is_in_list = comment.path.starts_with(list);
        let Some(position) = comment.path.get_mut(list.len()).filter(|_| is_in_list) else { return true };
        let is_kept = *position != index;
        *position -= i32::from(*position > index);
        is_kept
    });
}
