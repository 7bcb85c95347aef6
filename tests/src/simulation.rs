//! A simulated network that implements [`runtime::net::Net`].
//!
//! turmoil gives every host its own runtime, clock and sockets. Messages take time, and a test can break and repair
//! links. chitchat uses the system's random numbers, so two runs with one seed differ, and tests assert properties
//! instead of traces.

use std::{
    fmt, io,
    net::SocketAddr,
    ops::RangeInclusive,
    sync::{Arc, Mutex, PoisonError},
    time::{Duration, SystemTime},
};

use anyhow::{Result, anyhow, bail};
use async_trait::async_trait;
use runtime::{
    clock::Clock,
    net::{AcceptedStream, BoxStream, Datagrams, Listener, Net},
};
use tracing::{
    Event, Metadata,
    field::{Field, Visit},
    subscriber::{DefaultGuard, NoSubscriber, set_global_default},
};
use tracing_subscriber::{
    EnvFilter, Layer, Registry,
    filter::filter_fn,
    fmt::{format::Writer, time::FormatTime},
    layer::{Context as LayerContext, SubscriberExt as _},
    registry::LookupSpan,
    util::SubscriberInitExt as _,
};
use turmoil::net::{TcpListener, TcpStream, UdpSocket};

/// Simulated time of one step.
pub const TICK: Duration = Duration::from_millis(1);
/// 2026-01-01, when every simulation begins.
const EPOCH_S: u64 = 1_767_225_600;

/// The simulated network of the current host.
#[derive(Clone, Copy, Debug, Default)]
pub struct SimNet;

#[async_trait]
impl Net for SimNet {
    async fn listen(&self, at: SocketAddr) -> io::Result<Box<dyn Listener>> {
        let listener = TcpListener::bind(at).await?;
        let local = listener.local_addr()?;
        Ok(Box::new(SimListener { listener, local }))
    }

    async fn connect(&self, to: &str) -> io::Result<BoxStream> {
        Ok(Box::new(TcpStream::connect(address_of(to)?).await?))
    }

    async fn datagrams(&self, at: SocketAddr) -> io::Result<Arc<dyn Datagrams>> {
        let socket = UdpSocket::bind(at).await?;
        let local = socket.local_addr()?;
        Ok(Arc::new(SimDatagrams { socket, local }))
    }

    async fn resolve(&self, name: &str) -> io::Result<Vec<SocketAddr>> {
        Ok(vec![address_of(name)?])
    }
}

/// turmoil resolves host names without a request.
fn address_of(name: &str) -> io::Result<SocketAddr> {
    if let Ok(address) = name.parse() {
        return Ok(address);
    }
    let bad = || {
        io::Error::new(
            io::ErrorKind::InvalidInput,
            format!("{name:?} is not host:port"),
        )
    };
    let (host, port) = name.rsplit_once(':').ok_or_else(bad)?;
    let port = port.parse().map_err(|_| bad())?;
    Ok((turmoil::lookup(host), port).into())
}

struct SimListener {
    listener: TcpListener,
    local: SocketAddr,
}

#[async_trait]
impl Listener for SimListener {
    async fn accept(&self) -> io::Result<AcceptedStream> {
        let (stream, from) = self.listener.accept().await?;
        let to = stream.local_addr()?;
        Ok(AcceptedStream {
            stream: Box::new(stream),
            from,
            to,
        })
    }

    fn local_addr(&self) -> SocketAddr {
        self.local
    }
}

struct SimDatagrams {
    socket: UdpSocket,
    local: SocketAddr,
}

#[async_trait]
impl Datagrams for SimDatagrams {
    async fn send_to(&self, datagram: &[u8], to: SocketAddr) -> io::Result<()> {
        self.socket.send_to(datagram, to).await.map(|_| ())
    }

    async fn recv_from(&self, buffer: &mut [u8]) -> io::Result<(usize, SocketAddr)> {
        self.socket.recv_from(buffer).await
    }

    fn local_addr(&self) -> SocketAddr {
        self.local
    }
}

/// The wall clock of the current host. The clocks of all hosts agree.
pub fn sim_clock() -> Clock {
    let passed = turmoil::sim_elapsed().unwrap_or_default();
    Clock::tokio(SystemTime::UNIX_EPOCH + Duration::from_secs(EPOCH_S) + passed)
}

/// Prints log messages that pass the filter in `SIM_LOG`.
fn log() {
    // This fails if an earlier simulation has already installed a subscriber.
    let _ = match printing() {
        Some(printing) => set_global_default(Registry::default().with(printing)),
        // While a `LogCapture` is the only subscriber, tracing disables each message that another thread logs first.
        None => set_global_default(NoSubscriber::new()),
    };
}

fn printing<S>() -> Option<impl Layer<S>>
where
    S: tracing::Subscriber + for<'a> LookupSpan<'a>,
{
    let filter = EnvFilter::try_from_env("SIM_LOG").ok()?;
    let printing = tracing_subscriber::fmt::layer().with_ansi(false);
    Some(printing.with_timer(SimTime).with_filter(filter))
}

/// The log messages of all nodes with one target, and their simulated times. Clones share them.
#[derive(Clone, Debug)]
pub struct LogCapture {
    target: &'static str,
    messages: Arc<Mutex<Vec<(Duration, String)>>>,
}

impl LogCapture {
    /// Records the messages with `target` of simulations on this thread, until the guard is dropped. Messages for
    /// `SIM_LOG` are still printed.
    pub fn begin(target: &'static str) -> (Self, DefaultGuard) {
        let capture = Self {
            target,
            messages: Arc::default(),
        };
        // Requests have a description only if access messages are enabled.
        let is_captured = move |event: &Metadata<'_>| [target, "access"].contains(&event.target());
        let layer = capture.clone().with_filter(filter_fn(is_captured));
        let registry = Registry::default().with(layer);
        // An absent layer would enable the span of every simulated step.
        let guard = match printing() {
            Some(printing) => registry.with(printing).set_default(),
            None => registry.set_default(),
        };
        (capture, guard)
    }

    /// The messages since `then`, as fields with their values.
    pub fn since(&self, then: Duration) -> Vec<String> {
        let messages = self.messages.lock().unwrap_or_else(PoisonError::into_inner);
        let later = messages.iter().rev().take_while(|(at, _)| *at >= then);
        later.map(|(_, words)| words.clone()).collect()
    }
}

impl<S: tracing::Subscriber> Layer<S> for LogCapture {
    fn on_event(&self, event: &Event<'_>, _: LayerContext<'_, S>) {
        if event.metadata().target() == self.target {
            let mut words = FieldText(String::new());
            event.record(&mut words);
            let at = turmoil::sim_elapsed().unwrap_or_default();
            let mut messages = self.messages.lock().unwrap_or_else(PoisonError::into_inner);
            messages.push((at, words.0));
        }
    }
}

struct FieldText(String);

impl Visit for FieldText {
    fn record_debug(&mut self, field: &Field, value: &dyn fmt::Debug) {
        self.0.push_str(&format!("{field}={value:?};"));
    }
}

/// Stamps events with simulated seconds.
struct SimTime;

impl FormatTime for SimTime {
    fn format_time(&self, out: &mut Writer<'_>) -> fmt::Result {
        let passed = turmoil::sim_elapsed().unwrap_or_default();
        write!(out, "{:.3}", passed.as_secs_f64())
    }
}

/// A simulation, its seed, and the pace it is driven at.
pub struct Simulation {
    /// turmoil's own handle, for partitions and crashes.
    pub sim: turmoil::Sim<'static>,
    /// The seed of its random numbers.
    pub seed: u64,
    /// Minimum real time per step. Disk I/O is real, so without it simulated deadlines could expire during a read.
    pub pace: Duration,
}

impl Simulation {
    /// A simulation with messages that take 1 to 100 ms. The seed comes from the variable `SIM_SEED`, or is random; it
    /// is always printed. `SIM_LOG` is a filter like `RUST_LOG`, and selects the log messages that are printed.
    pub fn new() -> Self {
        log();
        let given = std::env::var_os("SIM_SEED").and_then(|v| v.to_str()?.parse().ok());
        let seed = given.unwrap_or_else(rand::random);
        #[expect(clippy::print_stdout, reason = "a failing test must tell its seed")]
        {
            println!("SIM_SEED={seed}");
        }
        let latency = Duration::from_millis(1)..=Duration::from_millis(100);
        Self::of(seed, TICK, latency)
    }

    /// A simulation with this seed, steps of `tick`, and messages that take `latency`, but at least one step.
    pub fn of(seed: u64, tick: Duration, latency: RangeInclusive<Duration>) -> Self {
        let sim = turmoil::Builder::new()
            .rng_seed(seed)
            .enable_random_order()
            .tick_duration(tick)
            .min_message_latency(*latency.start())
            .max_message_latency(*latency.end())
            .simulation_duration(Duration::from_secs(24 * 3600))
            .tcp_capacity(64 * 1024)
            .udp_capacity(64 * 1024)
            .build();
        Self {
            sim,
            seed,
            pace: Duration::ZERO,
        }
    }

    /// Advances the simulated time.
    ///
    /// # Errors
    ///
    /// A host's software failed.
    pub fn pass(&mut self, time: Duration) -> Result<()> {
        self.until("", time, || false).or_else(|error| {
            if error.to_string().starts_with(NOT_YET) {
                Ok(())
            } else {
                Err(error)
            }
        })
    }

    /// Runs the simulation until the condition `holds` is true.
    ///
    /// # Errors
    ///
    /// It does not hold within `limit` of simulated time, or a host's software failed.
    pub fn until(
        &mut self,
        what: &str,
        limit: Duration,
        mut holds: impl FnMut() -> bool,
    ) -> Result<()> {
        let end = self.sim.elapsed() + limit;
        while !holds() {
            if self.sim.elapsed() >= end {
                bail!("{NOT_YET} {limit:?} (seed {}): {what}", self.seed);
            }
            self.step()?;
        }
        Ok(())
    }

    /// Advances by one tick. Returns whether every client of the simulation has finished.
    ///
    /// # Errors
    ///
    /// A host's software failed.
    pub fn step(&mut self) -> Result<bool> {
        let begun = tokio::time::Instant::now();
        let done = self.sim.step();
        if let Some(rest) = self.pace.checked_sub(begun.elapsed()) {
            #[expect(
                clippy::disallowed_methods,
                reason = "this thread drives the simulation; no task of it runs meanwhile"
            )]
            std::thread::sleep(rest);
        }
        done.map_err(|e| anyhow!("seed {}: {e}", self.seed))
    }
}

const NOT_YET: &str = "not within";

impl Default for Simulation {
    fn default() -> Self {
        Self::new()
    }
}
