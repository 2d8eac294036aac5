//! The runtime catches the panic of a task, which would then pass for one more crash.

use std::{cell::RefCell, panic, sync::Once};

thread_local! {
    static FIRST: RefCell<Option<String>> = const { RefCell::new(None) };
}

/// What `work` returns, and the first panic that was caught on this thread meanwhile, such as that of a task in a simulation.
///
/// The first call adds to the panic hook of the process.
pub fn first_panic<T>(work: impl FnOnce() -> T) -> (T, Option<String>) {
    static HOOK: Once = Once::new();
    HOOK.call_once(|| {
        let before = panic::take_hook();
        panic::set_hook(Box::new(move |info| {
            let _ = FIRST.try_with(|first| {
                first
                    .borrow_mut()
                    .get_or_insert_with(|| format!("a task {info}"));
            });
            before(info);
        }));
    });
    FIRST.set(None);
    (work(), FIRST.take())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_panic_that_was_caught_is_reported_once() {
        let (_, panic) = first_panic(|| panic::catch_unwind(|| panic!("on purpose")));
        assert!(panic.is_some_and(|p| p.contains("on purpose")));
        assert_eq!(first_panic(|| ()).1, None);
    }
}
