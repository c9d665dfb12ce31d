//! Credentials that must not count: those of a deleted user, and those that an open node cannot check.

use flotilla_proto::ctrl_v1::access::CertificateCutoff;

use super::*;

const GET: &str = "/flotilla.v1.Kv/Get";

fn with_cutoff(issued_until_ms: u64) -> AccessRules {
    let certificate_cutoffs = vec![CertificateCutoff { user: "ada".to_owned(), issued_until_ms }];
    AccessRules { certificate_cutoffs, ..rules(&[("ada", &[]), ("bob", &[])]) }
}

#[tokio::test]
async fn certificate_that_is_not_newer_than_the_cutoff_is_refused_also_through_a_relay() {
    let [relay, access] = [secure(), secure()];
    relay.set_rules(&with_cutoff(ISSUED_MS - 1));
    let ada = call(&relay, Port::Client, As::User("ada").request(GET)).await.expect("a new certificate");
    let node = call(&access, Port::Peer, As::Node(1).request(GET)).await.expect("a node");
    for (cutoff_ms, is_admitted) in [(ISSUED_MS - 1, true), (ISSUED_MS, false), (u64::MAX, false)] {
        access.set_rules(&with_cutoff(cutoff_ms));
        let mut relayed = As::Node(1).request(GET);
        ada.delegate(relayed.headers_mut());
        let admitted = [
            call(&access, Port::Client, As::User("ada").request(GET)).await.is_ok(),
            call(&access, Port::Peer, relayed).await.is_ok(),
            access.forwarded(&node, &ada.forwarded_credential(), None).is_ok(),
        ];
        assert_eq!(admitted, [is_admitted; 3], "cutoff {cutoff_ms}");
        for other in [As::Token("ada"), As::User("bob")] {
            assert!(call(&access, Port::Client, other.request(GET)).await.is_ok(), "{other:?}");
        }
    }
    relay.set_rules(&with_cutoff(ISSUED_MS));
    assert!(ada.check_credential().is_err(), "an open connection outlives its user");
}

#[tokio::test]
async fn user_without_a_cutoff_is_relayed_in_the_form_that_the_previous_release_reads() {
    let reader = call(&secure(), Port::Client, As::User("reader").request(GET)).await.expect("a user");
    assert_eq!(reader.forwarded_credential(), "user 1 reader");
}

#[tokio::test]
async fn open_node_refuses_a_token_or_a_user_name_instead_of_ignoring_it() {
    let open = Access::new(Enforcement::Off);
    for (port, path) in [(Port::Client, GET), (Port::Http, "/metrics")] {
        assert_eq!(
            call(&open, port, As::Token("guess").request(path)).await.err(),
            Some(Code::Unauthenticated)
        );
        let mut through_proxy = As::Anonymous.request(path);
        through_proxy.headers_mut().insert("authorization", http::HeaderValue::from_static("Basic eA=="));
        assert!(call(&open, port, through_proxy).await.is_ok());
    }
    assert!(call(&open, Port::Http, As::Token("guess").request("/healthz")).await.is_ok());
    let log_in = |user| open.authenticate(Login::Token { user, token: b"guess" }, None).is_ok();
    assert_eq!([log_in(Some(b"reader".as_slice())), log_in(None)], [false, true]);
}
