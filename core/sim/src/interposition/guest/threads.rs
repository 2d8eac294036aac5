//! The scheduler of a guest's threads.
//!
//! One thread runs at a time, until it waits. Then the seed chooses the next among those that are
//! ready. If none is, the turn goes to the simulation, which alone advances the clock.

use super::{ambient, control};
use crate::{
    ambient::Ambient,
    interposition::{
        protocol::{Report, Resume},
        real::{self, Routine},
    },
};
use libc::{c_int, c_void, pollfd, pthread_attr_t, pthread_t};
use luthier_env::Rng;
use std::{
    cell::Cell,
    collections::BTreeMap,
    io, ptr,
    sync::{
        Arc, Mutex, MutexGuard, OnceLock, PoisonError,
        atomic::{AtomicI32, AtomicU32, Ordering::SeqCst},
    },
    time::Duration,
};

/// A thread keeps its turn through this many rounds of destructors of thread-specific data, since
/// they may take locks. POSIX guarantees four.
const DESTRUCTOR_ROUNDS: usize = 4;
/// The real time between two looks at a subprocess.
const SUBPROCESS_POLL_MS: c_int = 1;

/// Only the thread that has the turn locks it.
static SCHEDULER: OnceLock<Mutex<Scheduler>> = OnceLock::new();
/// The kernel's ID of a thread that has given up its last turn and may still exist, or 0.
static DEPARTING: AtomicI32 = AtomicI32::new(0);

thread_local! {
    /// The number of this thread, while it has the turn and runs the program's code.
    static CURRENT: Cell<Option<u64>> = const { Cell::new(None) };
}

struct Scheduler {
    threads: BTreeMap<u64, Thread>,
    next_number: u64,
    rng: Rng,
    /// The key whose destructor ends a thread's last turn.
    end_key: libc::pthread_key_t,
}

struct Thread {
    handle: pthread_t,
    gate: Arc<Gate>,
    wait: Wait,
    deadline: Option<Duration>,
}

enum Wait {
    Nothing,
    Deadline,
    /// A wake of the futex at this address.
    Wake(usize),
    Files(Vec<pollfd>),
    End(pthread_t),
}

/// The place where a thread waits for its turn.
#[derive(Default)]
struct Gate(AtomicU32);

/// The argument of a new thread.
struct Launch {
    number: u64,
    gate: Arc<Gate>,
    routine: Routine,
    argument: *mut c_void,
}

/// Gives the turn to the calling thread.
pub(super) fn start(seed: u64) -> io::Result<()> {
    let mut end_key = 0;
    // SAFETY: The pointer is to a local.
    let error = unsafe { libc::pthread_key_create(&raw mut end_key, Some(end)) };
    if error != 0 {
        return Err(io::Error::from_raw_os_error(error));
    }
    // SAFETY: It has no preconditions.
    let first = Thread::new(unsafe { libc::pthread_self() }, Arc::default());
    SCHEDULER.get_or_init(|| {
        Mutex::new(Scheduler {
            threads: BTreeMap::from([(0, first)]),
            next_number: 1,
            rng: Rng::new(seed).fork("threads"),
            end_key,
        })
    });
    CURRENT.set(Some(0));
    Ok(())
}

/// Returns whether the calling thread must wait through this module.
pub(in crate::interposition) fn is_scheduled() -> bool {
    CURRENT.get().is_some()
}

pub(in crate::interposition) fn sleep(duration: Duration) {
    block(Wait::Deadline, Some(duration));
}

/// Returns false if the timeout came first.
pub(in crate::interposition) fn wait_for_wake(address: usize, timeout: Option<Duration>) -> bool {
    block(Wait::Wake(address), timeout)
}

/// Wakes up to `count` threads that wait at `address`, and returns their number.
pub(in crate::interposition) fn wake(address: usize, count: usize) -> usize {
    let mut scheduler = scheduler();
    let waiting = (scheduler.threads.values_mut())
        .filter(|thread| matches!(thread.wait, Wait::Wake(own) if own == address));
    let mut woken = 0;
    for thread in waiting.take(count) {
        thread.wait = Wait::Nothing;
        woken += 1;
    }
    woken
}

/// Returns false if the timeout came first.
pub(in crate::interposition) fn wait_for_files(
    files: &[pollfd],
    timeout: Option<Duration>,
) -> bool {
    let mut files = files.to_vec();
    real::is_any_ready(&mut files) || block(Wait::Files(files), timeout)
}

pub(in crate::interposition) fn wait_for_end(thread: pthread_t) {
    block(Wait::End(thread), None);
}

/// Creates a thread that first waits for its turn.
///
/// # Safety
/// As for pthread_create(3).
pub(in crate::interposition) unsafe fn create(
    handle: *mut pthread_t,
    attributes: *const pthread_attr_t,
    routine: Routine,
    argument: *mut c_void,
) -> c_int {
    let gate = Arc::<Gate>::default();
    let number = scheduler().next_number;
    let launch = Box::into_raw(Box::new(Launch {
        number,
        gate: gate.clone(),
        routine,
        argument,
    }));
    // SAFETY: The caller's pointers are valid, and `launch` has one owner in either case.
    unsafe {
        let error = real::pthread_create(handle, attributes, begin, launch.cast());
        if error != 0 {
            drop(Box::from_raw(launch));
            return error;
        }
        let mut scheduler = scheduler();
        scheduler.next_number += 1;
        scheduler.threads.insert(number, Thread::new(*handle, gate));
    }
    0
}

unsafe extern "C" fn begin(launch: *mut c_void) -> *mut c_void {
    // SAFETY: `create` gave this thread the box, with a routine that takes that argument.
    unsafe {
        let launch = Box::from_raw(launch.cast::<Launch>());
        launch.gate.pass();
        libc::pthread_setspecific(scheduler().end_key, ptr::without_provenance(1));
        CURRENT.set(Some(launch.number));
        (launch.routine)(launch.argument)
    }
}

unsafe extern "C" fn end(round: *mut c_void) {
    if round.addr() < DESTRUCTOR_ROUNDS {
        let next = ptr::without_provenance(round.addr() + 1);
        // SAFETY: The key exists, and its values are never dereferenced.
        unsafe { libc::pthread_setspecific(scheduler().end_key, next) };
        return;
    }
    let Some(ended) = CURRENT
        .take()
        .and_then(|own| scheduler().threads.remove(&own))
    else {
        return;
    };
    for thread in scheduler().threads.values_mut() {
        if matches!(thread.wait, Wait::End(awaited) if awaited == ended.handle) {
            thread.wait = Wait::Nothing;
        }
    }
    let next = next_turn();
    // SAFETY: It has no preconditions.
    DEPARTING.store(unsafe { libc::gettid() }, SeqCst);
    next.open();
}

/// Gives up the turn until `wait` is over, or else returns false after `timeout`.
fn block(wait: Wait, timeout: Option<Duration>) -> bool {
    let Some(own) = CURRENT.take() else {
        return false;
    };
    let gate = {
        let mut scheduler = scheduler();
        let has_ended = matches!(wait, Wait::End(awaited)
            if scheduler.threads.values().all(|thread| thread.handle != awaited));
        let thread = scheduler.thread(own);
        thread.wait = if has_ended { Wait::Nothing } else { wait };
        thread.deadline = timeout.and_then(|timeout| now().checked_add(timeout));
        thread.gate.clone()
    };

    let next = next_turn();
    if !Arc::ptr_eq(&next, &gate) {
        next.open();
        gate.pass();
    }

    let is_over = {
        let mut scheduler = scheduler();
        let thread = scheduler.thread(own);
        let is_over = thread.is_wait_over();
        // After a timeout, it must not use up a wake that is meant for another thread.
        thread.wait = Wait::Nothing;
        is_over
    };
    CURRENT.set(Some(own));
    is_over
}

/// Returns the gate of the thread that runs next, after as many turns of the simulation as it takes.
fn next_turn() -> Arc<Gate> {
    loop {
        // Before the choice, which then sees all that an ended subprocess has left.
        let has_subprocess = has_running_subprocess();
        if let Some(gate) = scheduler().choose() {
            return gate;
        }
        if has_subprocess {
            // SAFETY: There are no files.
            unsafe { real::poll(ptr::null_mut(), 0, SUBPROCESS_POLL_MS) };
            continue;
        }

        let deadline = scheduler()
            .threads
            .values()
            .filter_map(|t| t.deadline)
            .min();
        let resume = Resume::parse(&control::ask(&Report::Idle(deadline)));
        let resume = resume.expect("the simulation is the same binary");
        ambient().inspect(|run| run.advance_to(resume.elapsed));
        if resume.signal != 0 {
            // SAFETY: The handler runs here, while no other thread does.
            unsafe { libc::raise(resume.signal) };
        }
    }
}

/// A subprocess knows nothing of virtual time, so the clock stands still while one runs.
fn has_running_subprocess() -> bool {
    let options = libc::WEXITED | libc::WNOHANG | libc::WNOWAIT;
    // SAFETY: Zeros are a valid `siginfo_t`, in which waitid(2) sets the ID of an ended child.
    unsafe {
        let mut info: libc::siginfo_t = std::mem::zeroed();
        libc::waitid(libc::P_ALL, 0, &raw mut info, options) == 0 && info.si_pid() == 0
    }
}

fn scheduler() -> MutexGuard<'static, Scheduler> {
    let scheduler = SCHEDULER.get().expect("only a guest has scheduled threads");
    scheduler.lock().unwrap_or_else(PoisonError::into_inner)
}

fn now() -> Duration {
    ambient().map(Ambient::elapsed).unwrap_or_default()
}

impl Scheduler {
    fn thread(&mut self, number: u64) -> &mut Thread {
        let thread = self.threads.get_mut(&number);
        thread.expect("a thread is listed until its last turn")
    }

    fn choose(&mut self) -> Option<Arc<Gate>> {
        let now = now();
        let mut ready = vec![];
        for thread in self.threads.values_mut() {
            if thread.deadline.is_some_and(|deadline| deadline <= now) || thread.is_wait_over() {
                ready.push(&thread.gate);
            }
        }
        let index = self.rng.below(ready.len() as u64) as usize;
        ready.get(index).copied().cloned()
    }
}

impl Thread {
    fn new(handle: pthread_t, gate: Arc<Gate>) -> Self {
        Self {
            handle,
            gate,
            wait: Wait::Nothing,
            deadline: None,
        }
    }

    fn is_wait_over(&mut self) -> bool {
        match &mut self.wait {
            Wait::Nothing => true,
            Wait::Files(files) => real::is_any_ready(files),
            Wait::Deadline | Wait::Wake(_) | Wait::End(_) => false,
        }
    }
}

impl Gate {
    fn open(&self) {
        self.0.store(1, SeqCst);
        self.futex(libc::FUTEX_WAKE, 1);
    }

    fn pass(&self) {
        while self.0.swap(0, SeqCst) == 0 {
            self.futex(libc::FUTEX_WAIT, 0);
        }
        // A thread frees its stack and its heap after its last turn, which moves later allocations.
        let departing = DEPARTING.swap(0, SeqCst);
        // SAFETY: Signal 0 only checks that the thread exists.
        unsafe {
            let process = libc::getpid() as usize;
            let thread = departing as usize;
            while thread != 0 && real::syscall(libc::SYS_tgkill, process, thread, 0, 0, 0, 0) == 0 {
                real::sched_yield();
            }
        }
    }

    fn futex(&self, operation: c_int, value: usize) {
        let word = self.0.as_ptr() as usize;
        let operation = (operation | libc::FUTEX_PRIVATE_FLAG) as usize;
        // SAFETY: The word outlives the call.
        unsafe { real::syscall(libc::SYS_futex, word, operation, value, 0, 0, 0) };
    }
}
