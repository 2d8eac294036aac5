//! Detection of task panics, which the runtime catches and a simulation would otherwise mistake for
//! an injected crash.

use std::{cell::RefCell, panic, sync::Once};

thread_local! {
    static FIRST_PANIC: RefCell<Option<String>> = const { RefCell::new(None) };
}

/// Runs `work` and returns its result with the message of the first panic caught on this thread
/// meanwhile, such as the panic of a simulated task.
///
/// The first call extends the process-wide panic hook.
pub fn first_panic<T>(work: impl FnOnce() -> T) -> (T, Option<String>) {
    static HOOK: Once = Once::new();
    HOOK.call_once(|| {
        let previous_hook = panic::take_hook();
        panic::set_hook(Box::new(move |info| {
            let _ = FIRST_PANIC.try_with(|first| {
                first
                    .borrow_mut()
                    .get_or_insert_with(|| format!("a task {info}"));
            });
            previous_hook(info);
        }));
    });
    FIRST_PANIC.set(None);
    (work(), FIRST_PANIC.take())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn caught_panic_is_reported_once() {
        let (_, panic) = first_panic(|| panic::catch_unwind(|| panic!("on purpose")));
        assert!(panic.is_some_and(|p| p.contains("on purpose")));
        assert_eq!(first_panic(|| ()).1, None);
    }
}
