//! Proves that a target which is a directory is the same directory on every node.
//!
//! Each node writes its own part of a dump. If the path is on the nodes' local disks, every write succeeds
//! and no node ends up with a complete dump. So the controller's leader creates a file with a random name,
//! and every node must find it and be able to write next to it.

use bytes::Bytes;
use flotilla_cloud_migration::{JobFailure, JobState};
use flotilla_env::Environment;
use flotilla_objstore::{ObjstoreError, Target, WriteMode};
use flotilla_proto::migration_v1::CheckDirectoryRequest;

use super::target;
use crate::BackupContext;

/// Runs the check from the controller's leader, and returns the nodes that did not respond.
///
/// # Errors
/// Fails if this node cannot write to the directory, or a node that responds fails [`check_on_this_node`].
pub async fn check_on_all_nodes(context: &BackupContext, url: &str) -> Result<Vec<u64>, JobFailure> {
    let env = &context.env;
    let to_failure = |error| target::job_failure(&error, JobState::Init);
    let request = CheckDirectoryRequest { url: url.to_owned(), probe: env.random.next_u64() };
    let directory = open(env, url).map_err(to_failure)?;
    let name = probe_name(&request);
    directory.put(&name, Bytes::new(), WriteMode::CreateOnly).await.map_err(to_failure)?;
    // A task of its own deletes the file, so that it also does if the caller goes away.
    let job_client = context.job_client.clone();
    let (done, result) = tokio::sync::oneshot::channel();
    env.spawner.spawn(async move {
        let responses = job_client.check_directory(&request).await;
        let _ = done.send(directory.delete(&name).await.map(|()| responses));
    });
    let responses = result.await.unwrap_or(Err(ObjstoreError::Cancelled)).map_err(to_failure)?;
    let mut silent = Vec::new();
    for (node, response) in responses {
        match response.map(|response| response.failure) {
            Some(Some(failure)) => {
                return Err(JobFailure { message: format!("node {node}: {}", failure.message), ..failure });
            }
            Some(None) => {}
            None => silent.push(node),
        }
    }
    Ok(silent)
}

/// Serves the `CheckDirectory` RPC.
///
/// # Errors
/// Fails if this node may not use the directory, does not find the leader's file in it, or cannot write to
/// it.
pub async fn check_on_this_node(
    env: &Environment,
    request: &CheckDirectoryRequest,
) -> Result<(), JobFailure> {
    let to_failure = |error| target::job_failure(&error, JobState::Init);
    let directory = open(env, &request.url).map_err(to_failure)?;
    if directory.head(&probe_name(request)).await.map_err(to_failure)?.is_some() {
        // Files are private, so this fails if the nodes run as users who cannot read each other's files.
        directory.download(&probe_name(request), 0).await.map_err(to_failure)?;
        return directory.check_writable().await.map_err(to_failure);
    }
    Err(JobFailure {
        code: "target_not_shared".to_owned(),
        phase: JobState::Init.into(),
        message: format!(
            "{} is not the same directory as on the controller's leader, because a file that the leader \
             created is missing; mount one shared file system, such as NFS, at this path on every node",
            directory.address()
        ),
        retryable: false,
    })
}

fn open(env: &Environment, url: &str) -> Result<Target, ObjstoreError> {
    if !url.starts_with("file://") {
        return Err(ObjstoreError::Invalid("the URL of a directory must begin with file://".to_owned()));
    }
    let location = target::RequestedLocation { url: url.to_owned(), ..Default::default() };
    target::open_location(env, &location, target::FAIL_FAST)
}

fn probe_name(request: &CheckDirectoryRequest) -> String {
    format!("probe-{:016x}", request.probe)
}
