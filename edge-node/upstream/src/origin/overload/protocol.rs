//! The messages between an edge and the owner of a queue: lines of JSON in both directions. An empty line is a heartbeat.

use std::{io, time::Duration};

use runtime::net::BoxStream;
use serde::{Deserialize, Serialize, de::DeserializeOwned};
use tokio::{
    io::{
        AsyncBufReadExt as _, AsyncReadExt as _, AsyncWriteExt as _, BufReader, ReadHalf, WriteHalf,
    },
    sync::mpsc,
    time::{sleep, timeout},
};

use super::{
    queues::QueueId,
    scheduler::{Demand, Ending, QueueVerdict},
};

const HEARTBEAT_INTERVAL: Duration = Duration::from_secs(1);
/// How long messages that nobody waits for are collected for one write.
const BATCH_INTERVAL: Duration = Duration::from_millis(10);
const LINE_BYTES_MAX: u64 = 4 << 10;

/// A message to the owner. The edge numbers its requests.
#[derive(Debug, Serialize, Deserialize)]
pub(super) struct Report {
    pub number: u64,
    /// Whether the request waits for a verdict, or has waited.
    pub waits: bool,
    pub event: Event,
}

#[derive(Debug, Serialize, Deserialize)]
pub(super) enum Event {
    Begin(QueueId, Demand),
    End(Ending),
}

/// A message from the owner. A request that does not wait gets one only if the origin is saturated.
#[derive(Debug, Serialize, Deserialize)]
pub(super) struct Reply {
    pub number: u64,
    pub verdict: QueueVerdict,
    pub queue: QueueId,
    pub is_saturated: bool,
}

/// Writes `messages` until their channel closes.
pub(super) async fn write<M: Serialize>(
    mut writer: WriteHalf<BoxStream>,
    messages: &mut mpsc::Receiver<M>,
    is_urgent: fn(&M) -> bool,
) -> io::Result<()> {
    let batch_max = messages.max_capacity();
    let mut batch = Vec::new();
    while timeout(
        HEARTBEAT_INTERVAL,
        messages.recv_many(&mut batch, batch_max),
    )
    .await
        != Ok(0)
    {
        let may_pause = !batch.is_empty() && !batch.iter().any(is_urgent);
        let lines = batch
            .drain(..)
            .map(|message| serde_json::to_string(&message));
        let text = lines.collect::<Result<Vec<_>, _>>()?.join("\n") + "\n";
        writer.write_all(text.as_bytes()).await?;
        writer.flush().await?;
        if may_pause {
            sleep(BATCH_INTERVAL).await;
        }
    }
    Ok(())
}

/// Passes each message to `handle`, until the stream ends or is silent for `silence_max`.
pub(super) async fn read<M: DeserializeOwned>(
    reader: ReadHalf<BoxStream>,
    silence_max: Duration,
    mut handle: impl FnMut(M) -> io::Result<()>,
) -> io::Result<()> {
    let mut reader = BufReader::new(reader).take(LINE_BYTES_MAX);
    let mut line = String::new();
    while timeout(silence_max, reader.read_line(&mut line)).await?? > 0 {
        if line != "\n" {
            handle(serde_json::from_str(&line)?)?;
        }
        line.clear();
        reader.set_limit(LINE_BYTES_MAX);
    }
    Ok(())
}
