//! The pausing mode: every second, a random node of each test stops for 300 ms, as it may on a cheap or busy machine.
//! No test's result may depend on that.

#![expect(
    clippy::disallowed_methods,
    reason = "the pauses have a thread of their own"
)]

use std::{
    env, fs,
    os::fd::{AsFd as _, OwnedFd},
    sync::{Arc, Mutex, Weak},
    thread,
    time::Duration,
};

use rand::seq::IndexedRandom as _;
use runtime::sync::locked;
use rustix::{
    io::retry_on_intr,
    process::{
        Pid, PidfdFlags, Signal, WaitId, WaitIdOptions, pidfd_open, pidfd_send_signal, waitid,
    },
};

/// The environment variable that turns the mode on.
const SWITCH: &str = "TESTS_PAUSES";
/// Time from the start of one pause to the start of the next.
const INTERVAL: Duration = Duration::from_secs(1);
/// Length of a pause.
const PAUSE: Duration = Duration::from_millis(300);

/// The processes of one test.
type Group = Mutex<Vec<Weak<Pausable>>>;

thread_local! {
    /// Each test runs in its own thread, so this is its group. The pauses end with the thread.
    static GROUP: Option<Arc<Group>> = env::var_os(SWITCH).map(|_| {
        let group = Arc::<Group>::default();
        let weak = Arc::downgrade(&group);
        thread::spawn(move || pause_regularly(&weak));
        group
    });
}

/// A process that can be stopped, by its test or by the pausing mode.
pub(super) struct Pausable {
    id: Pid,
    /// Unlike the ID, this never refers to another process after this one has exited.
    handle: OwnedFd,
    /// Whether the test has stopped the process, so that the end of a pause must not resume it.
    is_frozen: Mutex<bool>,
}

impl Pausable {
    /// Adds the child process `id` to the current test's group, until the result is dropped.
    pub(super) fn new(id: Pid) -> std::io::Result<Arc<Self>> {
        let process = Arc::new(Self {
            id,
            handle: pidfd_open(id, PidfdFlags::empty())?,
            is_frozen: Mutex::new(false),
        });
        GROUP.with(|group| {
            if let Some(group) = group {
                locked(group).push(Arc::downgrade(&process));
            }
        });
        Ok(process)
    }

    /// Stops or resumes the process for its test. Blocks until all its threads have stopped.
    pub(super) fn set_frozen(&self, is_frozen: bool) {
        let mut state = locked(&self.is_frozen);
        *state = is_frozen;
        if !is_frozen {
            return self.signal(Signal::CONT);
        }
        self.signal(Signal::STOP);
        // One thread receives the signal. Until that one gets a CPU, the others keep serving requests.
        let changes = WaitIdOptions::STOPPED | WaitIdOptions::EXITED | WaitIdOptions::NOWAIT;
        // This fails only if the process has exited.
        let _ = retry_on_intr(|| waitid(WaitId::PidFd(self.handle.as_fd()), changes));
    }

    /// Checks whether the process is one of our programs. It may have been started through a shell or `unshare`.
    fn is_node(&self) -> bool {
        let name = fs::read_to_string(format!("/proc/{}/comm", self.id.as_raw_nonzero()));
        name.is_ok_and(|name| matches!(name.trim(), "edge-node" | "control-plane"))
    }

    fn pause(&self) {
        self.signal(Signal::STOP);
        thread::sleep(PAUSE);
        let is_frozen = locked(&self.is_frozen);
        if !*is_frozen {
            self.signal(Signal::CONT);
        }
    }

    fn signal(&self, signal: Signal) {
        // This fails only if the process has exited.
        let _ = pidfd_send_signal(&self.handle, signal);
    }
}

fn pause_regularly(group: &Weak<Group>) {
    // A random start, so that the pauses do not always hit the same steps of a test.
    thread::sleep(INTERVAL.mul_f64(rand::random()));
    while let Some(group) = group.upgrade() {
        let processes: Vec<_> = locked(&group).iter().filter_map(Weak::upgrade).collect();
        let nodes: Vec<_> = processes.iter().filter(|one| one.is_node()).collect();
        match nodes.choose(&mut rand::rng()) {
            Some(node) => node.pause(),
            None => thread::sleep(PAUSE),
        }
        thread::sleep(INTERVAL - PAUSE);
    }
}
