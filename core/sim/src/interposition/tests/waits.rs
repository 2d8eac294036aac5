//! The clocks and the blocking calls of the C library.
//!
//! # Safety
//! Each call gets valid arguments, and zeros are a valid value of each C type here.

use super::*;
use libc::c_int;
use std::{
    fs::File,
    hash::{BuildHasher, RandomState},
    io::{self, IoSlice, Read, Write},
    mem::zeroed,
    net::{Shutdown, TcpStream},
    os::{fd::AsRawFd, unix::net::UnixStream},
    ptr::{null, null_mut},
};

/// More than the buffer of a socket or a pipe holds.
const LARGE_BYTES: usize = 1 << 20;

#[track_caller]
fn takes<T>(seconds: u32, work: impl FnOnce() -> T) -> T {
    let start = elapsed();
    let result = work();
    assert_eq!(elapsed() - start, seconds * SECOND);
    result
}

fn in_a_second(clock: libc::clockid_t) -> libc::timespec {
    let mut time: libc::timespec = unsafe { zeroed() };
    unsafe { libc::clock_gettime(clock, &raw mut time) };
    time.tv_sec += 1;
    time
}

fn after(seconds: u32, work: impl FnOnce() -> c_int + Send + 'static) {
    thread::spawn(move || {
        thread::sleep(seconds * SECOND);
        work()
    });
}

#[test]
fn every_clock_sleep_and_timer_is_virtual() {
    let program = program(|| unsafe {
        takes(1000, || libc::sleep(1000));
        takes(2, || libc::usleep(2_000_000));
        let mut day: libc::timeval = zeroed();
        libc::gettimeofday(&raw mut day, null_mut());
        assert_eq!(
            [libc::time(null_mut()), day.tv_sec],
            [START as libc::time_t + 1002; 2]
        );

        let timer = libc::timerfd_create(libc::CLOCK_REALTIME, 0);
        let mut setting: libc::itimerspec = zeroed();
        setting.it_value = in_a_second(libc::CLOCK_REALTIME);
        setting.it_interval.tv_sec = 60;
        libc::timerfd_settime(timer, libc::TIMER_ABSTIME, &raw const setting, null_mut());
        for seconds in [1, 60, 60] {
            assert_eq!(
                takes(seconds, || libc::read(
                    timer,
                    [0_u8; 8].as_mut_ptr().cast(),
                    8
                )),
                8
            );
        }
    });
    execute(1, program);
}

#[test]
fn contended_locks_and_barriers_give_up_the_turn() {
    static mut MUTEX: libc::pthread_mutex_t = libc::PTHREAD_MUTEX_INITIALIZER;
    static mut LOCK: libc::pthread_rwlock_t = libc::PTHREAD_RWLOCK_INITIALIZER;
    static mut BARRIER: libc::pthread_barrier_t = unsafe { zeroed() };

    let program = program(|| unsafe {
        libc::pthread_barrier_init(&raw mut BARRIER, null(), 2);
        after(5, || {
            libc::pthread_mutex_lock(&raw mut MUTEX);
            libc::pthread_rwlock_rdlock(&raw mut LOCK);
            libc::pthread_barrier_wait(&raw mut BARRIER);
            libc::sleep(10);
            libc::pthread_mutex_unlock(&raw mut MUTEX);
            libc::sleep(20);
            libc::pthread_rwlock_unlock(&raw mut LOCK)
        });

        takes(5, || libc::pthread_barrier_wait(&raw mut BARRIER));
        let until = in_a_second(libc::CLOCK_REALTIME);
        assert_eq!(
            takes(1, || libc::pthread_mutex_timedlock(&raw mut MUTEX, &until)),
            libc::ETIMEDOUT
        );
        assert_eq!(takes(9, || libc::pthread_mutex_lock(&raw mut MUTEX)), 0);
        assert_eq!(takes(20, || libc::pthread_rwlock_wrlock(&raw mut LOCK)), 0);
    });
    execute(1, program);
}

#[test]
fn condition_variable_is_woken_or_times_out_by_its_own_clock() {
    static mut CONDITION: libc::pthread_cond_t = libc::PTHREAD_COND_INITIALIZER;

    let program = program(|| unsafe {
        let mut mutex = libc::PTHREAD_MUTEX_INITIALIZER;
        libc::pthread_mutex_lock(&raw mut mutex);
        for clock in [libc::CLOCK_REALTIME, libc::CLOCK_MONOTONIC] {
            let mut attributes = zeroed();
            libc::pthread_condattr_setclock(&raw mut attributes, clock);
            libc::pthread_cond_init(&raw mut CONDITION, &raw const attributes);
            after(10, || libc::pthread_cond_signal(&raw mut CONDITION));

            let result = takes(1, || {
                libc::pthread_cond_timedwait(
                    &raw mut CONDITION,
                    &raw mut mutex,
                    &in_a_second(clock),
                )
            });
            assert_eq!(result, libc::ETIMEDOUT);
            assert_eq!(
                takes(9, || libc::pthread_cond_wait(
                    &raw mut CONDITION,
                    &raw mut mutex
                )),
                0
            );
        }
    });
    execute(1, program);
}

#[test]
fn semaphore_times_out_or_is_posted_by_the_handler_of_an_alarm() {
    static mut SEMAPHORE: libc::sem_t = unsafe { zeroed() };
    extern "C" fn post(_signal: c_int) {
        unsafe { libc::sem_post(&raw mut SEMAPHORE) };
    }

    let program = program(|| unsafe {
        libc::sem_init(&raw mut SEMAPHORE, 0, 0);
        libc::signal(libc::SIGALRM, post as *const () as usize);
        libc::alarm(600);

        let until = in_a_second(libc::CLOCK_REALTIME);
        assert_eq!(
            takes(1, || libc::sem_timedwait(&raw mut SEMAPHORE, &until)),
            -1
        );
        assert_eq!(takes(599, || libc::sem_wait(&raw mut SEMAPHORE)), 0);
    });
    execute(1, program);
}

#[test]
fn blocking_writes_and_waiting_reads_are_never_short() {
    let program = program(|| unsafe {
        let bytes = Vec::from_iter((0..251).cycle().take(LARGE_BYTES));
        let mut stream = TcpStream::connect(ECHO).unwrap();
        let fd = stream.as_raw_fd();
        assert_eq!(stream.write(&bytes).unwrap(), LARGE_BYTES);
        assert_eq!(
            stream.write_vectored(&[IoSlice::new(&bytes); 2]).unwrap(),
            2 * LARGE_BYTES
        );
        assert_eq!(
            libc::write(fd, bytes.as_ptr().cast(), LARGE_BYTES),
            LARGE_BYTES as isize
        );
        stream.shutdown(Shutdown::Write).unwrap();

        let mut echoed = vec![0_u8; 4 * LARGE_BYTES];
        let mut part = io::IoSliceMut::new(&mut echoed);
        let mut message: libc::msghdr = zeroed();
        message.msg_iov = (&raw mut part).cast();
        message.msg_iovlen = 1;
        libc::recvmsg(fd, &raw mut message, libc::MSG_WAITALL);
        assert!(echoed == bytes.repeat(4));

        let (mut reader, mut writer) = io::pipe().unwrap();
        thread::spawn(move || reader.read_to_end(&mut vec![]));
        assert_eq!(writer.write(&bytes).unwrap(), LARGE_BYTES);
    });
    execute(1, program);
}

#[test]
fn select_returns_at_its_timeout_or_when_a_file_is_ready() {
    let program = program(|| unsafe {
        let (reader, mut writer) = UnixStream::pair().unwrap();
        let fd = reader.as_raw_fd();
        after(100, move || writer.write(b"x").unwrap() as c_int);

        for (seconds, ready) in [(60, 0), (40, 1)] {
            let mut set = zeroed();
            libc::FD_SET(fd, &raw mut set);
            let mut time = libc::timeval {
                tv_sec: 60,
                tv_usec: 0,
            };
            let count = takes(seconds, || {
                libc::select(fd + 1, &raw mut set, null_mut(), null_mut(), &raw mut time)
            });
            assert_eq!((count, time.tv_sec as u32), (ready, 60 - seconds));
            assert_eq!(libc::FD_ISSET(fd, &raw const set), ready == 1);
        }
    });
    execute(1, program);
}

#[test]
fn loop_that_only_polls_lets_other_threads_and_the_clock_go_on() {
    let program = program(|| {
        let polls = (0..)
            .take_while(|_| elapsed().is_zero())
            .filter(|_| unsafe { libc::poll(null_mut(), 0, 0) } == 0);
        assert!(polls.count() < 100);

        let other = thread::spawn(|| ());
        let mut always_ready = File::open("/dev/zero").unwrap();
        while !other.is_finished() {
            always_ready.read_exact(&mut [0]).unwrap();
        }
    });
    execute(1, program);
}

#[test]
fn seed_determines_every_source_of_entropy_and_the_order_of_threads() {
    let program = program(|| {
        let mut bytes = [0_u8; 16];
        File::open("/dev/urandom")
            .unwrap()
            .read_exact(&mut bytes)
            .unwrap();
        println!("seeded {bytes:?}");
        unsafe { libc::getentropy(bytes.as_mut_ptr().cast(), bytes.len()) };
        println!("seeded {bytes:?}");
        println!("seeded {}", RandomState::new().hash_one(()));
        thread::scope(|scope| {
            for number in 0..8 {
                scope.spawn(move || print!("seeded {number} "));
            }
        });
        println!();
    });
    let history = |seed| {
        let mut lines = execute(seed, program.clone()).lines;
        lines.retain(|line| line.starts_with("seeded"));
        lines
    };

    let first = history(1);
    (0..9).for_each(|_| assert_eq!(history(1), first));
    assert_eq!(
        history(2)
            .iter()
            .zip(&first)
            .filter(|(a, b)| a != b)
            .count(),
        4
    );
}
