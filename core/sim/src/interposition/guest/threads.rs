//! The scheduler of a guest's threads.
//!
//! One thread runs at a time, until it waits. Then the seed chooses the next among those that are
//! ready. If none is, the turn goes to the simulation, which alone advances the clock.

mod gate;

use super::{action_of, ambient, control, now, timers};
use crate::{
    ambient::Stream,
    interposition::{
        protocol::{Report, Resume},
        real::{self, Routine},
    },
};
use gate::Gate;
use libc::{c_int, c_void, pthread_t};
use std::{
    cell::Cell,
    io, mem, process, ptr,
    sync::{
        Arc, Mutex, OnceLock, PoisonError,
        atomic::{AtomicBool, Ordering::Relaxed},
    },
    time::Duration,
};

/// A thread keeps its turn through this many rounds of destructors of thread-specific data, since
/// they may take locks. POSIX guarantees four.
const DESTRUCTOR_ROUNDS: usize = 4;
/// A thread whose files are always ready offers its turn after this many waits. It may be polling
/// for the work of another, as the event loop of Node.js does for its garbage collector.
const WAITS_PER_SLICE: u32 = 256;
const MAX_FREE_POLLS: u32 = 32;

static SCHEDULER: OnceLock<Mutex<Scheduler>> = OnceLock::new();
static HAS_UNSCHEDULED: AtomicBool = AtomicBool::new(false);

thread_local! {
    static ROLE: Cell<Role> = const { Cell::new(Role::Unscheduled) };
    /// The number of waits in this turn that were over at once.
    static WAITS: Cell<u32> = const { Cell::new(0) };
    /// The number of waits in a row whose timeout was zero.
    static POLLS: Cell<u32> = const { Cell::new(0) };
}

/// The end of a wait.
#[derive(Clone, Copy, PartialEq)]
pub(in crate::interposition) enum Outcome {
    Over,
    TimedOut,
    /// A signal handler has run, which `restarts` calls if it has `SA_RESTART`.
    Interrupted {
        restarts: bool,
    },
}

/// The calling thread's place in the queue at an address. No wake after its creation is lost.
pub(in crate::interposition) struct Waiter(());

#[derive(Clone, Copy, PartialEq)]
enum Role {
    /// The thread waits for its turn, or takes no part in turns.
    Unscheduled,
    /// The thread with this number has the turn, and runs the program's code.
    Running(u64),
    /// The thread holds the scheduler, which an allocator or a signal handler must not enter again.
    Scheduling,
}

struct Scheduler {
    /// The oldest comes first.
    threads: Vec<Thread>,
    next_number: u64,
    rng: Stream,
    /// The key whose destructor ends a thread's last turn.
    end_key: libc::pthread_key_t,
    /// A signal that the oldest thread has got the turn to take.
    signal: Option<c_int>,
}

struct Thread {
    number: u64,
    handle: pthread_t,
    gate: Arc<Gate>,
    wait: Wait,
    deadline: Option<Duration>,
}

enum Wait {
    Nothing,
    /// A wake at this address.
    Wake(usize),
    /// A condition on the stack of the waiting thread.
    Until(&'static (dyn Fn() -> bool + Sync)),
    End(pthread_t),
}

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
    let first = Thread::new(0, unsafe { libc::pthread_self() }, Arc::default());
    let scheduler = Scheduler {
        threads: vec![first],
        next_number: 1,
        rng: Stream::new(!seed),
        end_key,
        signal: None,
    };
    SCHEDULER.get_or_init(|| Mutex::new(scheduler));
    set_destructor_round(1);
    ROLE.set(Role::Running(0));
    Ok(())
}

/// Ends the turns of the calling thread, which is the only one of a fork.
pub(super) fn leave() {
    ROLE.set(Role::Unscheduled);
}

/// Returns whether the calling thread must wait through this module.
pub(in crate::interposition) fn is_scheduled() -> bool {
    matches!(ROLE.get(), Role::Running(_))
}

/// Records that a thread runs beside the turns, as one from a shared library's constructor does.
pub(in crate::interposition) fn note_unscheduled() {
    HAS_UNSCHEDULED.store(true, Relaxed);
}

pub(in crate::interposition) fn has_unscheduled() -> bool {
    HAS_UNSCHEDULED.load(Relaxed)
}

/// Waits until `condition` holds. Other threads call it, so it must not depend on its caller.
pub(in crate::interposition) fn wait_until(
    condition: &dyn Fn() -> bool,
    timeout: Option<Duration>,
) -> Outcome {
    let is_slice_over = WAITS.replace(WAITS.get() + 1) >= WAITS_PER_SLICE;
    if !is_slice_over && condition() {
        return Outcome::Over;
    }
    // SAFETY: It is called under the scheduler's lock, and `block` removes it before it returns.
    let condition = unsafe {
        mem::transmute::<&dyn Fn() -> bool, &'static (dyn Fn() -> bool + Sync)>(condition)
    };
    set_wait(Wait::Until(condition));
    block(timeout)
}

/// Returns false if the timeout came first.
pub(in crate::interposition) fn wait_for_end(handle: pthread_t, timeout: Option<Duration>) -> bool {
    if with_scheduler(|scheduler| {
        scheduler
            .threads
            .iter()
            .any(|thread| thread.handle == handle)
    }) {
        set_wait(Wait::End(handle));
    }
    block(timeout) == Outcome::Over
}

/// Wakes up to `count` threads that wait at `address`, and returns their number. Any thread of any
/// process may call it.
pub(in crate::interposition) fn wake(address: usize, count: usize) -> usize {
    if ambient().is_none() || SCHEDULER.get().is_none() || ROLE.get() == Role::Scheduling {
        return 0;
    }
    with_scheduler(|scheduler| {
        let mut woken = 0;
        for thread in &mut scheduler.threads {
            if woken < count && matches!(thread.wait, Wait::Wake(own) if own == address) {
                thread.wait = Wait::Nothing;
                woken += 1;
            }
        }
        woken
    })
}

impl Waiter {
    pub(in crate::interposition) fn at(address: usize) -> Self {
        set_wait(Wait::Wake(address));
        Self(())
    }

    /// Returns false if the timeout came first.
    pub(in crate::interposition) fn wait(self, timeout: Option<Duration>) -> bool {
        block(timeout) == Outcome::Over
    }
}

impl Drop for Waiter {
    fn drop(&mut self) {
        set_wait(Wait::Nothing);
    }
}

/// Creates a thread that first waits for its turn.
///
/// # Safety
/// As for pthread_create(3).
pub(in crate::interposition) unsafe fn create(
    handle: *mut pthread_t,
    attributes: *const c_void,
    routine: Routine,
    argument: *mut c_void,
) -> c_int {
    let gate = Arc::<Gate>::default();
    let number = with_scheduler(|scheduler| {
        scheduler.next_number += 1;
        scheduler.next_number - 1
    });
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
        with_scheduler(|scheduler| scheduler.threads.push(Thread::new(number, *handle, gate)));
    }
    0
}

unsafe extern "C" fn begin(launch: *mut c_void) -> *mut c_void {
    // `pthread_exit` unwinds through this frame, which must own nothing by then.
    let (routine, argument) = {
        // SAFETY: `create` gave this thread the box.
        let launch = unsafe { Box::from_raw(launch.cast::<Launch>()) };
        launch.gate.pass();
        set_destructor_round(1);
        ROLE.set(Role::Running(launch.number));
        (launch.routine, launch.argument)
    };
    // SAFETY: The routine takes that argument.
    unsafe { routine(argument) }
}

unsafe extern "C" fn end(round: *mut c_void) {
    let Role::Running(own) = ROLE.get() else {
        return;
    };
    if round.addr() < DESTRUCTOR_ROUNDS {
        return set_destructor_round(round.addr() + 1);
    }

    ROLE.set(Role::Unscheduled);
    let is_last = with_scheduler(|scheduler| {
        let handle = scheduler.thread(own).handle;
        scheduler.threads.retain(|thread| thread.number != own);
        for thread in &mut scheduler.threads {
            if matches!(thread.wait, Wait::End(awaited) if awaited == handle) {
                thread.wait = Wait::Nothing;
            }
        }
        scheduler.threads.is_empty()
    });
    if !is_last {
        next_turn().open_on_departure();
    }
}

fn set_destructor_round(round: usize) {
    let key = with_scheduler(|scheduler| scheduler.end_key);
    // SAFETY: The key exists, and its values are never dereferenced.
    unsafe { libc::pthread_setspecific(key, ptr::without_provenance(round)) };
}

fn set_wait(wait: Wait) {
    if let Role::Running(own) = ROLE.get() {
        with_scheduler(|scheduler| scheduler.thread(own).wait = wait);
    }
}

/// Gives up the turn until the thread's wait is over. A signal interrupts only [`Wait::Until`].
fn block(timeout: Option<Duration>) -> Outcome {
    let Role::Running(own) = ROLE.get() else {
        return Outcome::TimedOut;
    };
    let errno = real::errno();
    WAITS.set(0);
    count_poll(timeout);
    ROLE.set(Role::Unscheduled);
    let gate = with_scheduler(|scheduler| {
        let thread = scheduler.thread(own);
        thread.deadline = timeout.and_then(|timeout| now().checked_add(timeout));
        thread.gate.clone()
    });

    let outcome = loop {
        let next = next_turn();
        if !Arc::ptr_eq(&next, &gate) {
            next.open();
            gate.pass();
        }
        let interruption = with_scheduler(|scheduler| scheduler.signal.take()).and_then(deliver);
        if let Some(outcome) =
            with_scheduler(|scheduler| scheduler.thread(own).finish_wait(interruption))
        {
            break outcome;
        }
    };
    ROLE.set(Role::Running(own));
    real::set_errno(errno);
    outcome
}

/// Moves the clock of an executable that polls until it is past a deadline, and not only at it, as
/// Python's multiprocessing does. A function of a test keeps exact times, which it may assert.
fn count_poll(timeout: Option<Duration>) {
    POLLS.set(if timeout == Some(Duration::ZERO) {
        POLLS.get() + 1
    } else {
        0
    });
    if POLLS.get() == MAX_FREE_POLLS {
        POLLS.set(0);
        if let Some(guest) = super::GUEST
            .get()
            .filter(|guest| guest.start.library.is_some())
        {
            guest.ambient.spin();
        }
    }
}

/// Sends `signal` to this process. Unless the main thread blocks it, the kernel runs the handler
/// there, and so within this call.
fn deliver(signal: c_int) -> Option<Outcome> {
    let action = action_of(signal);
    // SAFETY: Zeros are a valid set, and the pointers are to it.
    let is_blocked = unsafe {
        let mut blocked = mem::zeroed();
        libc::pthread_sigmask(libc::SIG_BLOCK, ptr::null(), &raw mut blocked);
        libc::kill(process::id() as libc::pid_t, signal);
        libc::sigismember(&raw const blocked, signal) == 1
    };
    if is_blocked {
        // Another thread may be in the handler.
        control::ask(&Report::Settle);
        return None;
    }

    let is_handled = ![libc::SIG_DFL, libc::SIG_IGN].contains(&action.sa_sigaction);
    let restarts = action.sa_flags & libc::SA_RESTART != 0;
    is_handled.then_some(Outcome::Interrupted { restarts })
}

/// Returns the gate of the thread that runs next, after as many turns of the simulation as it takes.
fn next_turn() -> Arc<Gate> {
    // No thread runs meanwhile, so none can start a subprocess.
    let has_company = has_unscheduled() || has_children();
    loop {
        // The choice then does not depend on how far the others have got.
        if has_company {
            control::ask(&Report::Settle);
        }
        if timers::expire() {
            return with_scheduler(|scheduler| scheduler.choose_for_signal(libc::SIGALRM));
        }
        if let Some(gate) = with_scheduler(Scheduler::choose) {
            return gate;
        }

        let deadline = with_scheduler(|scheduler| {
            let of_threads = scheduler
                .threads
                .iter()
                .filter_map(|thread| thread.deadline);
            of_threads.chain(timers::next_deadline()).min()
        });
        let resume = Resume::parse(&control::ask(&Report::Idle(deadline)));
        let resume = resume.expect("the simulation is built from the same source");
        ambient().inspect(|run| run.advance_to(resume.elapsed));
        if resume.signal != 0 {
            return with_scheduler(|scheduler| scheduler.choose_for_signal(resume.signal));
        }
    }
}

fn has_children() -> bool {
    let options = libc::WEXITED | libc::WNOHANG | libc::WNOWAIT;
    // SAFETY: Zeros are a valid `siginfo_t`.
    unsafe { real::waitid(libc::P_ALL, 0, &mut mem::zeroed(), options) == 0 }
}

fn with_scheduler<T>(work: impl FnOnce(&mut Scheduler) -> T) -> T {
    let scheduler = SCHEDULER.get().expect("only a guest has scheduled threads");
    let role = ROLE.replace(Role::Scheduling);
    let result = work(&mut scheduler.lock().unwrap_or_else(PoisonError::into_inner));
    ROLE.set(role);
    result
}

impl Scheduler {
    fn thread(&mut self, number: u64) -> &mut Thread {
        let thread = self
            .threads
            .iter_mut()
            .find(|thread| thread.number == number);
        thread.expect("a thread is listed until its last turn")
    }

    /// Draws only if it has a choice, since the number of calls varies while a subprocess runs.
    fn choose(&mut self) -> Option<Arc<Gate>> {
        let mut chosen = None;
        let mut ready = 0;
        for thread in &self.threads {
            if thread.is_due() || thread.is_wait_over() {
                ready += 1;
                if ready == 1 || self.rng.next_u64().is_multiple_of(ready) {
                    chosen = Some(&thread.gate);
                }
            }
        }
        chosen.cloned()
    }

    fn choose_for_signal(&mut self, signal: c_int) -> Arc<Gate> {
        self.signal = Some(signal);
        self.threads[0].gate.clone()
    }
}

impl Thread {
    fn new(number: u64, handle: pthread_t, gate: Arc<Gate>) -> Self {
        Self {
            number,
            handle,
            gate,
            wait: Wait::Nothing,
            deadline: None,
        }
    }

    fn is_due(&self) -> bool {
        self.deadline.is_some_and(|deadline| deadline <= now())
    }

    fn is_wait_over(&self) -> bool {
        match self.wait {
            Wait::Nothing => true,
            Wait::Until(condition) => condition(),
            Wait::Wake(_) | Wait::End(_) => false,
        }
    }

    /// Returns `None` if the thread has to wait on.
    fn finish_wait(&mut self, interruption: Option<Outcome>) -> Option<Outcome> {
        let outcome = if self.is_wait_over() {
            Outcome::Over
        } else if self.is_due() {
            Outcome::TimedOut
        } else {
            interruption.filter(|_| matches!(self.wait, Wait::Until(_)))?
        };
        // After a timeout, it must not use up a wake that is meant for another thread.
        self.wait = Wait::Nothing;
        Some(outcome)
    }
}
