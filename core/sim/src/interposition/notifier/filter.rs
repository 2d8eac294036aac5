//! The seccomp filter (seccomp(2)) that keeps a program and its subprocesses from the network.

use crate::interposition::real::UNREPORTED;
use libc::{c_int, c_long, seccomp_data, sock_filter};
use std::{io, mem::offset_of};

const ALLOW: u32 = libc::SECCOMP_RET_ALLOW;
const REPORT: u32 = libc::SECCOMP_RET_USER_NOTIF;
const SUCCEED: u32 = libc::SECCOMP_RET_ERRNO;
const FORBID: u32 = libc::SECCOMP_RET_ERRNO | libc::EACCES as u32;
const UNKNOWN: u32 = libc::SECCOMP_RET_ERRNO | libc::ENOSYS as u32;

pub(in crate::interposition) struct Filter(Vec<sock_filter>);

impl Filter {
    /// Returns a filter that refuses all network sockets.
    pub(super) fn forbidding() -> Self {
        Self::new(FORBID, &[])
    }

    /// Returns a filter that also refuses connections to Unix sockets, except those of the hooks.
    pub(super) fn isolating() -> Self {
        Self::new(
            FORBID,
            &[rule(
                libc::SYS_connect,
                3,
                &[UNREPORTED as c_int],
                ALLOW,
                FORBID,
            )],
        )
    }

    /// Returns a filter that reports the calls which open a network socket or use its addresses,
    /// and all `further` ones.
    pub(super) fn reporting(further: &[c_long]) -> Self {
        let addressed = |call| rule(call, 3, &[UNREPORTED as c_int], ALLOW, REPORT);
        // These options mean nothing to the Unix socket that stands in.
        let levels = [libc::IPPROTO_IP, libc::IPPROTO_IPV6, libc::IPPROTO_TCP];
        let mut rules = vec![
            addressed(libc::SYS_connect),
            addressed(libc::SYS_getsockname),
            addressed(libc::SYS_getpeername),
            rule(libc::SYS_setsockopt, 1, &levels, SUCCEED, ALLOW),
        ];
        rules.extend(
            further
                .iter()
                .map(|call| rule(*call, 0, &[], REPORT, REPORT)),
        );
        Self::new(REPORT, &rules)
    }

    /// Returns a filter that reports connections, and allows the sockets that stay in a network
    /// namespace.
    pub(super) fn redirecting() -> Self {
        let families = [
            libc::AF_UNIX,
            libc::AF_NETLINK,
            libc::AF_INET,
            libc::AF_INET6,
        ];
        let mut program = vec![load(offset_of!(seccomp_data, nr))];
        program.extend(rule(libc::SYS_socket, 0, &families, ALLOW, FORBID));
        program.extend(rule(libc::SYS_connect, 0, &[], REPORT, REPORT));
        program.extend(Self::forbidding().0);
        Self(program)
    }

    /// Returns a filter that refuses the Unix sockets which reach a path without a connection.
    pub(in crate::interposition) fn without_unix_datagrams() -> Self {
        let flags = [
            0,
            libc::SOCK_CLOEXEC,
            libc::SOCK_NONBLOCK,
            libc::SOCK_CLOEXEC | libc::SOCK_NONBLOCK,
        ];
        let kinds = flags.map(|flags| libc::SOCK_DGRAM | flags);
        let by_kind = rule(libc::SYS_socket, 1, &kinds, FORBID, ALLOW);
        let mut program = vec![
            load_argument(0),
            skip_unless(libc::AF_UNIX as u32, by_kind.len() as u8 + 1),
            load(offset_of!(seccomp_data, nr)),
        ];
        program.extend(by_kind);
        program.push(verdict(ALLOW));
        Self(program)
    }

    fn new(for_socket: u32, rules: &[Vec<sock_filter>]) -> Self {
        let mut program = vec![load(offset_of!(seccomp_data, nr))];
        let local = [libc::AF_UNIX, libc::AF_NETLINK];
        program.extend(rule(libc::SYS_socket, 0, &local, ALLOW, for_socket));
        // A ring would open sockets and wait where neither this filter nor a hook sees it.
        program.extend(rule(libc::SYS_io_uring_setup, 0, &[], UNKNOWN, UNKNOWN));
        program.extend(rules.concat());
        program.push(verdict(ALLOW));
        Self(program)
    }

    /// Installs the filter, and returns the result of seccomp(2). It allocates nothing.
    pub(in crate::interposition) fn install(&self, flags: libc::c_ulong) -> io::Result<c_int> {
        let program = libc::sock_fprog {
            len: self.0.len() as u16,
            filter: self.0.as_ptr().cast_mut(),
        };
        let mode = libc::SECCOMP_SET_MODE_FILTER as usize;
        // SAFETY: The program outlives the call, which copies it.
        let result = unsafe {
            libc::prctl(
                libc::PR_SET_NO_NEW_PRIVS,
                1_usize,
                0_usize,
                0_usize,
                0_usize,
            );
            libc::syscall(libc::SYS_seccomp, mode, flags, &raw const program)
        };
        if result < 0 {
            return Err(io::Error::last_os_error());
        }
        Ok(result as c_int)
    }
}

/// Returns the instructions that judge `call` by whether one argument is among `values`.
fn rule(
    call: c_long,
    argument: usize,
    values: &[c_int],
    if_among: u32,
    otherwise: u32,
) -> Vec<sock_filter> {
    let mut body = vec![load_argument(argument)];
    for value in values {
        body.extend([skip_unless(*value as u32, 1), verdict(if_among)]);
    }
    body.push(verdict(otherwise));
    body.insert(0, skip_unless(call as u32, body.len() as u8));
    body
}

fn load_argument(index: usize) -> sock_filter {
    let low_half = if cfg!(target_endian = "big") { 4 } else { 0 };
    load(offset_of!(seccomp_data, args) + 8 * index + low_half)
}

fn load(offset: usize) -> sock_filter {
    instruction(libc::BPF_LD | libc::BPF_W | libc::BPF_ABS, offset as u32, 0)
}

fn skip_unless(value: u32, count: u8) -> sock_filter {
    instruction(libc::BPF_JMP | libc::BPF_JEQ, value, count)
}

fn verdict(action: u32) -> sock_filter {
    instruction(libc::BPF_RET, action, 0)
}

fn instruction(code: u32, k: u32, jf: u8) -> sock_filter {
    sock_filter {
        code: code as u16,
        jt: 0,
        jf,
        k,
    }
}
