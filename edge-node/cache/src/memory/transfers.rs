//! The admission of transfers. Each takes the most memory that it can need before it starts, and is then never ended for
//! lack of memory. The others wait, or are refused.

use std::{
    collections::{HashMap, VecDeque},
    net::IpAddr,
    sync::{Arc, Mutex},
    time::Duration,
};

use object::manifest::PIECE_BYTES;
use runtime::sync::locked;
use tokio::{sync::oneshot, time::timeout};

/// A body of up to this size fits into the buffers of its connection, and needs no admission.
const SMALL_BYTES_MAX: u64 = 64 << 10;
/// The buffers of a connection to an origin or another node: the kernel's, or a flow-control window, and a read buffer.
pub const UPSTREAM_BYTES: u64 = 384 << 10;
/// The transfers of one kind hold at most this multiple of the free memory, so that there is always room for the others.
const KIND_FACTOR: u64 = 4;
/// The same for the downloads of one client. Its pages hold at most that fraction of the free memory.
const CLIENT_FACTOR: u64 = 2;
/// How long a transfer waits. Servers close a response that is not read for a minute.
const WAIT_MAX: Duration = Duration::from_secs(30);
/// Maximum number of waiting transfers, and their share of the memory. Each may hold an upstream response.
const WAITING_MAX: u64 = 1_024;
const WAITING_SHARE: u64 = 4;
const WAITING_BYTES: u64 = 256 << 10;

/// The kind of a transfer.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum TransferKind {
    /// A page, or a file of at most one piece, from any source.
    Page,
    /// A download from the cache.
    Cached,
    /// A download into the cache.
    Cold,
    /// A download that passes through.
    Private,
}

/// A transfer that asks for admission.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Transfer {
    kind: TransferKind,
    bytes: u64,
    client: Option<IpAddr>,
}

impl Transfer {
    /// Describes a transfer that holds at most `bytes` of memory.
    pub fn new(kind: TransferKind, bytes: u64) -> Self {
        Self {
            kind,
            bytes,
            client: None,
        }
    }

    /// Adjusts the transfer to the `length` of its body; `None` if that needs no admission.
    pub fn of_length(self, length: u64) -> Option<Self> {
        let kind = if length > PIECE_BYTES as u64 {
            self.kind
        } else {
            TransferKind::Page
        };
        // A short body may be in memory twice while it is copied.
        let bytes = self.bytes.min(length.saturating_mul(2));
        (length > SMALL_BYTES_MAX).then(|| Self::new(kind, bytes))
    }

    /// Counts the transfer against `client`, if there is one.
    pub fn by(self, client: Option<IpAddr>) -> Self {
        Self { client, ..self }
    }

    /// Returns the client, and whether the transfer counts among its pages.
    fn account(self) -> Option<(IpAddr, bool)> {
        Some((self.client?, self.kind == TransferKind::Page))
    }
}

/// The memory for transfers. Clones share it.
#[derive(Clone)]
pub struct Transfers(Arc<Mutex<State>>);

runtime::debug_by_name!(Transfers);

struct State {
    accounts: Accounts,
    waiting: VecDeque<(Transfer, oneshot::Sender<TransferMemory>)>,
    waiting_max: usize,
}

/// The memory that transfers hold. Pure.
#[derive(Default)]
struct Accounts {
    free: u64,
    by_kind: [u64; 4],
    by_client: HashMap<(IpAddr, bool), u64>,
}

/// A guard for the memory of a transfer. Dropping it admits others.
pub struct TransferMemory {
    transfers: Transfers,
    transfer: Transfer,
}

impl Transfers {
    /// Creates an admission for `bytes` of memory.
    pub fn new(bytes: u64) -> Self {
        let waiting_max = (bytes / WAITING_SHARE / WAITING_BYTES).min(WAITING_MAX);
        Self(Arc::new(Mutex::new(State {
            accounts: Accounts {
                free: bytes - waiting_max * WAITING_BYTES,
                ..Accounts::default()
            },
            waiting: VecDeque::new(),
            waiting_max: waiting_max as usize,
        })))
    }

    /// Admits `transfer`, if there is room for it now.
    pub fn try_admit(&self, transfer: Transfer) -> Option<TransferMemory> {
        let is_admitted = locked(&self.0).accounts.take(transfer);
        is_admitted.then(|| self.memory(transfer))
    }

    /// Waits until there is room for `transfer`. Returns `None` if too many wait, or after [`WAIT_MAX`].
    pub async fn admit(&self, transfer: Transfer) -> Option<TransferMemory> {
        let admitted = {
            let mut state = locked(&self.0);
            if state.accounts.take(transfer) {
                return Some(self.memory(transfer));
            }
            state.waiting.retain(|(_, waiter)| !waiter.is_closed());
            let is_own = |(other, _): &&(Transfer, _)| {
                other.client.is_some() && other.client == transfer.client
            };
            let own = state.waiting.iter().filter(is_own).count();
            // A client may have twice as many places as are left.
            if state.waiting.len() + own / CLIENT_FACTOR as usize >= state.waiting_max {
                return None;
            }
            let (waiter, admitted) = oneshot::channel();
            state.waiting.push_back((transfer, waiter));
            admitted
        };
        timeout(WAIT_MAX, admitted).await.ok()?.ok()
    }

    fn memory(&self, transfer: Transfer) -> TransferMemory {
        TransferMemory {
            transfers: self.clone(),
            transfer,
        }
    }
}

impl Drop for TransferMemory {
    fn drop(&mut self) {
        let mut state = locked(&self.transfers.0);
        state.accounts.give_back(self.transfer);
        let mut admitted = Vec::new();
        for (transfer, waiter) in std::mem::take(&mut state.waiting) {
            if !waiter.is_closed() && state.accounts.take(transfer) {
                admitted.push((transfer, waiter));
            } else {
                state.waiting.push_back((transfer, waiter));
            }
        }
        // A waiter that has just left returns its memory, which needs the lock.
        drop(state);
        for (transfer, waiter) in admitted {
            let _ = waiter.send(self.transfers.memory(transfer));
        }
    }
}

impl Accounts {
    /// Takes the memory for `transfer`, if its kind and its client leave enough for others.
    fn take(&mut self, transfer: Transfer) -> bool {
        let of_kind = &mut self.by_kind[transfer.kind as usize];
        let of_client = transfer
            .account()
            .and_then(|account| self.by_client.get(&account));
        let left_min = match (of_client, transfer.kind) {
            (None, _) => 0,
            (Some(held), TransferKind::Page) => held * CLIENT_FACTOR,
            (Some(held), _) => held / CLIENT_FACTOR,
        };
        let fits = transfer.bytes + left_min.max(*of_kind / KIND_FACTOR) <= self.free;
        if fits {
            self.free -= transfer.bytes;
            *of_kind += transfer.bytes;
            if let Some(account) = transfer.account() {
                *self.by_client.entry(account).or_default() += transfer.bytes;
            }
        }
        fits
    }

    fn give_back(&mut self, transfer: Transfer) {
        self.free += transfer.bytes;
        self.by_kind[transfer.kind as usize] -= transfer.bytes;
        if let Some(account) = transfer.account()
            && let Some(held) = self.by_client.remove(&account)
            && held > transfer.bytes
        {
            self.by_client.insert(account, held - transfer.bytes);
        }
    }
}

#[cfg(test)]
mod tests {
    use std::iter;

    use futures_util::{FutureExt as _, future::join_all};
    use tokio::time::Instant;

    use super::{TransferKind::*, *};

    const MIB: u64 = 1 << 20;

    fn download(kind: TransferKind) -> Transfer {
        Transfer::new(kind, MIB)
    }

    fn fill_up(transfers: &Transfers, transfer: Transfer) -> Vec<TransferMemory> {
        iter::from_fn(|| transfers.try_admit(transfer)).collect()
    }

    #[test]
    fn the_length_decides_the_kind_and_limits_the_memory() {
        for (length, expected) in [
            (SMALL_BYTES_MAX, None),
            (100_000, Some((Page, 200_000))),
            (MIB, Some((Page, MIB))),
            (MIB + 1, Some((Cold, MIB))),
        ] {
            let transfer = download(Cold).of_length(length);
            let found = transfer.map(|transfer| (transfer.kind, transfer.bytes));
            assert_eq!(found, expected, "{length}");
        }
    }

    #[test]
    fn no_kind_and_no_client_takes_all_memory() {
        let transfers = Transfers::new(400 * MIB);
        let client = Some([192, 0, 2, 1].into());
        let held = [
            download(Cached).by(client),
            download(Cached),
            download(Cold),
            download(Private),
            download(Page),
        ]
        .map(|transfer| fill_up(&transfers, transfer));
        assert_eq!(held.each_ref().map(Vec::len), [200, 40, 48, 9, 2]);
        drop(held);
        assert_eq!(fill_up(&transfers, download(Page).by(client)).len(), 100);
        let state = locked(&transfers.0);
        assert!(state.accounts.free == 300 * MIB && state.accounts.by_client.is_empty());
    }

    #[tokio::test(start_paused = true)]
    async fn a_limited_number_waits_in_order_and_for_a_limited_time() {
        let transfers = Transfers::new(8 * MIB);
        let mut held = fill_up(&transfers, download(Cold));
        let mut waiting = Box::pin(join_all((0..8).map(|_| transfers.admit(download(Cold)))));
        assert!((&mut waiting).now_or_never().is_none());
        let start = Instant::now();
        assert!(transfers.admit(download(Cold)).await.is_none());
        assert_eq!(start.elapsed(), Duration::ZERO);
        held.pop();
        let results = waiting.await;
        assert!(results[0].is_some() && results[1..].iter().all(Option::is_none));
        assert_eq!(start.elapsed(), WAIT_MAX);
    }
}
