//! A cache that packs, in virtual time.

use super::{Cache, Delta, MemoryCache, Packing, growth::MAX_GROWTH_OBJECTS};
use futures::{FutureExt, StreamExt, stream::BoxStream};
use luthier_env::Env;
use std::{
    cell::Cell,
    collections::BTreeSet,
    sync::{Arc, Weak},
    time::Duration,
};

thread_local! {
    /// The numbers of encodings and decodings since the last call of `work`.
    static WORK: Cell<[usize; 2]> = const { Cell::new([0, 0]) };
}

fn work() -> [usize; 2] {
    WORK.take()
}

/// Loses all but the lowest byte.
fn encode(number: &u32) -> Option<Vec<u8>> {
    WORK.set([WORK.get()[0] + 1, WORK.get()[1]]);
    Some(vec![*number as u8])
}

fn decode(bytes: &[u8]) -> Option<u32> {
    WORK.set([WORK.get()[0], WORK.get()[1] + 1]);
    bytes.first().map(|byte| u32::from(*byte))
}

/// Returns a cache that packs from three objects on, with `numbers` under the keys from 0.
fn cache_of(env: &Env, numbers: &[u32]) -> MemoryCache<usize, u32> {
    let packing = Packing::default().with_min_objects(3);
    let cache = MemoryCache::<usize, u32>::synced()
        .with_index("parity", |n| vec![(n % 2).to_string()])
        .with_lazy_index("tens", |n| vec![(n / 10).to_string()])
        .with_packing(env, packing, encode, decode);
    for (key, number) in numbers.iter().enumerate() {
        cache.put(key, *number);
    }
    cache
}

async fn rest(env: &Env) {
    env.sleep(Duration::from_secs(31)).await;
}

fn values(objects: Vec<Arc<u32>>) -> Vec<u32> {
    objects.iter().map(|object| **object).collect()
}

fn drain(deltas: &mut BoxStream<'static, Delta<u32>>) -> Vec<String> {
    let ready = std::iter::from_fn(|| deltas.next().now_or_never().flatten());
    let describe = |delta| match delta {
        Delta::Upsert { old, new } => format!("{old:?} to {new}"),
        Delta::Delete(old) => format!("deleted {old}"),
        Delta::Synced => "synced".to_owned(),
    };
    ready.map(describe).collect()
}

#[tokio::test(start_paused = true)]
async fn only_idle_objects_of_a_large_cache_are_packed_and_each_is_encoded_once() {
    let env = Env::simulated(1);
    let cache = cache_of(&env, &[10, 11]);
    rest(&env).await;
    assert_eq!(work(), [0, 0]);

    cache.put(2, 22);
    let idle = Arc::downgrade(&cache.get(&1).unwrap());
    for _ in 0..4 {
        env.sleep(Duration::from_secs(10)).await;
        cache.get(&0);
    }
    assert_eq!(work(), [2, 2]);
    assert!(idle.upgrade().is_none());

    let read = cache.get(&1).unwrap();
    assert!(Arc::ptr_eq(&read, &cache.get(&1).unwrap()));
    assert_eq!(work(), [0, 1]);

    let idle = Arc::downgrade(&read);
    drop(read);
    rest(&env).await;
    assert_eq!(work(), [1, 1], "only key 0 is left to encode");
    assert!(idle.upgrade().is_none());
    assert!(cache.untyped.candidates().is_empty());
}

#[tokio::test(start_paused = true)]
async fn object_that_is_held_or_would_change_stays_as_it_is() {
    let env = Env::simulated(1);
    let cache = cache_of(&env, &[1000, 11, 12]);
    let held = cache.get(&1).unwrap();
    let dropped_later = cache.get(&2).unwrap();
    rest(&env).await;
    assert_eq!(work(), [1, 1]);

    drop(dropped_later);
    env.sleep(Duration::from_secs(600)).await;
    assert_eq!(work(), [1, 1]);
    assert!(cache.untyped.candidates().is_empty());
    assert!(Arc::ptr_eq(&held, &cache.get(&1).unwrap()));
    assert_eq!(values(cache.list()), [1000, 11, 12]);
}

#[tokio::test(start_paused = true)]
async fn indexes_and_relists_leave_objects_packed() {
    let env = Env::simulated(1);
    let cache = cache_of(&env, &[10, 11, 22]);
    rest(&env).await;
    assert_eq!(work(), [3, 3]);

    assert_eq!(cache.count("parity", "0"), 2);
    assert_eq!(work(), [0, 0]);
    assert_eq!(cache.count("tens", "1"), 2);
    cache.put_unless(0, 10, |old, new| old == new);
    assert_eq!(work(), [0, 4]);
    assert!(cache.untyped.candidates().is_empty());

    cache.put_unless(2, 13, |old, new| old == new);
    assert_eq!(work(), [0, 1]);
    assert_eq!(values(cache.by_index("tens", "1")), [10, 11, 13]);
    assert_eq!(work(), [0, 2]);
}

#[tokio::test(start_paused = true)]
async fn subscribers_receive_the_states_of_packed_objects() {
    let env = Env::simulated(1);
    let cache = cache_of(&env, &[10, 11, 22]);
    rest(&env).await;

    let mut all = cache.subscribe();
    let mut odd = cache.subscribe_index("parity", "1");
    let mut filtered = cache.subscribe_when(None, Arc::new(|old, new| old % 2 != new % 2));
    rest(&env).await;
    let initial = ["None to 10", "None to 11", "None to 22", "synced"];
    assert_eq!(drain(&mut all), initial);
    assert_eq!(drain(&mut filtered), initial);
    assert_eq!(drain(&mut odd), ["None to 11", "synced"]);
    rest(&env).await;
    assert!(cache.untyped.candidates().is_empty());

    cache.put(0, 12);
    cache.put(1, 14);
    cache.retain(&BTreeSet::from([0, 1]));
    let changes = ["Some(10) to 12", "Some(11) to 14", "deleted 22"];
    assert_eq!(drain(&mut all), changes);
    assert_eq!(drain(&mut filtered), changes[1..]);
    assert_eq!(drain(&mut odd), ["deleted 11"]);
    assert_eq!(values(cache.by_index("parity", "0")), [12, 14]);
}

#[tokio::test(start_paused = true)]
async fn object_that_came_with_its_bytes_is_packed_without_encoding() {
    let env = Env::simulated(1);
    let cache = cache_of(&env, &[10, 11, 22]);
    rest(&env).await;
    assert_eq!(work(), [3, 3]);

    cache.put_decoded_unless(3, 33, &[33], |old, new| old == new);
    let idle = Arc::downgrade(&cache.get(&3).unwrap());
    rest(&env).await;
    assert_eq!(work(), [0, 0]);
    assert!(idle.upgrade().is_none());
    assert_eq!(values(cache.by_index("parity", "1")), [11, 33]);
}

/// Receives `count` objects, lets the packer run, and returns handles that do not keep them.
async fn receive(
    env: &Env,
    deltas: &mut BoxStream<'static, Delta<u32>>,
    count: usize,
) -> Vec<Weak<u32>> {
    let mut received = vec![];
    while received.len() < count {
        if let Some(Delta::Upsert { new, .. }) = deltas.next().await {
            received.push(Arc::downgrade(&new));
        }
    }
    env.sleep(Duration::from_millis(1)).await;
    received
}

fn count_decoded(objects: &[Weak<u32>]) -> usize {
    objects.iter().filter_map(Weak::upgrade).count()
}

#[tokio::test(start_paused = true)]
async fn first_load_and_late_subscribers_keep_a_bounded_number_decoded() {
    const BATCH: usize = MAX_GROWTH_OBJECTS / 2;
    const BATCHES: usize = 8;
    let env = Env::simulated(1);
    let packing = Packing::default().with_min_objects(3);
    let cache = MemoryCache::<usize, u32>::new().with_packing(&env, packing, encode, decode);

    let mut early = cache.subscribe();
    let mut objects = vec![];
    for batch in 0..BATCHES {
        for key in batch * BATCH..(batch + 1) * BATCH {
            cache.put_decoded_unless(key, 7, &[7], |old, new| old == new);
        }
        objects.extend(receive(&env, &mut early, BATCH).await);
        assert!(count_decoded(&objects) <= 2 * MAX_GROWTH_OBJECTS + BATCH);
    }
    assert_eq!(work(), [3, 3], "only the first three lack their bytes");

    cache.set_synced();
    rest(&env).await;
    assert_eq!(count_decoded(&objects), 0);

    let mut first = cache.subscribe();
    let mut second = cache.subscribe();
    for _ in 0..BATCHES {
        objects.extend(receive(&env, &mut first, BATCH).await);
        receive(&env, &mut second, BATCH).await;
        assert!(count_decoded(&objects) <= 2 * MAX_GROWTH_OBJECTS + BATCH);
    }
    assert_eq!(work(), [0, BATCHES * BATCH], "subscribers share a decoding");
}
