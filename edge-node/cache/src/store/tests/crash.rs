//! Tests that the store recovers from `kill -9` at any moment.

use std::{
    collections::HashMap,
    io::{BufRead, BufReader, Write},
    process::{Command, Stdio},
};

use tokio::runtime::Runtime;

use super::*;

const TASKS: u64 = 4;
const KEYS: u64 = 15;
const CHILD_DIR: &str = "STORE_TEST_CHILD_DIR";
const CHILD_ROUND: &str = "STORE_TEST_CHILD_ROUND";

/// One store operation of the child process in the crash test.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Step {
    Put(u64, usize),
    PutLarge(u64, u32),
    Remove,
}

fn step_of(round: u64, task: u64, step: u64) -> (u64, Step) {
    let seed = (round << 40) | (task << 32) | (step << 4);
    let dice = bytes_of(seed, 4);
    let n = task * KEYS + u64::from(dice[0]) % KEYS;
    let step = match dice[1] % 10 {
        0..6 => Step::Put(seed, usize::from(dice[2]) * 10),
        6..8 => Step::PutLarge(seed, 1 + u32::from(dice[2]) % 4),
        _ => Step::Remove,
    };
    (n, step)
}

fn body_after(step: Step) -> Option<Hash> {
    match step {
        Step::Put(seed, len) => Some(small(seed, len)),
        Step::PutLarge(seed, count) => Some(large(seed, count, 5000)),
        Step::Remove => None,
    }
}

fn child_var(name: &str) -> Option<String> {
    #[expect(
        clippy::disallowed_methods,
        reason = "the test passes parameters to its child process"
    )]
    std::env::var(name).ok()
}

/// The child of `kill_9_loses_nothing_that_was_acknowledged`: writes until it is killed, and reports each finished
/// step.
#[test]
#[ignore = "a child process of another test"]
fn child_process_that_writes_until_killed() {
    let (Some(dir), Some(round)) = (child_var(CHILD_DIR), child_var(CHILD_ROUND)) else {
        return;
    };
    let round = round.parse().unwrap();
    Runtime::new().unwrap().block_on(async {
        let store = open(Path::new(&dir), 64 * MIB);
        println!("open {}", store.stats().rebuilds_total);
        let tasks: Vec<_> = (0..TASKS)
            .map(|task| {
                let store = store.clone();
                runtime::spawn(async move {
                    for step in 0.. {
                        match step_of(round, task, step) {
                            (n, Step::Put(seed, len)) => put(&store, n, seed, len).await.unwrap(),
                            (n, Step::PutLarge(seed, count)) => {
                                put_large(&store, n, seed, count, 5000).await.unwrap();
                            }
                            (n, Step::Remove) => store.remove(key(n)).await.unwrap(),
                        }
                        let mut out = io::stdout().lock();
                        writeln!(out, "done {task} {step}").unwrap();
                    }
                })
            })
            .collect();
        for task in tasks {
            task.await.unwrap();
        }
    });
}

#[test]
fn kill_9_loses_nothing_that_was_acknowledged() {
    let dir = tempfile::tempdir().unwrap();
    let child_test = format!(
        "{}::child_process_that_writes_until_killed",
        module_path!().split_once("::").unwrap().1
    );
    let mut last: HashMap<u64, Step> = HashMap::new();
    for round in 0..8 {
        let mut child = Command::new(std::env::current_exe().unwrap())
            .args([&child_test, "--exact", "--ignored", "--nocapture"])
            .env(CHILD_DIR, dir.path())
            .env(CHILD_ROUND, round.to_string())
            .stdout(Stdio::piped())
            .spawn()
            .unwrap();
        let lines = BufReader::new(child.stdout.take().unwrap()).lines();
        let mut done = [0; TASKS as usize];
        let mut acknowledged = 0;
        let mut rebuilds = None;
        for line in lines {
            let line = line.unwrap();
            let words: Vec<_> = line.split(' ').collect();
            match words[..] {
                ["done", task, step] => {
                    let task: u64 = task.parse().unwrap();
                    let step: u64 = step.parse().unwrap();
                    let (n, what) = step_of(round, task, step);
                    last.insert(n, what);
                    assert_eq!(done[usize::try_from(task).unwrap()], step);
                    done[usize::try_from(task).unwrap()] += 1;
                    acknowledged += 1;
                    if acknowledged == 200 + round * 150 {
                        child.kill().unwrap();
                    }
                }
                [.., "open", count] => rebuilds = Some(count.to_owned()),
                _ => {}
            }
        }
        child.wait().unwrap();
        assert!(acknowledged >= 200);
        assert_eq!(rebuilds.as_deref(), Some("0"));

        // Each task had one operation in progress when the process was killed; it may or may not have taken effect.
        let in_progress: HashMap<u64, Step> = (0..TASKS)
            .map(|task| step_of(round, task, done[usize::try_from(task).unwrap()]))
            .collect();
        let without_index = crashed_copy(dir.path());
        fs::remove_dir_all(index_dir(without_index.path())).unwrap();
        Runtime::new().unwrap().block_on(async {
            let lost = open(without_index.path(), 64 * MIB);
            let store = open(dir.path(), 64 * MIB);
            assert_eq!(store.stats().rebuilds_total, 0);
            for n in 0..TASKS * KEYS {
                let found = get(&store, n).await.unwrap();
                let before = last.get(&n).copied().unwrap_or(Step::Remove);
                let after = in_progress.get(&n).copied();
                // A large object that was being written may have been removed, or may not be there yet.
                if found == body_after(before) {
                } else if let Some(step) = after.filter(|step| found == body_after(*step)) {
                    last.insert(n, step);
                } else {
                    panic!("round {round}: {n} is neither {before:?} nor {after:?}");
                }
                assert_eq!(found, get(&lost, n).await.unwrap(), "{n} without the index");
            }
            store.close().await;
        });
    }
}
