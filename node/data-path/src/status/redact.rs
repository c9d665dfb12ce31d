//! Removes what only admins may see from the responses that every user gets, and secrets from URLs.

use flotilla_proto::ctrl_v1::Registry;
use flotilla_proto::kv_v1::GetStatusResponse;

/// Hides the texts of errors, which may quote keys and paths. That there is an error stays visible. Also
/// hides the names of users and of busy keys, and the settings of backups.
pub fn status(report: &mut GetStatusResponse) {
    report.shares.clear();
    report.oversized_requests.clear();
    report.busy_keys.clear();
    let scrub = report.disk_status.as_mut().and_then(|disk| disk.scrub.as_mut());
    let replicas = report.replicas.iter_mut().flat_map(|replica| {
        replica.moves.iter_mut().map(|progress| &mut progress.last_error).chain([&mut replica.last_error])
    });
    let setup = report.setup.iter_mut().flat_map(|setup| {
        setup.shared_settings.retain(|name, _| !name.to_lowercase().contains("backup"));
        &mut setup.errors
    });
    let refusals = report.write_refusals.iter_mut().map(|refusal| &mut refusal.error);
    let errors = replicas.chain(setup).chain(refusals).chain(scrub.map(|scrub| &mut scrub.error));
    for error in errors.filter(|error| !error.is_empty()) {
        *error = "an error that only admins can see".to_owned();
    }
}

/// Hides the location of the backups that recoveries have used.
pub fn registry(registry: &mut Registry) {
    for refill in registry.recoveries.iter_mut().filter_map(|recovery| recovery.refill.as_mut()) {
        *refill = Default::default();
    }
}

/// Returns a URL, which need not be valid, without the parts that may hold a secret.
pub fn url(url: &str) -> String {
    let (scheme, rest) = url.split_at(url.find("://").map_or(0, |at| at + "://".len()));
    // A password may contain any of the other delimiters.
    let rest = rest.rsplit('@').next().unwrap_or_default();
    format!("{scheme}{}", rest.split(['?', '#']).next().unwrap_or_default())
}

#[cfg(test)]
mod tests {
    use flotilla_proto::ctrl_v1::{Recovery, RefillSource};
    use flotilla_proto::kv_v1::{
        BusyKey, DiskStatus, MoveProgress, NodeSetup, ReplicaStatus, ScrubStatus, WriteRefusal,
    };

    use super::*;

    #[test]
    fn errors_keys_backup_locations_and_passwords_are_hidden() {
        let secret = || "secret".to_owned();
        let moves = vec![MoveProgress { last_error: secret(), ..Default::default() }];
        let failed = ReplicaStatus { last_error: secret(), moves, ..Default::default() };
        let scrub = Some(ScrubStatus { error: secret(), ..Default::default() });
        let mut report = GetStatusResponse {
            replicas: vec![failed, ReplicaStatus::default()],
            setup: Some(NodeSetup {
                shared_settings: [("--backup-dirs".to_owned(), secret())].into(),
                errors: vec![secret()],
            }),
            busy_keys: vec![BusyKey { key: secret(), ..Default::default() }],
            write_refusals: vec![WriteRefusal { error: secret(), ..Default::default() }],
            disk_status: Some(DiskStatus { scrub, ..Default::default() }),
            ..Default::default()
        };
        status(&mut report);
        assert_eq!([0, 1].map(|index| report.replicas[index].last_error.is_empty()), [false, true]);
        let refill = Some(RefillSource { url: secret(), ..Default::default() });
        let mut known =
            Registry { recoveries: vec![Recovery { refill, ..Default::default() }], ..Default::default() };
        registry(&mut known);
        assert!(!format!("{report:?} {known:?}").contains("secret"));
        assert_eq!(url("s3://key:se/c?r@t@bucket/a?token=secret"), "s3://bucket/a");
    }
}
