//! `flotilla-lab bench delay`: a TCP proxy that adds a fixed round-trip time, without root or netem.
//!
//! It uses threads, because tokio's timers round up to a millisecond and would double a delay of that size.
//! Unlike a real link, it loses nothing, and TCP's handshake and congestion control do not see the delay.

use std::io::{self, Read, Write};
use std::net::{Ipv4Addr, Shutdown, TcpListener, TcpStream};
use std::sync::mpsc;
use std::thread;
use std::time::{Duration, Instant};

use anyhow::{Context, Result};
use clap::Args;
use flotilla_cli::duration;

/// The size of one read from the sender.
const CHUNK_BYTES_MAX: usize = 64 * 1024;
/// The number of chunks in flight in one direction, above which the sender has to wait.
const QUEUED_CHUNKS_MAX: usize = 4096;

/// The flags of `bench delay`.
#[derive(Args, Debug)]
pub struct DelayArgs {
    /// Loopback port to listen on
    #[arg(long, value_name = "PORT")]
    from: u16,
    /// Loopback port of the server
    #[arg(long, value_name = "PORT")]
    to: u16,
    /// Time to add to a round trip, half of it in each direction
    #[arg(long, value_name = "DURATION", value_parser = duration::parse)]
    round_trip: Duration,
}

/// Runs `flotilla-lab bench delay`. It blocks until the process is stopped.
pub fn run(args: &DelayArgs) -> Result<()> {
    let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, args.from))
        .with_context(|| format!("cannot listen on port {}", args.from))?;
    loop {
        let (client, _) = listener.accept().context("cannot accept a connection")?;
        // If the server is not listening yet, the client sees its connection close.
        let _ = relay(client, args.to, args.round_trip);
    }
}

/// Connects to `port`, and starts to forward both directions.
fn relay(client: TcpStream, port: u16, round_trip: Duration) -> io::Result<()> {
    let server = TcpStream::connect((Ipv4Addr::LOCALHOST, port))?;
    client.set_nodelay(true)?;
    server.set_nodelay(true)?;
    forward(client.try_clone()?, server.try_clone()?, round_trip / 2);
    forward(server, client, round_trip / 2);
    Ok(())
}

/// Starts to copy one direction. Reading continues while earlier chunks wait, so their delays do not add up.
fn forward(mut from: TcpStream, mut to: TcpStream, delay: Duration) {
    let (sender, receiver) = mpsc::sync_channel::<(Instant, Vec<u8>)>(QUEUED_CHUNKS_MAX);
    thread::spawn(move || {
        let mut buffer = vec![0; CHUNK_BYTES_MAX];
        while let Ok(length @ 1..) = from.read(&mut buffer) {
            if sender.send((Instant::now() + delay, buffer[..length].to_vec())).is_err() {
                break;
            }
        }
    });
    thread::spawn(move || {
        for (due, chunk) in receiver {
            thread::sleep(due.saturating_duration_since(Instant::now()));
            if to.write_all(&chunk).is_err() {
                break;
            }
        }
        let _ = to.shutdown(Shutdown::Write);
    });
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn both_directions_are_delayed_and_closed() {
        let round_trip = Duration::from_millis(100);
        let proxy = TcpListener::bind("127.0.0.1:0").unwrap();
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let mut client = TcpStream::connect(proxy.local_addr().unwrap()).unwrap();
        relay(proxy.accept().unwrap().0, listener.local_addr().unwrap().port(), round_trip).unwrap();
        let (mut server, _) = listener.accept().unwrap();
        let started = Instant::now();
        client.write_all(b"request").unwrap();
        client.shutdown(Shutdown::Write).unwrap();
        assert_eq!(io::read_to_string(&server).unwrap(), "request");
        server.write_all(b"reply").unwrap();
        drop(server);
        assert_eq!(io::read_to_string(client).unwrap(), "reply");
        assert!(started.elapsed() >= round_trip);
    }
}
