//! Connects to the cluster that the environment variables name, and runs one of the examples.

mod bank;
mod discovery;
mod election;
mod quickstart;

use std::env::var;
use std::error::Error;
use std::path::Path;

use flotilla_client::{Client, ClientOptions, Environment, Tls};

#[tokio::main]
async fn main() -> Result<(), Box<dyn Error>> {
    match std::env::args().nth(1).as_deref() {
        Some("quickstart") => quickstart::run(connect().await?).await,
        Some("bank") => bank::run(connect().await?).await,
        Some("discovery") => discovery::run(connect().await?).await,
        Some("election") => election::run(connect().await?).await,
        _ => Err("name an example: quickstart, bank, discovery or election".into()),
    }
}

async fn connect() -> Result<Client, Box<dyn Error>> {
    let endpoints = var("FLOTILLA_ENDPOINTS").unwrap_or_else(|_| "127.0.0.1:7101".to_owned());
    let mut options = ClientOptions::new(endpoints.split(','));
    if let Ok(ca_cert) = var("FLOTILLA_CA_CERT") {
        let ca_cert = Path::new(&ca_cert);
        options = match (var("FLOTILLA_TOKEN"), var("FLOTILLA_CERT"), var("FLOTILLA_KEY")) {
            (Ok(token), ..) => options.tls(Tls::client(ca_cert, None)?).token(token.parse()?),
            (_, Ok(cert), Ok(key)) => options.tls(Tls::client(ca_cert, Some((cert.as_ref(), key.as_ref())))?),
            _ => return Err("set FLOTILLA_CERT and FLOTILLA_KEY, or set FLOTILLA_TOKEN".into()),
        };
    }
    Ok(Client::connect_with(options, &Environment::real()).await?)
}
