//! Work on several threads.

use std::{
    collections::BTreeMap,
    ops::ControlFlow,
    sync::{
        atomic::{AtomicUsize, Ordering::Relaxed},
        mpsc,
    },
    thread,
};

/// Calls `work` for `0..count`, and passes the results to `consume` in that order, so that the
/// outcome does not depend on the number of threads.
pub(super) fn in_order<T: Send>(
    count: usize,
    threads: usize,
    work: impl Fn(usize) -> Option<T> + Sync,
    mut consume: impl FnMut(usize, T) -> ControlFlow<()>,
) {
    let mut early = BTreeMap::new();
    let mut due = 0;
    as_ready(
        count,
        threads,
        |index| Some(work(index)),
        |index, result| {
            early.insert(index, result);
            while let Some(result) = early.remove(&due) {
                if let Some(result) = result {
                    consume(due, result)?;
                }
                due += 1;
            }
            ControlFlow::Continue(())
        },
    );
}

/// Calls `work` for `0..count`, and passes each result to `consume` as soon as it exists.
pub(super) fn as_ready<T: Send>(
    count: usize,
    threads: usize,
    work: impl Fn(usize) -> Option<T> + Sync,
    mut consume: impl FnMut(usize, T) -> ControlFlow<()>,
) {
    // A single worker would be one run ahead, which is wasted if `consume` breaks.
    if threads == 1 {
        let mut results = (0..count).filter_map(|index| Some((index, work(index)?)));
        let _ = results.try_for_each(|(index, result)| consume(index, result));
        return;
    }

    let next = &AtomicUsize::new(0);
    let work = &work;
    thread::scope(|scope| {
        let (sender, results) = mpsc::sync_channel(0);
        for _ in 0..threads.min(count) {
            let sender = sender.clone();
            scope.spawn(move || {
                let indices = std::iter::repeat_with(|| next.fetch_add(1, Relaxed));
                for index in indices.take_while(|index| *index < count) {
                    if sender.send((index, work(index))).is_err() {
                        return;
                    }
                }
            });
        }
        drop(sender);

        let mut results = results
            .into_iter()
            .filter_map(|(index, result)| Some((index, result?)));
        let _ = results.try_for_each(|(index, result)| consume(index, result));
    });
}
