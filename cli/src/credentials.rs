//! The global flags with which a command authenticates the cluster and itself.

use std::path::PathBuf;
use std::time::Duration;

use anyhow::Result;
use flotilla_env::tls::Tls;
use flotilla_env::{Credentials, Environment, Token};

use crate::args::GLOBAL_HEADING;
use crate::endpoints::Endpoints;
use crate::{GlobalArgs, exit};

// The doc comment of a flattened struct would become part of the help text.
#[derive(clap::Args, Clone, Debug)]
pub struct CredentialFlags {
    /// PEM file with the cluster's CA certificates. Setting it turns on TLS [default: no TLS]
    #[arg(long, global = true, env = "FLOTILLA_CA_CERT", value_name = "FILE", help_heading = GLOBAL_HEADING)]
    pub(crate) ca_cert: Option<PathBuf>,
    /// PEM file with the user's client certificate [default: none]
    #[arg(long = "cert", global = true, env = "FLOTILLA_CERT", value_name = "FILE")]
    #[arg(help_heading = GLOBAL_HEADING)]
    pub(crate) client_cert: Option<PathBuf>,
    /// PEM file with the private key of --cert [default: none]
    #[arg(long = "key", global = true, env = "FLOTILLA_KEY", value_name = "FILE")]
    #[arg(help_heading = GLOBAL_HEADING)]
    pub(crate) client_key: Option<PathBuf>,
    /// The user's token, which is used instead of --cert. Prefer the variable, because other users of this
    /// host can see a command line [default: none]
    #[arg(long = "token", global = true, env = "FLOTILLA_TOKEN", hide_env_values = true)]
    #[arg(value_name = "TOKEN", help_heading = GLOBAL_HEADING)]
    pub(crate) user_token: Option<String>,
}

impl GlobalArgs {
    /// Reads the files that the flags name into [`GlobalArgs::credentials`].
    ///
    /// # Errors
    /// Returns a usage error if the flags do not fit together or a file cannot be used.
    pub fn load_credentials(&mut self) -> Result<()> {
        let CredentialFlags { ca_cert, client_cert, client_key, user_token } = &mut self.credential_flags;
        // The token is parsed here, because clap would print an invalid one. `$(cat FILE)` keeps a
        // byte order mark and a carriage return.
        let parse = |token: String| {
            token.trim_start_matches('\u{feff}').trim_end_matches(['\r', '\n']).parse::<Token>()
        };
        let token = user_token.take().map(parse).transpose();
        let token = token.map_err(|error| exit::usage_error(format!("--token: {error}")))?;
        let identity = match (client_cert.as_deref(), client_key.as_deref()) {
            _ if token.is_some() => None,
            (Some(cert), Some(key)) => Some((cert, key)),
            (None, None) => None,
            _ => return Err(exit::usage_error("--cert and --key must be given together")),
        };
        if ca_cert.is_none() && (token.is_some() || identity.is_some()) {
            return Err(exit::usage_error(
                "--token and --cert are used only over TLS; set --ca-cert or FLOTILLA_CA_CERT to the \
                 cluster's ca.crt",
            ));
        }
        let tls = ca_cert.as_deref().map(|ca_cert| Tls::client(ca_cert, identity)).transpose();
        let tls = tls.map_err(|error| exit::usage_error(error.to_string()))?;
        self.credentials = Credentials { tls, token };
        Ok(())
    }

    /// Returns an environment with new connections, whose calls present the user's credentials and follow
    /// `--relay`. A [`Client`](flotilla_client::Client) relays by itself, so it needs only the credentials.
    pub fn environment(&self) -> Environment {
        self.relay.apply(&self.credentials.environment(), &self.endpoints.0)
    }

    /// Returns these flags with other endpoints and another timeout.
    pub fn with(&self, endpoints: &[String], timeout: Duration) -> Self {
        Self {
            endpoints: Endpoints(endpoints.to_vec()),
            timeout,
            has_default_endpoints: false,
            ..self.clone()
        }
    }
}
