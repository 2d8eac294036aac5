//! The binary's allocator: mimalloc for servers and nodes, and the system's for shims.
//!
//! glibc's allocator is slower for the many small blocks of decoded objects, and keeps the pages
//! between live blocks, so a server's memory would stay at its peak. mimalloc has a higher floor
//! instead, and a node runs this binary once for each pod. So a process starts with the system's
//! allocator, and [`switch`] changes it.
#![expect(unsafe_code, reason = "`GlobalAlloc` is an unsafe trait")]

use luthier::env::Env;
use mimalloc::{MiMalloc, sys};
use std::{
    alloc::{GlobalAlloc, Layout, System},
    cell::UnsafeCell,
    ffi::c_long,
    hint::black_box,
    time::Duration,
};

/// mimalloc returns free pages while it allocates, so a process that falls idle must ask for it.
const RELEASE_PERIOD: Duration = Duration::from_secs(10);

/// The part of the heap that uses small pages, in KiB. Huge pages save a large cluster many misses
/// of the TLB, but would add a third to the memory of a small one.
const SMALL_PAGE_HEAP_KIB: c_long = 512 << 10;
/// The same for a test server, which shares its machine with the tests. It holds a thousand nodes.
const TEST_SMALL_PAGE_HEAP_KIB: c_long = 1536 << 10;

#[global_allocator]
static ALLOCATOR: Switching = Switching {
    is_switched: UnsafeCell::new(false),
};

struct Switching {
    /// Whether new blocks come from mimalloc. It never becomes false again.
    ///
    /// It is no atomic, because rustc would reuse the load that an unoptimized dependency has
    /// compiled, and call it for every block.
    is_switched: UnsafeCell<bool>,
}

// SAFETY: the flag is written only before the second thread starts.
unsafe impl Sync for Switching {}

impl Switching {
    fn is_switched(&self) -> bool {
        // SAFETY: see `Sync`.
        unsafe { *self.is_switched.get() }
    }

    fn is_from_mimalloc(&self, block: *mut u8) -> bool {
        // SAFETY: the function accepts any address, and does not read from it.
        self.is_switched() && unsafe { sys::mi_any_heap_contains(block.cast()) }
    }
}

// SAFETY: each call goes to one of two allocators with its arguments unchanged, and a block goes
// back to the allocator that made it.
unsafe impl GlobalAlloc for Switching {
    unsafe fn alloc(&self, layout: Layout) -> *mut u8 {
        if self.is_switched() {
            unsafe { MiMalloc.alloc(layout) }
        } else {
            unsafe { System.alloc(layout) }
        }
    }

    unsafe fn alloc_zeroed(&self, layout: Layout) -> *mut u8 {
        if self.is_switched() {
            unsafe { MiMalloc.alloc_zeroed(layout) }
        } else {
            unsafe { System.alloc_zeroed(layout) }
        }
    }

    unsafe fn realloc(&self, block: *mut u8, layout: Layout, size: usize) -> *mut u8 {
        if self.is_from_mimalloc(block) {
            unsafe { MiMalloc.realloc(block, layout, size) }
        } else {
            unsafe { System.realloc(block, layout, size) }
        }
    }

    unsafe fn dealloc(&self, block: *mut u8, layout: Layout) {
        if self.is_from_mimalloc(block) {
            unsafe { MiMalloc.dealloc(block, layout) }
        } else {
            unsafe { System.dealloc(block, layout) }
        }
    }
}

/// Takes new blocks from mimalloc, with the settings for `command`.
///
/// # Safety
///
/// The process must have only one thread.
pub(crate) unsafe fn switch(command: &str) {
    let small_page_heap_kib = match command {
        "test-server" => TEST_SMALL_PAGE_HEAP_KIB,
        _ => SMALL_PAGE_HEAP_KIB,
    };

    // mimalloc asks for huge pages when it reserves an arena, and the first block reserves the first
    // one. A kernel that is set to `always` hands them out unasked. The crate's feature `no_thp`
    // would stop that with `prctl`, but containers would inherit it.
    // SAFETY: no other thread reads the options or the flag.
    unsafe {
        sys::mi_option_set_default(sys::mi_option_arena_reserve, small_page_heap_kib);
        sys::mi_option_set_default(sys::mi_option_allow_thp, 0);
        *ALLOCATOR.is_switched.get() = true;
        drop(black_box(Box::new(0_u8)));
        sys::mi_option_set_default(sys::mi_option_allow_thp, 1);
    }
}

/// Returns free memory to the system, for as long as the process runs.
pub(crate) async fn release_free_memory(env: Env) {
    loop {
        env.sleep(RELEASE_PERIOD).await;
        mimalloc::collect(true);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn block_from_before_the_switch_stays_with_the_system() {
        let allocator = Switching {
            is_switched: UnsafeCell::new(false),
        };
        let small = Layout::new::<[u64; 4]>();
        let large = Layout::new::<[u64; 4096]>();

        // SAFETY: each block is used within its layout, and freed once.
        unsafe {
            let early = allocator.alloc(small);
            early.write(7);
            *allocator.is_switched.get() = true;
            let early = allocator.realloc(early, small, large.size());
            let late = allocator.alloc_zeroed(large);

            assert_eq!([early.read(), late.read()], [7, 0]);
            assert!(!allocator.is_from_mimalloc(early));
            assert!(allocator.is_from_mimalloc(late));
            allocator.dealloc(early, large);
            allocator.dealloc(late, large);
        }
    }
}
