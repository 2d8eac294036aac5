//! An allocator that counts live bytes, which unlike resident ones leave out what it has cached.
#![expect(unsafe_code, reason = "`GlobalAlloc` is an unsafe trait")]

use std::{
    alloc::{GlobalAlloc, Layout, System},
    sync::{
        Mutex, MutexGuard,
        atomic::{AtomicUsize, Ordering::Relaxed},
    },
};

#[global_allocator]
static ALLOCATOR: Counting = Counting(AtomicUsize::new(0));

struct Counting(AtomicUsize);

// SAFETY: each call goes to the system's allocator with its arguments unchanged.
unsafe impl GlobalAlloc for Counting {
    unsafe fn alloc(&self, layout: Layout) -> *mut u8 {
        self.0.fetch_add(layout.size(), Relaxed);
        unsafe { System.alloc(layout) }
    }

    unsafe fn dealloc(&self, block: *mut u8, layout: Layout) {
        self.0.fetch_sub(layout.size(), Relaxed);
        unsafe { System.dealloc(block, layout) }
    }
}

pub(crate) fn live_bytes() -> usize {
    ALLOCATOR.0.load(Relaxed)
}

/// Returns the anonymous memory of this process, including what the allocator has cached.
#[cfg(target_env = "gnu")]
pub(crate) fn resident_bytes() -> usize {
    let status = std::fs::read_to_string("/proc/self/status").expect("procfs is mounted");
    let mut words = status
        .split_whitespace()
        .skip_while(|word| *word != "RssAnon:");
    let kib: Option<usize> = words.nth(1).and_then(|word| word.parse().ok());
    kib.expect("the status has RssAnon") << 10
}

/// Keeps the other tests of this process from running meanwhile.
pub(crate) fn exclusive() -> MutexGuard<'static, ()> {
    static TURN: Mutex<()> = Mutex::new(());
    luthier::env::lock(&TURN)
}
