//! Misspelled and empty environment variables, and nodes with another protocol version or wording.

use flotilla_env::Environment;
use flotilla_env::net::{Routes, respond};
use flotilla_proto::identity::{PROTOCOL_METADATA, Rejection, check_protocol};
use flotilla_server::{Port, grpc_server};
use tonic::Status;
use tonic::codegen::http::HeaderMap;

use super::{
    CLOSED_ENDPOINT, EXIT_FAILURE, EXIT_UNREACHABLE, EXIT_USAGE, assert_fails, decode_output, flotilla,
};

/// Reported against another system: <https://github.com/etcd-io/etcd/issues/3319>.
#[test]
fn unknown_or_empty_environment_variable_is_named() {
    let run = |variables: &[(&str, &str)]| {
        let mut command = flotilla();
        command.args(["--endpoints", CLOSED_ENDPOINT, "status"]).envs(variables.iter().copied());
        decode_output(command.output().expect("the binary runs"))
    };
    let misspelled = run(&[("FLOTILLA_STORE_TOKN", "secret")]).err;
    assert!(misspelled.contains("FLOTILLA_STORE_TOKN is unknown"), "{misspelled}");
    assert!(!misspelled.contains("secret"), "{misspelled}");
    let empty = run(&[("FLOTILLA_TIMEOUT", "")]);
    assert!(empty.code == EXIT_USAGE && empty.err.contains("FLOTILLA_TIMEOUT is empty"), "{}", empty.err);
    let valid = ["FLOTILLA_HEARTBEAT", "FLOTILLA_STORE_TOKEN", "FLOTILLA_LOG", "FLOTILLA_SERVICE_HOST"];
    let quiet = run(&valid.map(|name| (name, "1"))).err;
    assert!(!quiet.contains("warning"), "{quiet}");
}

#[test]
fn misspelled_backup_key_is_refused_even_beside_a_credentials_file() {
    let dir = tempfile::tempdir().expect("a temporary directory");
    let file = tempfile::NamedTempFile::new().expect("a temporary file");
    for flags in [&[][..], &["--credentials-file".as_ref(), file.path().as_os_str()]] {
        let mut command = flotilla();
        command.args(["backup", "verify"]).arg(dir.path()).args(flags).env("FLOTILLA_BACKUP_KEYS", "hush");
        let output = decode_output(command.output().expect("the binary runs"));
        assert!(output.code == EXIT_USAGE && output.err.contains("would not be encrypted"), "{}", output.err);
        assert!(!output.err.contains("hush"), "{}", output.err);
    }
}

/// Starts a server that refuses every call with the status that `refuse` returns, and returns its address.
async fn refusing_server(refuse: impl Fn(&HeaderMap) -> Status + Clone + Send + Sync + 'static) -> String {
    let env = Environment::real();
    let listener = grpc_server::bind(&env, ([127, 0, 0, 1], 0).into(), Port::Client, Default::default())
        .await
        .expect("a free port");
    let address = listener.address().to_string();
    let routes = Routes::from_fn(move |request| respond(refuse(request.headers()).into_http()));
    tokio::spawn(listener.serve(routes, env.spawner.token().clone()));
    address
}

#[tokio::test(flavor = "multi_thread")]
async fn exit_code_depends_on_the_kind_of_a_rejection_and_not_on_its_wording() {
    const EXIT_DENIED: i32 = 5;
    for (rejection, message, code) in [
        (Some(Rejection::Denied), "reworded", EXIT_DENIED),
        (Some(Rejection::WrongPort), "reworded", EXIT_USAGE),
        (Some(Rejection::Protocol), "reworded", EXIT_FAILURE),
        (None, "access denied: quoted", EXIT_UNREACHABLE),
        (None, "wrong port: quoted", EXIT_UNREACHABLE),
    ] {
        let address = refusing_server(move |_| {
            let status = Status::failed_precondition(message);
            rejection.map_or(status.clone(), |rejection| rejection.mark(status))
        });
        assert_fails(&["status", "--endpoints", &address.await], code, &[message]);
    }
}

/// Reported against another system: <https://github.com/rethinkdb/rethinkdb/issues/2657>.
#[tokio::test(flavor = "multi_thread")]
async fn commands_report_a_node_with_another_protocol_version() {
    // Like a newer node, this server refuses only requests that state their version.
    let address = refusing_server(|headers| match check_protocol(0) {
        Err(refusal) if headers.contains_key(PROTOCOL_METADATA) => refusal,
        _ => Status::internal("the request does not state its protocol version"),
    })
    .await;
    let commands: [&[&str]; 6] = [
        &["status"],
        &["check"],
        &["put", "k", "v"],
        &["ctl", "query"],
        &["backup", "list"],
        &["restore", "--abandon"],
    ];
    for command in commands {
        let arguments = [&["--endpoints", &address], command].concat();
        assert_fails(&arguments, EXIT_FAILURE, &["incompatible version", "upgrade the client"]);
    }
}

#[test]
fn guessed_subcommand_of_backup_is_not_taken_for_a_directory() {
    assert_fails(&["backup", "schedule", "show"], EXIT_USAGE, &["not a subcommand", "./show"]);
}

#[test]
fn removal_of_the_schedule_takes_no_setting() {
    for flag in ["--keep=3", "--codec=none", "./backups"] {
        assert_fails(&["backup", "schedule", "--remove", flag], EXIT_USAGE, &["--remove cannot be combined"]);
    }
}
