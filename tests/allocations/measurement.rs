//! Starts an edge and a client, and counts the edge's allocations per batch of requests.

use std::{
    io::{Read, Write},
    net::{SocketAddr, TcpStream},
    path::Path,
    thread,
    time::Duration,
};

use edge_node::{
    config::{Config, ConfigFile},
    edge::{Edge, Environment, reload::ReloadHandle},
};
use runtime::clock::Clock;
use site::Site;
use tokio::runtime::Runtime;

/// Requests per batch: enough to reveal one allocation per thousand requests.
pub(super) const REQUESTS: usize = 1_000;
/// Maximum number of batches after the warm-up. Work that began earlier may end in the first ones.
const BATCHES_MAX: usize = 50;
/// The number of parts of a batch. Each takes far less than a second, even on a busy machine.
const PARTS: usize = 40;
/// Maximum size of a response, headers included.
const RESPONSE_BYTES_MAX: usize = 128 << 10;
/// Read timeout. It is generous because the machine may be busy, and timing is not under test.
const READ_TIMEOUT: Duration = Duration::from_secs(60);

/// The allocations of a batch.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Allocated {
    pub(super) count: u64,
    /// Their total size. Most of it is that of boxed futures, which are also copied.
    pub(super) bytes: u64,
}

impl Allocated {
    pub(super) fn is_within(self, budget: Self) -> bool {
        self.count <= budget.count && self.bytes <= budget.bytes
    }
}

/// Returns the configuration of an edge with these sites and an optional access log.
pub(super) fn config(data_dir: &Path, sites: &[Site], log: Option<&str>) -> Config {
    let mut file = ConfigFile::default();
    file.node.data_dir = data_dir.to_owned();
    file.listen.http = ([127, 0, 0, 1], 0).into();
    file.listen.admin = ([127, 0, 0, 1], 0).into();
    file.log.access.to = log.map(str::to_owned);
    file.site = sites.to_vec();
    file.check("a").unwrap()
}

/// Starts an edge. Returns its address, and the handle that reloads it.
pub(super) fn edge(runtime: &Runtime, config: Config) -> (SocketAddr, ReloadHandle) {
    let edge = runtime.block_on(Edge::build(config, Environment::real()));
    let edge = edge.unwrap();
    let handles = (edge.addresses().http, edge.live());
    runtime.spawn(edge.run(std::future::pending()));
    handles
}

/// Returns the allocation count of the first batch within `budget`, or else the lowest count. `send_one` makes one
/// request.
pub(super) fn fewest_allocations(
    runtime: &Runtime,
    edge: SocketAddr,
    budget: u64,
    mut send_one: impl FnMut(&mut Client) + Send,
) -> u64 {
    let mut client = Client::open(edge);
    let budget = Allocated {
        count: budget,
        bytes: u64::MAX,
    };
    fewest_allocations_of(runtime, budget, move || send_one(&mut client)).count
}

/// Like [`fewest_allocations`], with any client, and with a budget for their size.
pub(super) fn fewest_allocations_of(
    runtime: &Runtime,
    budget: Allocated,
    mut send_one: impl FnMut() + Send,
) -> Allocated {
    let (begin, begun) = std::sync::mpsc::channel();
    let (done, mut ended) = tokio::sync::mpsc::channel(1);
    thread::scope(|scope| {
        scope.spawn(move || {
            for requests in begun {
                (0..requests).for_each(|_| send_one());
                done.blocking_send(()).unwrap();
            }
        });
        let mut count = |requests| {
            begin.send(requests).unwrap();
            let counted = allocation_counter::measure(|| {
                let ended = runtime.block_on(ended.recv());
                ended.expect("the client got its responses");
            });
            Allocated {
                count: counted.count_total,
                bytes: counted.bytes_total,
            }
        };
        assert_ne!(
            count(REQUESTS).count,
            0,
            "no allocations counted, although accepting a connection allocates"
        );
        let mut fewest = Allocated {
            count: u64::MAX,
            bytes: u64::MAX,
        };
        without_timers(runtime, || {
            for _ in 0..BATCHES_MAX {
                let mut batch = Allocated::default();
                for _ in 0..PARTS {
                    let part = within_one_second(&mut count);
                    batch.count += part.count;
                    batch.bytes += part.bytes;
                }
                fewest.count = fewest.count.min(batch.count);
                fewest.bytes = fewest.bytes.min(batch.bytes);
                if fewest.is_within(budget) {
                    break;
                }
            }
        });
        drop(begin);
        fewest
    })
}

/// Counts the allocations of one part of a batch. The first request in each second of the system clock formats the date, so
/// the part must not include one.
fn within_one_second(count: &mut impl FnMut(usize) -> Allocated) -> Allocated {
    let second = || Clock::system().unix_ms() / 1_000;
    let counted = (0..BATCHES_MAX).find_map(|_| {
        let began = second();
        count(1);
        let allocations = count(REQUESTS / PARTS);
        (second() == began).then_some(allocations)
    });
    counted.expect("a part takes less than a second")
}

/// Stops the runtime's clock during `work`. Otherwise periodic tasks would fall into every batch on a busy machine.
fn without_timers(runtime: &Runtime, work: impl FnOnce()) {
    // A paused clock jumps to the next timer whenever the runtime is idle, unless a blocking task is running.
    let (_running, stopped) = std::sync::mpsc::channel::<()>();
    runtime.spawn_blocking(move || stopped.recv());
    runtime.block_on(async { tokio::time::pause() });
    work();
    runtime.block_on(async { tokio::time::resume() });
}

/// A client on one connection.
pub(super) struct Client {
    stream: TcpStream,
    response: Vec<u8>,
}

impl Client {
    fn open(edge: SocketAddr) -> Self {
        let stream = TcpStream::connect(edge).unwrap();
        stream.set_nodelay(true).unwrap();
        stream.set_read_timeout(Some(READ_TIMEOUT)).unwrap();
        let response = vec![0; RESPONSE_BYTES_MAX];
        Self { stream, response }
    }

    /// Sends a request, reads the whole response, and returns its headers.
    pub(super) fn send(&mut self, request: &str, body_bytes: usize) -> &str {
        self.stream.write_all(request.as_bytes()).unwrap();
        let mut filled = 0;
        let mut head = None;
        while head.is_none_or(|head| filled < head + body_bytes) {
            let read = self.stream.read(&mut self.response[filled..]).unwrap();
            assert_ne!(read, 0, "{request}: the edge closed the connection");
            filled += read;
            let end = |bytes: &[u8]| bytes.windows(4).position(|four| four == b"\r\n\r\n");
            head = head.or_else(|| end(&self.response[..filled]).map(|end| end + 4));
        }
        let head = head.unwrap();
        assert_eq!(head, filled - body_bytes, "{request}");
        std::str::from_utf8(&self.response[..head]).unwrap()
    }
}
