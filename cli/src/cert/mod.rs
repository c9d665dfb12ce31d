//! `flotilla cert`: creates a CA and the certificates of nodes and users. It needs no running cluster.

mod authority;
mod ca_key;
mod list;
mod revocation;

use std::path::PathBuf;
use std::time::Duration;

use anyhow::Result;
use flotilla_env::tls::{Certificate, Subject, pem};
use flotilla_env::{Clock, SystemClock};
use flotilla_proto::ctrl_v1::access::{ROOT, check_user_name};
use flotilla_proto::duration::format_time;
use serde_json::json;

use crate::output::Existing;
use crate::{GlobalArgs, duration, exit, output};

pub use authority::CertsDir;
pub use revocation::check_revocation;

const AFTER_HELP: &str = "\
The directory holds ca.crt, ca.key, node-N.crt, node-N.key, client-NAME.crt and client-NAME.key. Keys are \
readable only by their owner. Copy ca.crt and a node's own two files to that node's --certs-dir. Keep ca.key \
off the nodes: anyone who has it can act as any user or node.

To create a secure cluster:

    flotilla cert create-ca
    flotilla cert create-node 1 --hosts db1.example.org,10.0.0.1    # and so on for each node
    flotilla cert create-client root";

/// Arguments of `flotilla cert`.
#[derive(clap::Args, Debug)]
#[command(after_help = AFTER_HELP)]
pub struct CertArgs {
    /// Directory of the certificates and keys
    #[arg(long, global = true, env = "FLOTILLA_CERTS_DIR", value_name = "DIR", default_value = "certs")]
    certs_dir: PathBuf,
    /// Private key of the CA [default: ca.key in --certs-dir]
    #[arg(long, global = true, value_name = "FILE")]
    ca_key: Option<PathBuf>,
    #[command(subcommand)]
    command: CertCommand,
}

#[derive(clap::Subcommand, Debug)]
enum CertCommand {
    /// Create a certificate authority (CA). An existing one is never replaced
    CreateCa(CaArgs),
    /// Create the certificate of a node
    CreateNode {
        /// Node id
        #[arg(value_name = "N", value_parser = crate::units::parse_positive)]
        node: u64,
        /// Comma-separated DNS names and IP addresses at which nodes and clients reach this node, including
        /// those of any load balancer
        #[arg(long, required = true, value_delimiter = ',', value_parser = parse_host)]
        hosts: Vec<String>,
        #[command(flatten)]
        options: IssueArgs,
    },
    /// Create the certificate of a user. The user `root` is built in and may do everything
    CreateClient {
        /// Name of the user
        #[arg(value_parser = parse_user)]
        user: String,
        #[command(flatten)]
        options: IssueArgs,
    },
    /// List the certificates with their serial numbers and expiry times
    List,
    /// Start to replace the CA: add a new CA to ca.crt, and sign with it from now on
    RotateCa(CaArgs),
    /// Finish replacing the CA: remove all but the current CA from ca.crt
    RetireCa,
}

#[derive(clap::Args, Debug)]
struct CaArgs {
    /// Time until the CA expires
    #[arg(long, value_name = "DURATION", default_value = "3650d", value_parser = duration::parse_ttl)]
    lifetime: Duration,
}

#[derive(clap::Args, Debug)]
struct IssueArgs {
    /// Time until the certificate expires. It expires with the CA at the latest
    #[arg(long, value_name = "DURATION", default_value = "365d", value_parser = duration::parse_ttl)]
    lifetime: Duration,
    /// Replace an existing certificate and its key
    #[arg(long)]
    overwrite: bool,
}

impl IssueArgs {
    fn existing(&self) -> Existing {
        if self.overwrite { Existing::Replace } else { Existing::Keep }
    }
}

fn parse_host(text: &str) -> Result<String, String> {
    let host = text.trim().trim_matches(['[', ']']);
    let is_label = |label: &str| {
        (1..=63).contains(&label.len())
            && label.bytes().all(|b| b.is_ascii_alphanumeric() || b"-_".contains(&b))
    };
    let is_name = host.strip_prefix("*.").unwrap_or(host).split('.').all(is_label)
        && !host.bytes().all(|byte| byte.is_ascii_digit() || byte == b'.');
    match is_name || host.parse::<std::net::IpAddr>().is_ok() {
        true => Ok(host.to_owned()),
        false => Err("expected a DNS name or an IP address, without a port".to_owned()),
    }
}

fn parse_user(name: &str) -> Result<String, String> {
    if name != ROOT {
        check_user_name(name)?;
    }
    Ok(name.to_owned())
}

/// Issues a certificate, and names the one that it replaces, whose serial number is recorded nowhere else.
fn issue(dir: &CertsDir, subject: &Subject, hosts: &[String], options: &IssueArgs) -> Result<Vec<PathBuf>> {
    let old = pem::read_certificates(&dir.files_of(subject).0).ok();
    let old = old.and_then(|chain| Certificate::from_der(&chain[0]).ok());
    let files = dir.issue(subject, hosts, options.lifetime, options.existing())?;
    if let Some(old) = old.filter(|old| old.not_after_ms > SystemClock.now_ms()) {
        output::stderr_line(format_args!(
            "the replaced certificate expires at {}; to refuse it before that, run `flotilla user revoke-cert {}`",
            format_time(old.not_after_ms),
            old.serial
        ));
    }
    Ok(files)
}

/// Runs `flotilla cert`.
pub fn run(global: &GlobalArgs, args: CertArgs) -> Result<()> {
    let dir = CertsDir::new(args.certs_dir, args.ca_key);
    let (files, next) = match args.command {
        CertCommand::List => return list::print(global, &dir),
        CertCommand::CreateCa(CaArgs { lifetime }) => {
            (dir.create_ca(lifetime)?, "next, run `flotilla cert create-node` for each node")
        }
        CertCommand::CreateNode { node, hosts, options } => (
            issue(&dir, &Subject::Node(node), &hosts, &options)?,
            "copy both files and ca.crt to the node's --certs-dir; a running node reloads them",
        ),
        CertCommand::CreateClient { user, options } => (
            issue(&dir, &Subject::User(user), &[], &options)?,
            "pass them as --cert and --key, and ca.crt as --ca-cert",
        ),
        CertCommand::RotateCa(CaArgs { lifetime }) => (
            dir.rotate_ca(lifetime)?,
            "first copy ca.crt to every node and client, then renew every certificate with --overwrite, and \
             finally run `flotilla cert retire-ca`",
        ),
        CertCommand::RetireCa => {
            let current = dir.current_ca_name()?;
            let stale = list::read(&dir)?.into_iter().filter(|it| !it.is_ca && it.issuer != current);
            let stale: Vec<_> = stale.map(|it| it.file).collect();
            if !stale.is_empty() {
                return Err(exit::failure(format!(
                    "an earlier CA signed {}; renew each with --overwrite and deploy it, or delete it",
                    stale.join(", ")
                )));
            }
            (dir.retire_ca()?, "copy it to every node and client")
        }
    };
    let files: Vec<_> = files.iter().map(|file| file.display().to_string()).collect();
    if global.json {
        return output::json(&json!({ "files": files }));
    }
    output::line(format_args!("wrote {}\n{next}", files.join(" and ")))
}
