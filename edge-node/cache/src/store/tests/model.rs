//! Random sequences of operations, compared with a map as the model.

use std::collections::HashMap;

use proptest::prelude::*;
use tokio::runtime::Runtime;

use super::*;

#[derive(Clone, Debug)]
enum Op {
    Put(u64, usize),
    PutLarge(u64, u32),
    Refresh(u64),
    Remove(u64),
    Touch(u64),
    AbandonFill,
    /// Writes 4 MiB of unrelated objects, which fills one segment.
    Fill,
    Close,
    Crash,
    LoseIndex,
}

fn ops() -> impl Strategy<Value = Vec<Op>> {
    let n = 0..6u64;
    let op = prop_oneof![
        6 => (n.clone(), 0..3000usize).prop_map(|(n, len)| Op::Put(n, len)),
        6 => (n.clone(), 1..5u32).prop_map(|(n, count)| Op::PutLarge(n, count)),
        2 => n.clone().prop_map(Op::Refresh),
        3 => n.clone().prop_map(Op::Remove),
        4 => n.prop_map(Op::Touch),
        1 => Just(Op::AbandonFill),
        3 => Just(Op::Fill),
        1 => Just(Op::Close),
        1 => Just(Op::Crash),
        1 => Just(Op::LoseIndex),
    ];
    prop::collection::vec(op, 1..40)
}

async fn behaves_like_a_map(ops: Vec<Op>) {
    let mut dir = tempfile::tempdir().unwrap();
    let evicted = Arc::new(Mutex::new(Vec::new()));
    let recorded = Arc::clone(&evicted);
    let on_evicted: OnEvicted =
        Arc::new(move |keys: &[Key]| locked(&recorded).extend_from_slice(keys));
    let open = |dir: &Path| open_with_callback(dir, 16 * MIB, Arc::clone(&on_evicted));
    let mut store = open(dir.path());
    let mut model: HashMap<Key, Hash> = HashMap::new();
    let forget_evicted = |model: &mut HashMap<Key, Hash>| {
        for key in locked(&evicted).drain(..) {
            model.remove(&key);
        }
    };
    for (seed, op) in (1..).map(|n| n * 100).zip(ops) {
        let mut put_here = None;
        match op {
            Op::Put(n, len) => {
                put(&store, n, seed, len).await.unwrap();
                put_here = Some((n, small(seed, len)));
            }
            Op::PutLarge(n, count) => {
                put_large(&store, n, seed, count, 100_000).await.unwrap();
                put_here = Some((n, large(seed, count, 100_000)));
            }
            Op::Refresh(n) => {
                if let Some(old) = store.read_object(key(n), Some).await.unwrap() {
                    // Rewriting the metadata does not move a large body, so making room for the new record may evict
                    // its pieces.
                    let done = store
                        .append_object(key(n), old.object, 9, old.meta, old.body)
                        .await;
                    match done {
                        Ok(()) => put_here = model.get(&key(n)).map(|body| (n, *body)),
                        Err(error) => assert!(matches!(error, AppendError::Torn), "{error}"),
                    }
                }
            }
            Op::Remove(n) => {
                store.remove(key(n)).await.unwrap();
                model.remove(&key(n));
            }
            Op::Touch(n) => store.touch(key(n)),
            Op::AbandonFill => {
                let id = new_object_id();
                for index in 0..3 {
                    let body = bytes_of(seed, 100_000);
                    store.append_piece(id, index, body).await.unwrap();
                }
                if seed % 200 == 0 {
                    store.forget_pieces(id);
                }
            }
            Op::Fill => {
                for n in 0..4 {
                    put(&store, seed + 1000 + n, seed, 1 << 20).await.unwrap();
                }
            }
            Op::Close => {
                store.close().await;
                store = open(dir.path());
            }
            Op::Crash | Op::LoseIndex => {
                let copy = crashed_copy(dir.path());
                if matches!(op, Op::LoseIndex) {
                    fs::remove_dir_all(index_dir(copy.path())).unwrap();
                }
                store.close().await;
                dir = copy;
                store = open(dir.path());
            }
        }
        if let Some((n, body)) = put_here {
            forget_evicted(&mut model);
            model.insert(key(n), body);
        }
        for n in 0..6 {
            // The writer may be evicting right now: the object is gone, but the callback has not run yet.
            let mut tries_left = 1000;
            loop {
                forget_evicted(&mut model);
                let found = get(&store, n).await.unwrap();
                let expected = model.get(&key(n)).copied();
                if found == expected && found.is_some() == store.contains(key(n)) {
                    break;
                }
                assert!(tries_left > 0, "{n}: {found:?} instead of {expected:?}");
                tries_left -= 1;
                tokio::time::sleep(Duration::from_millis(5)).await;
            }
        }
    }
    store.close().await;
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 24, ..ProptestConfig::default() })]
    #[test]
    fn any_sequence_of_operations_behaves_like_a_map(ops in ops()) {
        Runtime::new().unwrap().block_on(behaves_like_a_map(ops));
    }
}
