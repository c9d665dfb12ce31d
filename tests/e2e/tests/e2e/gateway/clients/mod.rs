//! The HTTP/2 clients of other languages, with their default settings.

mod interop {
    use std::process::Stdio;
    use std::time::Duration;

    use flotilla_e2e::cluster::Cluster;
    use flotilla_e2e::cluster::binary::run_program;
    use flotilla_e2e::proxy::{LinkFaults, Proxy};
    use flotilla_test_support::tools;

    #[tokio::test(flavor = "multi_thread")]
    async fn dotnet_on_a_slow_link_busy_nodejs_and_gzip_work() {
        let [pwsh, node, python] = ["pwsh", "node", "python"].map(tools::pinned);
        let (cluster, client) = Cluster::single_node().shards(1).start_with_groups(&[(1, &[1])]).await;
        let address = cluster.endpoints()[0].clone();
        let faults = LinkFaults { delay_max: Duration::from_millis(40), cut_per_mille: 0 };
        let slow_link = Proxy::start(address.clone(), faults).await;
        let run = async |program, name: &str, address: String, expected: &[&str]| {
            let script = format!("{}/tests/e2e/gateway/clients/{name}", env!("CARGO_MANIFEST_DIR"));
            let variables = [("POWERSHELL_TELEMETRY_OPTOUT", "1"), ("POWERSHELL_UPDATECHECK", "Off")];
            run_program(program, &[script, address], Stdio::null(), &variables).await.expect(0, expected);
        };
        let too_large = "INVALID_ARGUMENT: the request of 17825803 bytes exceeds the limit";
        let outcomes = ["status 0", too_large];
        tokio::join!(
            run(&pwsh, "put.ps1", slow_link.address(), &outcomes[..1]),
            run(&node, "busy.js", address.clone(), &outcomes[..1]),
            run(&python, "compressed.py", address, &outcomes),
        );
        for key in ["dotnet", "gzip"] {
            let value = client.get(key).await.expect("a read").expect("the key exists").value;
            assert!(value == vec![0; 2 << 20], "{key}");
        }
        cluster.finish().await;
    }
}
