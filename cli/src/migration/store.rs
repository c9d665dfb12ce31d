//! `flotilla migration store`: serves presigned URLs, so that clusters do not need the bucket's credentials.

use std::net::SocketAddr;
use std::path::PathBuf;
use std::sync::LazyLock;
use std::time::Duration;

use anyhow::{Context, Result};
use flotilla_node::logging::Format;
use flotilla_objstore::{Credentials, MigrationStore, ServerOptions};
use tokio::net::TcpListener;
use tokio_util::sync::CancellationToken;

use super::target;
use crate::GlobalArgs;
use crate::node::start_logging;
use crate::stop::ShutdownSignals;
use crate::units::Unit;
use crate::{duration, output};

static URL_TTL_DEFAULT: LazyLock<String> =
    LazyLock::new(|| Unit::Seconds.format(ServerOptions::new("").url_ttl.as_secs()));

/// Arguments of `flotilla migration store`.
#[derive(clap::Args, Debug)]
#[command(
    after_help = "The bucket's credentials come from the environment (AWS_*) or --credentials-file. Either \
        must set FLOTILLA_STORE_TOKEN, which clients must present. Set it under the same name in the \
        environment or credentials file of each node, together with FLOTILLA_STORE_URL, the URL at which the \
        nodes reach the store. The migration store is stateless and serves plain HTTP, so put it behind a \
        TLS proxy on untrusted networks."
)]
pub struct StoreArgs {
    /// Bucket and prefix that hold the backups
    #[arg(value_name = "s3://bucket/prefix")]
    bucket: String,
    /// HTTP listen address
    #[arg(long, default_value = "127.0.0.1:7900", value_name = "ADDR")]
    listen: SocketAddr,
    /// Lifetime of a presigned URL
    #[arg(long, value_name = "DURATION", default_value = URL_TTL_DEFAULT.as_str())]
    #[arg(value_parser = duration::parse)]
    url_ttl: Duration,
    /// Credentials file with NAME=value lines and mode 0600 [default: the environment]
    #[arg(long, value_name = "FILE")]
    credentials_file: Option<PathBuf>,
    /// Write the log as JSON, one object per line
    #[arg(long)]
    log_json: bool,
}

/// Runs `flotilla migration store` until SIGTERM or SIGINT.
pub async fn run(global: &GlobalArgs, args: StoreArgs) -> Result<()> {
    start_logging(if args.log_json { Format::Json } else { Format::Text })?;
    let credentials = Credentials::load(args.credentials_file.as_deref()).map_err(target::to_exit_error)?;
    let options = ServerOptions { url_ttl: args.url_ttl, ..ServerOptions::new(args.bucket) };
    let store = MigrationStore::new(&options, &credentials).map_err(target::to_exit_error)?;
    let listener =
        TcpListener::bind(args.listen).await.with_context(|| format!("cannot listen on {}", args.listen))?;
    let address = listener.local_addr()?;
    if global.json {
        output::json(&serde_json::json!({ "url": format!("http://{address}") }))?;
    } else {
        output::line(format!(
            "migration store listening on http://{address}; back up with \
             `flotilla backup start http://{address}`"
        ))?;
    }
    let mut signals = ShutdownSignals::listen()?;
    let stop = CancellationToken::new();
    let stopping = stop.clone();
    tokio::spawn(async move {
        signals.next().await;
        stopping.cancel();
    });
    store.serve(listener, stop).await;
    Ok(())
}
