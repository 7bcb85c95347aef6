//! The thread that writes the lines of an access log.

use std::{
    collections::{HashMap, VecDeque},
    io::{self, Write},
    mem,
    path::PathBuf,
    sync::Arc,
    thread,
    time::Duration,
};

use metrics::Metrics;
use runtime::{clock::Clock, conditions::Condition, log_limit::LogLimit};
use tokio::time::Instant;
use tracing::warn;

use super::{
    Destination, Rotation,
    destination::path_of,
    file::{LogFile, describe_error},
    lines::{CHUNK_BYTES, Chunk, Lines, SITE_END},
    syslog::Syslog,
};
use crate::telemetry::records::RecordsParts;

/// Maximum interval between writes; under load they are more frequent.
const WRITE_INTERVAL: Duration = Duration::from_millis(100);
/// Delay before retrying a target after a failed write.
const RETRY_DELAY: Duration = Duration::from_secs(1);
/// Maximum total bytes queued for unwritable targets.
const WAITING_BYTES_MAX: usize = 64 << 20;
/// Maximum number of empty buffers kept for [`Lines`]. Buffers enlarged by a long line are not kept.
const SPARE_MAX: usize = 16;
const SPARE_BYTES_MAX: usize = 1 << 20;
/// Maximum number of open files when each site has its own.
const FILES_MAX: usize = 256;

/// A sink for log lines. Writes block and may start mid-line. It is never flushed.
type Target = Box<dyn Write + Send>;

/// The state of the writer thread.
pub(super) struct Writer {
    lines: Arc<Lines>,
    outputs: Outputs,
    metrics: Arc<Metrics>,
    /// Bytes that the outputs have not written.
    waiting_bytes: usize,
    spare: Vec<Vec<u8>>,
    /// The rate limit for warnings about unwritable targets.
    warning_limit: LogLimit,
}

enum Outputs {
    One(Output),
    /// One output per site.
    Many {
        outputs: HashMap<String, Output>,
        path: PathBuf,
        rotation: Option<Rotation>,
        clock: Clock,
    },
}

/// A log destination, and the lines queued for it.
struct Output {
    name: String,
    target: Target,
    waiting: VecDeque<Chunk>,
    /// Bytes of the first chunk that are already written.
    written: usize,
    retry_at: Option<Instant>,
    /// Whether lines were left over after the last write attempt.
    is_behind: bool,
}

impl Writer {
    /// Creates a writer that sends `lines` to this destination. Blocking.
    ///
    /// # Errors
    ///
    /// Fails if the file cannot be written. The message says how to fix that.
    pub(super) fn open(
        to: Destination,
        lines: Arc<Lines>,
        parts: &RecordsParts,
    ) -> Result<Self, String> {
        let name = to.to_string();
        let is_by_site = to.is_by_site();
        let outputs = match to {
            Destination::File(path, rotation) => {
                let clock = parts.clock.clone();
                // With per-site files, open the one for requests without a site, to detect problems early.
                let first = path_of(&path, "");
                let mut file = LogFile::new(first.clone(), rotation, clock.clone());
                file.begin()
                    .map_err(|error| describe_error(&first, &error))?;
                let output = Output::new(first.display().to_string(), Box::new(file));
                if is_by_site {
                    Outputs::Many {
                        outputs: HashMap::from([(String::new(), output)]),
                        path,
                        rotation,
                        clock,
                    }
                } else {
                    Outputs::One(output)
                }
            }
            Destination::Stdout => Outputs::One(Output::new(name, Box::new(io::stdout()))),
            Destination::Syslog(server) => {
                Outputs::One(Output::new(name, Box::new(Syslog::new(server))))
            }
        };
        Ok(Self {
            lines,
            outputs,
            metrics: parts.metrics.clone(),
            waiting_bytes: 0,
            spare: Vec::new(),
            warning_limit: LogLimit::default(),
        })
    }

    /// Writes lines until the log is closed.
    pub(super) fn run(mut self) {
        loop {
            // Read the end flag and the flush requests before taking the lines, so that no line is missed.
            let is_last = self.lines.is_ended();
            let flushing = self.lines.take_flushing();
            self.take();
            if is_last {
                let all = self.outputs.all();
                // This is the last write before the log closes, so ignore retry delays.
                all.for_each(|output| output.retry_at = None);
            }
            self.write();
            for waiter in flushing {
                // The waiter may have timed out.
                let _ = waiter.send(());
            }
            if is_last {
                let left = self.outputs.all().map(|output| output.lines_left());
                return self.metrics.log.dropped.inc_by(left.sum());
            }
            thread::park_timeout(WRITE_INTERVAL);
        }
    }

    /// Hands the lines of all threads to their outputs.
    fn take(&mut self) {
        let mut chunks = Vec::new();
        let mut dropped = self.lines.take(&mut self.spare, |chunk| chunks.push(chunk));
        for mut chunk in chunks {
            let has_room = self.waiting_bytes + chunk.bytes.len() <= WAITING_BYTES_MAX;
            let (bytes, lines) = self.outputs.add(&mut chunk, has_room);
            self.waiting_bytes += bytes;
            dropped += lines;
            recycle(&mut self.spare, chunk.bytes);
        }
        if dropped > 0 {
            Condition::Drop.occur("access log lines", "`log.access.to` is too slow or fails");
        }
        self.metrics.log.dropped.inc_by(dropped);
    }

    fn write(&mut self) {
        for output in self.outputs.all() {
            let (lines, result) = output.write(&mut self.waiting_bytes, &mut self.spare);
            output.is_behind = !output.waiting.is_empty();
            self.metrics.log.written.inc_by(lines);
            let (Err(error), to) = (result, &output.name) else {
                continue;
            };
            Condition::Write.set("the access log", Some(format!("{to}: {error}")));
            if self.warning_limit.is_due(to) {
                warn!(%to, %error, "cannot write the access log; buffering up to 64 MiB, then dropping lines");
            }
        }
        if self.lines.is_ended() || self.outputs.all().all(|output| output.retry_at.is_none()) {
            Condition::Write.end("the access log");
        }
        self.outputs.close_some();
    }
}

impl Outputs {
    fn all(&mut self) -> Box<dyn Iterator<Item = &mut Output> + '_> {
        match self {
            Self::One(output) => Box::new(std::iter::once(output)),
            Self::Many { outputs, .. } => Box::new(outputs.values_mut()),
        }
    }

    /// Queues lines for their targets. Without `has_room`, only targets that are keeping up get more. Returns the
    /// number of bytes queued and the number of lines dropped.
    fn add(&mut self, chunk: &mut Chunk, has_room: bool) -> (usize, u64) {
        let (outputs, path, rotation, clock) = match self {
            Self::One(output) if output.is_behind && !has_room => return (0, chunk.lines),
            Self::One(output) => {
                let bytes = chunk.bytes.len();
                output.add(chunk);
                return (bytes, 0);
            }
            Self::Many {
                outputs,
                path,
                rotation,
                clock,
            } => (outputs, path, rotation, clock),
        };
        let mut bytes = 0;
        let mut dropped = 0;
        for line in chunk.bytes.split_inclusive(|byte| *byte == b'\n') {
            let end = line.iter().position(|byte| *byte == SITE_END);
            let (site, line) = line.split_at(end.unwrap_or_default());
            let site = String::from_utf8_lossy(site);
            let line = &line[1..];
            if !outputs.contains_key(&*site) {
                let path = path_of(path, &site);
                let name = path.display().to_string();
                let file = LogFile::new(path, *rotation, clock.clone());
                outputs.insert(site.to_string(), Output::new(name, Box::new(file)));
            }
            match outputs.get_mut(&*site) {
                Some(output) if has_room || !output.is_behind => {
                    output.add_line(line);
                    bytes += line.len();
                }
                _ => dropped += 1,
            }
        }
        (bytes, dropped)
    }

    /// Closes per-site files if too many are open. They are reopened for the next line.
    fn close_some(&mut self) {
        if let Self::Many { outputs, .. } = self
            && outputs.len() > FILES_MAX
        {
            outputs.retain(|_, output| !output.waiting.is_empty());
        }
    }
}

impl Output {
    fn new(name: String, target: Target) -> Self {
        Self {
            name,
            target,
            waiting: VecDeque::new(),
            written: 0,
            retry_at: None,
            is_behind: false,
        }
    }

    /// Queues the lines of a chunk. A small chunk is appended to the previous one; otherwise each would hold 256 KiB
    /// while a server is down.
    fn add(&mut self, chunk: &mut Chunk) {
        match self.waiting.back_mut() {
            Some(last) if last.bytes.len() + chunk.bytes.len() <= last.bytes.capacity() => {
                last.bytes.extend_from_slice(&chunk.bytes);
                last.lines += chunk.lines;
            }
            _ => self.waiting.push_back(mem::take(chunk)),
        }
    }

    fn add_line(&mut self, line: &[u8]) {
        let is_full = |last: &Chunk| last.bytes.len() >= SPARE_BYTES_MAX;
        if self.waiting.back().is_none_or(is_full) {
            self.waiting.push_back(Chunk::default());
        }
        if let Some(last) = self.waiting.back_mut() {
            last.bytes.extend_from_slice(line);
            last.lines += 1;
        }
    }

    fn lines_left(&self) -> u64 {
        self.waiting.iter().map(|chunk| chunk.lines).sum()
    }

    /// Writes as many queued lines as possible. Returns the number of lines written, and the error that stopped it, if
    /// any.
    fn write(
        &mut self,
        waiting_bytes: &mut usize,
        spare: &mut Vec<Vec<u8>>,
    ) -> (u64, io::Result<()>) {
        let mut lines = 0;
        if self.retry_at.is_some_and(|until| Instant::now() < until) {
            return (lines, Ok(()));
        }
        self.retry_at = None;
        while let Some(chunk) = self.waiting.front_mut() {
            if self.written < chunk.bytes.len() {
                match self.target.write(&chunk.bytes[self.written..]) {
                    Ok(count @ 1..) => self.written += count,
                    Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
                    // The reader of a pipe is behind.
                    Err(error) if error.kind() == io::ErrorKind::WouldBlock => {
                        return (lines, Ok(()));
                    }
                    failed => {
                        self.retry_at = Some(Instant::now() + RETRY_DELAY);
                        let error = failed.err();
                        let error = error.unwrap_or_else(|| io::ErrorKind::WriteZero.into());
                        return (lines, Err(error));
                    }
                }
                continue;
            }
            lines += chunk.lines;
            *waiting_bytes -= chunk.bytes.len();
            self.written = 0;
            recycle(spare, mem::take(&mut chunk.bytes));
            self.waiting.pop_front();
        }
        (lines, Ok(()))
    }
}

/// Keeps a written buffer for reuse, if its size is suitable.
fn recycle(spare: &mut Vec<Vec<u8>>, mut bytes: Vec<u8>) {
    let is_reusable = (CHUNK_BYTES..=SPARE_BYTES_MAX).contains(&bytes.capacity());
    if is_reusable && spare.len() < SPARE_MAX {
        bytes.clear();
        spare.push(bytes);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn chunk(text: &str) -> Chunk {
        let mut bytes = Vec::with_capacity(CHUNK_BYTES);
        bytes.extend_from_slice(text.as_bytes());
        let lines = text.lines().count() as u64;
        Chunk { bytes, lines }
    }

    #[test]
    fn small_chunks_are_merged_while_queued() {
        let mut output = Output::new(String::new(), Box::new(io::stdout()));
        (0..10_000).for_each(|_| output.add(&mut chunk("a line\n")));
        assert_eq!((output.waiting.len(), output.lines_left()), (1, 10_000));
        output.add(&mut chunk(&"x".repeat(CHUNK_BYTES)));
        assert_eq!(output.waiting.len(), 2);
    }

    #[test]
    fn a_site_whose_file_cannot_be_written_does_not_block_others() {
        let mut outputs = Outputs::Many {
            outputs: HashMap::new(),
            path: "/logs/$site".into(),
            rotation: None,
            clock: Clock::system(),
        };
        let both = "one\0a\ntwo\0b\n";
        assert_eq!(outputs.add(&mut chunk(both), true), (4, 0));
        for output in outputs.all() {
            output.is_behind = output.name.ends_with("/one");
        }
        assert_eq!(outputs.add(&mut chunk(both), false), (2, 1));
        assert_eq!(outputs.add(&mut chunk(both), true), (4, 0));
    }
}
