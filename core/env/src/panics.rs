//! Detection of task panics, which the runtime catches and a simulation would otherwise mistake for
//! an injected crash.

use std::{
    cell::RefCell,
    panic::{self, PanicHookInfo},
    sync::Once,
};

type Observer = Box<dyn Fn(&PanicHookInfo<'_>)>;

thread_local! {
    static FIRST_PANIC: RefCell<Option<String>> = const { RefCell::new(None) };
    static OBSERVER: RefCell<Option<Observer>> = const { RefCell::new(None) };
}

/// Runs `work` and returns its result with the message of the first panic caught on this thread
/// meanwhile, such as the panic of a simulated task.
///
/// The first call extends the process-wide panic hook.
pub fn first_panic<T>(work: impl FnOnce() -> T) -> (T, Option<String>) {
    extend_hook();
    FIRST_PANIC.set(None);
    (work(), FIRST_PANIC.take())
}

/// Calls `observer` at every later panic of this thread, caught or not. It replaces the thread's
/// previous observer, and must not panic.
///
/// The first call extends the process-wide panic hook.
pub fn observe_panics(observer: impl Fn(&PanicHookInfo<'_>) + 'static) {
    extend_hook();
    OBSERVER.set(Some(Box::new(observer)));
}

fn extend_hook() {
    static HOOK: Once = Once::new();
    HOOK.call_once(|| {
        let previous_hook = panic::take_hook();
        panic::set_hook(Box::new(move |info| {
            let _ = FIRST_PANIC.try_with(|first| {
                first
                    .borrow_mut()
                    .get_or_insert_with(|| format!("a task {info}"));
            });
            let _ = OBSERVER.try_with(|observer| {
                if let Some(observer) = &*observer.borrow() {
                    observer(info);
                }
            });
            previous_hook(info);
        }));
    });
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
