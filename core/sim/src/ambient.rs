//! The clock and the entropy that the C library reports to the threads of a run.
//!
//! Allocators and signal handlers read the clock too, so nothing here allocates or locks.

#![cfg_attr(
    not(all(target_os = "linux", target_env = "gnu")),
    allow(dead_code, reason = "only the hooks read it")
)]

use std::{
    cell::Cell,
    fmt::Debug,
    mem::ManuallyDrop,
    sync::{
        Arc,
        atomic::{AtomicBool, AtomicU64, Ordering::Relaxed},
    },
    time::Duration,
};

/// Whether this binary has `interpose!()`.
pub(crate) static IS_INTERPOSED: AtomicBool = AtomicBool::new(false);

/// A guest that reads the clock this often without a wait is taken to spin until it moves, as
/// quanta does to calibrate itself. From then on each read takes [`SPIN_STEP_NANOS`].
const MAX_FREE_READS: u64 = 100_000;
const SPIN_STEP_NANOS: u64 = 1000;

thread_local! {
    /// Without a destructor, whose registration would allocate.
    static CURRENT: Cell<Option<ManuallyDrop<Arc<Ambient>>>> = const { Cell::new(None) };
    /// The run from whose threads this one descends. It has the system's clock and entropy.
    static ANCESTOR: Cell<Option<ManuallyDrop<Arc<Ambient>>>> = const { Cell::new(None) };
}

/// The time and the random numbers of one run.
#[derive(Debug, Default)]
pub(crate) struct Ambient {
    pub(crate) seed: u64,
    /// The time from the Unix epoch to the start.
    pub(crate) wall_start: Duration,
    pub(crate) confined: Option<Arc<dyn Confinement>>,
    /// The monotonic clock at the start in nanoseconds, or 0 before it is first read.
    monotonic_start: AtomicU64,
    elapsed_nanos: AtomicU64,
    /// The number of draws at the present instant.
    draws: AtomicU64,
    /// The number of a guest's reads of the clock in its present turn.
    reads: AtomicU64,
}

/// The observer of a simulation that may not open sockets.
pub(crate) trait Confinement: Debug + Send + Sync {
    /// Fails the simulation.
    fn report_socket(&self, message: String);
}

/// Random numbers (SplitMix64). The preloaded library cannot link those of luthier-env.
pub(crate) struct Stream(u64);

/// A guard that keeps the current thread in a run.
pub(crate) struct Entered(());

impl Ambient {
    pub(crate) fn new(
        seed: u64,
        wall_start: Duration,
        confined: Option<Arc<dyn Confinement>>,
    ) -> Self {
        Self {
            seed,
            wall_start,
            confined,
            ..Self::default()
        }
    }

    pub(crate) fn elapsed(&self) -> Duration {
        Duration::from_nanos(self.elapsed_nanos.load(Relaxed))
    }

    /// Moves the clock to `elapsed`, unless a guest has spun past that.
    pub(crate) fn advance_to(&self, elapsed: Duration) {
        let nanos = u64::try_from(elapsed.as_nanos()).unwrap_or(u64::MAX);
        if self.elapsed_nanos.fetch_max(nanos, Relaxed) < nanos {
            self.draws.store(0, Relaxed);
        }
        self.reads.store(0, Relaxed);
    }

    /// Counts a guest's read of the clock, and moves the clock if the guest spins.
    pub(crate) fn count_read(&self) {
        if self.reads.fetch_add(1, Relaxed) >= MAX_FREE_READS {
            self.spin();
        }
    }

    /// Moves a guest's clock a little ahead of the simulation's.
    pub(crate) fn spin(&self) {
        self.elapsed_nanos.fetch_add(SPIN_STEP_NANOS, Relaxed);
    }

    /// Returns the monotonic clock at the start, which the first caller's `initial` sets.
    pub(crate) fn monotonic_start(&self, initial: impl FnOnce() -> Duration) -> Duration {
        if self.monotonic_start.load(Relaxed) == 0 {
            let nanos = initial().as_nanos() as u64;
            self.monotonic_start.store(nanos, Relaxed);
        }
        Duration::from_nanos(self.monotonic_start.load(Relaxed))
    }

    /// Returns a new random stream. It depends on no earlier instant, so a static that draws only
    /// in a binary's first run does not shift the rest of that run.
    pub(crate) fn draw(&self) -> Stream {
        let inputs = [
            self.seed,
            self.elapsed_nanos.load(Relaxed),
            self.draws.fetch_add(1, Relaxed),
        ];
        let mix = |state: u64, input: u64| Stream::new(state ^ input).next_u64();
        Stream::new(inputs.into_iter().fold(0, mix))
    }

    /// Makes the current thread follow this run.
    pub(crate) fn enter(self: &Arc<Self>) -> Entered {
        leave();
        CURRENT.set(Some(ManuallyDrop::new(self.clone())));
        Entered(())
    }
}

impl Stream {
    pub(crate) fn new(seed: u64) -> Self {
        Self(seed)
    }

    pub(crate) fn next_u64(&mut self) -> u64 {
        self.0 = self.0.wrapping_add(0x9E37_79B9_7F4A_7C15);
        let mixed = (self.0 ^ (self.0 >> 30)).wrapping_mul(0xBF58_476D_1CE4_E5B9);
        let mixed = (mixed ^ (mixed >> 27)).wrapping_mul(0x94D0_49BB_1331_11EB);
        mixed ^ (mixed >> 31)
    }
}

impl Drop for Entered {
    fn drop(&mut self) {
        leave();
    }
}

/// Gives the current thread the system's clock and entropy again.
pub(crate) fn leave() {
    drop(CURRENT.take().map(ManuallyDrop::into_inner));
}

/// Calls `read` if the current thread is in a run. Meanwhile it is in none.
pub(crate) fn with_current<T>(read: impl FnOnce(&Ambient) -> T) -> Option<T> {
    let current = CURRENT.take()?;
    let result = read(&current);
    CURRENT.set(Some(current));
    Some(result)
}

/// Records the run from which the current thread descends, or with `None` forgets it.
pub(crate) fn set_ancestor(run: Option<Arc<Ambient>>) {
    let earlier = ANCESTOR.replace(run.map(ManuallyDrop::new));
    drop(earlier.map(ManuallyDrop::into_inner));
}

/// Returns the run of the current thread, or else the one from which it descends.
pub(crate) fn enclosing() -> Option<Arc<Ambient>> {
    [&CURRENT, &ANCESTOR].into_iter().find_map(|slot| {
        let run = slot.take()?;
        let shared = Arc::clone(&run);
        slot.set(Some(run));
        Some(shared)
    })
}
