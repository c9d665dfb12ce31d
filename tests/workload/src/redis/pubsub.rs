//! Publishes numbered messages between each pair of nodes in turn, over TCP. Faults may lose messages, but
//! must not repeat or reorder them.

use std::sync::Arc;
use std::time::Duration;

use futures::{FutureExt, StreamExt};
use redis::{Client, ProtocolVersion, RedisResult, cmd};
use tokio::time::{sleep, timeout};
use tokio_util::sync::CancellationToken;

use super::{RedisTarget, TIMEOUT};

/// The number of messages in a round, and the delay before each.
const MESSAGES: usize = 20;
const INTERVAL: Duration = Duration::from_millis(50);

/// Runs until a round delivers all its messages after `stop` is cancelled. Returns the number of rounds that
/// delivered all.
///
/// # Errors
/// Lists the messages of the first round that repeated or reordered one.
pub async fn run_pubsub(target: Arc<RedisTarget>, stop: CancellationToken) -> Result<u64, String> {
    let mut complete = 0;
    for round in 0_usize.. {
        let mut received = Vec::new();
        drop(timeout(TIMEOUT, run_round(&target, round, &mut received).boxed()).await);
        if received.windows(2).any(|pair| pair[0] >= pair[1]) {
            return Err(format!("round {round}: the subscriber received the messages {received:?}"));
        }
        if received.len() == MESSAGES {
            complete += 1;
            if stop.is_cancelled() {
                break;
            }
        }
        sleep(INTERVAL).await;
    }
    Ok(complete)
}

async fn run_round(target: &RedisTarget, round: usize, received: &mut Vec<usize>) -> RedisResult<()> {
    let nodes = target.addresses.len();
    let channel = format!("round{round}");
    let client = Client::open(format!("redis://{}", target.addresses[round % nodes]))?;
    let mut subscriber = client.get_async_pubsub().boxed().await?;
    subscriber.subscribe(channel.as_str()).await?;
    let address = &target.addresses[(round + 1 + round / nodes) % nodes];
    let mut publisher = target.connect(0, address, ProtocolVersion::RESP2).boxed().await?;
    let publishing = async {
        for number in 0..MESSAGES {
            sleep(INTERVAL).await;
            publisher.send_packed_command(cmd("PUBLISH").arg(channel.as_str()).arg(number)).await?;
        }
        RedisResult::Ok(())
    };
    let receiving = async {
        let mut messages = subscriber.into_on_message().take(MESSAGES);
        while let Some(message) = messages.next().await {
            received.push(message.get_payload::<usize>().expect("a number"));
        }
        RedisResult::Ok(())
    };
    tokio::try_join!(publishing, receiving).map(drop)
}
