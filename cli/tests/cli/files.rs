//! Certificates, keys and paths in the forms in which people save and type them.

use std::fs;
use std::path::Path;

use flotilla_env::tls::{Tls, pem};

use super::cert::Certs;
use super::{EXIT_SUCCESS, EXIT_USAGE, decode_output, flotilla};

fn load_node(certs: &Certs) -> Result<Tls, String> {
    Tls::node(Path::new(certs.dir()), 1, &["127.0.0.1:1".to_owned()]).map_err(|error| error.to_string())
}

fn read(certs: &Certs, name: &str) -> String {
    fs::read_to_string(certs.file(name)).expect("the file is text")
}

#[test]
fn pem_files_work_however_they_were_saved_or_joined() {
    let forms: [fn(&str) -> Vec<u8>; 6] = [
        |text| format!("\u{feff}{text}").into(),
        |text| text.replace('\n', "\r\n").into(),
        |text| format!("\u{feff}{text}").encode_utf16().flat_map(u16::to_le_bytes).collect(),
        |text| text.replace("-----\n-----", "----------").trim_end().into(),
        |text| text.replace('\n', " \n    ").replace("-----BEGIN", "\u{feff}-----BEGIN").into(),
        |text| [b"subject=M\xfcller\n", text.replace("-----BEGIN", "CA:\n-----BEGIN").as_bytes()].concat(),
    ];
    let certs = Certs::new();
    certs.run("rotate-ca");
    let files = ["ca.crt", "ca.key", "node-1.crt", "node-1.key"].map(|name| (name, read(&certs, name)));
    let cas = pem::read_certificates(&certs.file("ca.crt")).unwrap();
    assert_eq!(cas.len(), 2);
    for (index, form) in forms.iter().enumerate() {
        for (name, text) in &files {
            fs::write(certs.file(name), form(text)).unwrap();
        }
        assert_eq!(pem::read_certificates(&certs.file("ca.crt")).unwrap(), cas, "form {index}");
        load_node(&certs).unwrap();
        certs.run("create-node 1 --hosts 127.0.0.1 --overwrite");
        load_node(&certs).unwrap();
    }
}

#[test]
fn block_that_would_be_skipped_is_refused() {
    let good = read(&Certs::new(), "ca.crt");
    let lines: Vec<_> = good.lines().collect();
    for (block, expected) in [
        (good[1..].to_owned(), "incomplete or damaged"),
        (lines[..lines.len() - 1].join("\n"), "incomplete or damaged"),
        (good.replace(lines[2], ""), "incomplete or damaged"),
        (good.replace("CERTIFICATE", "TRUSTED CERTIFICATE"), "openssl x509"),
        (good.replace("CERTIFICATE", "X509 CRL"), "revocation list"),
    ] {
        for bundle in [format!("{block}\n{good}"), format!("{good}{block}")] {
            assert!(pem::certificates(&bundle).unwrap_err().contains(expected), "{bundle}");
        }
    }
    let commented: String = lines.iter().flat_map(|line| ["# ", line, "\n"]).collect();
    assert_eq!(pem::certificates(&format!("{commented}{good}")).unwrap().len(), 1);
}

#[test]
fn tilde_is_the_home_directory_in_flags_variables_and_the_settings_file() {
    let [home, work] = [(); 2].map(|()| tempfile::tempdir().unwrap());
    let run = |line: &str| {
        let mut command = flotilla();
        command.current_dir(&work).env("HOME", home.path()).env("FLOTILLA_SETTINGS", "~/node.toml");
        decode_output(command.args(line.split(' ')).output().unwrap())
    };
    assert_eq!(run("cert create-ca --certs-dir=~/certs").code, EXIT_SUCCESS);
    assert_eq!(run("cert --certs-dir=~/certs create-node 1 --hosts 127.0.0.1").code, EXIT_SUCCESS);
    assert_eq!(run("cert create-ca --certs-dir=~ada/certs").code, EXIT_USAGE);
    let settings = format!(
        "\u{feff}node = 1\r\ncluster = '{:032}'\nlisten = '127.0.0.1:0'\ncontrollers = ['9=a:1']\n\
         certs_dir = '~/certs'\nbackup_dirs = ['~']\nbackup_credentials_dir = '~/certs'\n\
         dir = '~/node.toml/data'",
        1
    );
    let utf16: Vec<u8> = settings.encode_utf16().flat_map(u16::to_le_bytes).collect();
    fs::write(home.path().join("node.toml"), utf16).unwrap();
    // The node accepts all settings, and then fails because its directory would be inside a file.
    let error = run("node").err;
    assert!(error.contains(&format!("{}/node.toml/data", home.path().display())), "{error}");
    assert_eq!(fs::read_dir(&work).unwrap().count(), 0);
}

mod interop {
    use std::process::Command;

    use flotilla_test_support::tools;

    use super::*;

    fn openssl(certs: &Certs, line: &str) {
        let mut command = Command::new(tools::system("openssl"));
        let output = command.current_dir(certs.dir()).args(line.split_whitespace()).output();
        let output = output.expect("openssl runs");
        assert!(output.status.success(), "{line}: {output:?}");
    }

    #[test]
    fn ca_keys_of_openssl_sign_and_rotate() {
        for generate in [
            "ecparam -genkey -name prime256v1 -out ca.key",
            "ecparam -genkey -name secp384r1 -out ca.key",
            "genpkey -algorithm ed25519 -out ca.key",
            "genrsa -traditional -out ca.key 2048",
        ] {
            let certs = Certs::new();
            openssl(&certs, generate);
            openssl(&certs, "req -x509 -key ca.key -subj /CN=ca -out ca.crt");
            certs.run("create-node 1 --hosts 127.0.0.1 --overwrite");
            certs.run("rotate-ca");
            load_node(&certs).expect(generate);
            openssl(&certs, "verify -CAfile ca.crt node-1.crt");
        }
    }

    #[test]
    fn limit_of_the_tls_library_is_a_short_sentence_with_a_next_step() {
        let certs = Certs::new();
        let refusal = |expected: &str| {
            let error = load_node(&certs).unwrap_err().replace(certs.dir(), "");
            assert!(error.contains(expected) && error.contains("; "), "{error}");
            assert!(error.len() < 220 && !error.contains(['{', '[']), "{error}");
        };
        let issue = |flags: &str| {
            let request =
                "req -x509 -key node-1.key -subj /CN=node:1 -CA ca.crt -CAkey ca.key -out node-1.crt";
            openssl(&certs, &format!("{request} -addext subjectAltName=IP:127.0.0.1 {flags}"));
        };
        let leaf = "-addext basicConstraints=CA:FALSE";
        issue(leaf);
        load_node(&certs).unwrap();
        for (flags, expected) in [
            (format!("{leaf} -sha512"), "signed with an unsupported algorithm"),
            (format!("{leaf} -addext extendedKeyUsage=serverAuth"), "lacks an extended key usage"),
            (format!("{leaf} -addext 1.2.3=critical,ASN1:NULL"), "critical extension"),
            ("-addext basicConstraints=CA:TRUE".to_owned(), "is that of a CA"),
        ] {
            issue(&flags);
            refusal(expected);
        }
        openssl(&certs, "ecparam -genkey -name secp521r1 -out node-1.key");
        issue(leaf);
        refusal("node-1.key: the key is damaged or of an unsupported type");
        openssl(&certs, "pkey -in ca.key -aes128 -passout pass:secret -out node-1.key");
        refusal("the key is encrypted");
        openssl(&certs, "x509 -in ca.crt -outform der -out node-1.crt");
        refusal("such as DER");
        openssl(&certs, "ecparam -genkey -name secp521r1 -out ca.key");
        openssl(&certs, "req -x509 -key ca.key -subj /CN=ca -out ca.crt");
        openssl(&certs, "ecparam -genkey -name prime256v1 -out node-1.key");
        issue(leaf);
        refusal("its CA has an unsupported key");
    }
}
