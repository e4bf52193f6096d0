//! Lets the programs of images make only the system calls that containers need, which are those of
//! [Docker's default profile](https://docs.docker.com/engine/security/seccomp/).
//!
//! The filter is assembled here, because it has two kinds of refusals, and is installed without `no_new_privs`, so that
//! `su` and `sudo` work among the users of an image.

mod calls;

use std::collections::BTreeSet;
use std::io;

use libc::{BPF_ABS, BPF_JEQ, BPF_JGT, BPF_JMP, BPF_JSET, BPF_LD, BPF_RET, BPF_W, sock_filter};
use syscalls::Sysno;

/// `AUDIT_ARCH_*` of `linux/audit.h`.
#[cfg(target_arch = "x86_64")]
const ARCHITECTURE: Option<u32> = Some(0xc000_003e);
#[cfg(target_arch = "aarch64")]
const ARCHITECTURE: Option<u32> = Some(0xc000_00b7);
#[cfg(not(any(target_arch = "x86_64", target_arch = "aarch64")))]
const ARCHITECTURE: Option<u32> = None;

/// Offsets in `struct seccomp_data`. The calls whose first argument is tested read only its lower half.
const NUMBER: u32 = 0;
const ARCH: u32 = 4;
const FIRST_ARGUMENT: u32 = 16;

const ALLOW: u32 = libc::SECCOMP_RET_ALLOW;
const FORBID: u32 = libc::SECCOMP_RET_ERRNO | libc::EPERM as u32;
/// The call appears not to exist, so that libraries use an older one.
const HIDE: u32 = libc::SECCOMP_RET_ERRNO | libc::ENOSYS as u32;

/// The kernel's own cryptography, and sockets to the hypervisor, which belong to no network namespace.
const FORBIDDEN_FAMILIES: [u32; 2] = [libc::AF_ALG as u32, libc::AF_VSOCK as u32];
/// Linux with 64 or 32 bits, each also with `UNAME26`, and the question for the present value (`personality(2)`).
const PERSONALITIES: [u32; 5] = [0, 8, 0x2_0000, 0x2_0008, u32::MAX];
const NEW_NAMESPACES: libc::c_int = libc::CLONE_NEWCGROUP
    | libc::CLONE_NEWIPC
    | libc::CLONE_NEWNET
    | libc::CLONE_NEWNS
    | libc::CLONE_NEWPID
    | libc::CLONE_NEWUSER
    | libc::CLONE_NEWUTS;

#[derive(Clone)]
pub(super) struct Filter(Vec<sock_filter>);

impl Filter {
    pub(super) fn new(is_trusted: bool) -> io::Result<Self> {
        let architecture = ARCHITECTURE.ok_or_else(|| io::Error::other("images need x86-64 or arm64"))?;
        let mut program = vec![load(ARCH), jump(BPF_JEQ, architecture, 1, 0), answer(HIDE), load(NUMBER)];
        program.extend(by_argument(Sysno::socket, BPF_JEQ, &FORBIDDEN_FAMILIES, FORBID, ALLOW));
        program.extend(by_argument(Sysno::personality, BPF_JEQ, &PERSONALITIES, ALLOW, FORBID));
        if !is_trusted {
            program.extend(by_argument(Sysno::clone, BPF_JSET, &[NEW_NAMESPACES as u32], FORBID, ALLOW));
        }
        for (last, verdict) in verdicts(is_trusted) {
            program.extend([jump(BPF_JGT, last, 1, 0), answer(verdict)]);
        }
        // Calls of later kernels, and those of x32.
        program.push(answer(HIDE));
        Ok(Self(program))
    }

    /// Needs `CAP_SYS_ADMIN` in the user namespace of this process.
    pub(super) fn install(&self) -> io::Result<()> {
        let program = libc::sock_fprog { len: self.0.len() as u16, filter: self.0.as_ptr().cast_mut() };
        #[allow(unsafe_code, reason = "the kernel only reads the program, which outlives the call")]
        let result =
            unsafe { libc::prctl(libc::PR_SET_SECCOMP, libc::SECCOMP_MODE_FILTER, &raw const program) };
        if result < 0 { Err(io::Error::last_os_error()) } else { Ok(()) }
    }
}

/// The runs of calls that have the same verdict, each with its last number.
fn verdicts(is_trusted: bool) -> Vec<(u32, u32)> {
    let mut allowed: BTreeSet<&str> = calls::ALLOWED.split_whitespace().collect();
    if is_trusted {
        allowed.extend(calls::TRUSTED.split_whitespace());
    }
    let hidden: BTreeSet<&str> = calls::HIDDEN.split_whitespace().collect();
    let mut runs: Vec<(u32, u32)> = Vec::new();
    for number in 0..=Sysno::last().id() as u32 {
        let verdict = match Sysno::new(number as usize).map(|call| call.name()) {
            Some(name) if allowed.contains(name) => ALLOW,
            Some(name) if !hidden.contains(name) => FORBID,
            Some(_) | None => HIDE,
        };
        runs.pop_if(|(_, before)| *before == verdict);
        runs.push((number, verdict));
    }
    runs
}

/// Decides about one call: `if_any` if its first argument passes the test with one of the values, and else `otherwise`.
fn by_argument(call: Sysno, test: u32, values: &[u32], if_any: u32, otherwise: u32) -> Vec<sock_filter> {
    let mut steps = vec![load(FIRST_ARGUMENT)];
    steps.extend(values.iter().flat_map(|value| [jump(test, *value, 0, 1), answer(if_any)]));
    steps.push(answer(otherwise));
    steps.insert(0, jump(BPF_JEQ, call.id() as u32, 0, steps.len() as u8));
    steps
}

fn load(offset: u32) -> sock_filter {
    sock_filter { code: (BPF_LD | BPF_W | BPF_ABS) as u16, jt: 0, jf: 0, k: offset }
}

/// Skips `if_true` or `if_false` instructions.
fn jump(test: u32, value: u32, if_true: u8, if_false: u8) -> sock_filter {
    sock_filter { code: (BPF_JMP | test) as u16, jt: if_true, jf: if_false, k: value }
}

fn answer(verdict: u32) -> sock_filter {
    sock_filter { code: BPF_RET as u16, jt: 0, jf: 0, k: verdict }
}

#[cfg(test)]
mod tests {
    use nix::errno::Errno;

    use super::*;

    /// The error of a call in a thread with the filter. All its arguments but the first are invalid.
    fn error_of(is_trusted: bool, number: libc::c_long, first: libc::c_long) -> Errno {
        let call = move || {
            nix::sys::prctl::set_no_new_privs().unwrap();
            Filter::new(is_trusted).unwrap().install().unwrap();
            #[allow(unsafe_code, reason = "the kernel refuses these arguments")]
            let result = unsafe { libc::syscall(number, first, -1, -1, -1, -1, -1) };
            Errno::result(result).unwrap_err()
        };
        std::thread::spawn(call).join().unwrap()
    }

    #[test]
    fn only_listed_calls_reach_the_kernel() {
        let invalid_namespace = libc::CLONE_NEWUSER | libc::CLONE_FS;
        for (number, first, untrusted, trusted) in [
            (libc::SYS_close, -1, Errno::EBADF, Errno::EBADF),
            (libc::SYS_socket, libc::AF_INET, Errno::EINVAL, Errno::EINVAL),
            (libc::SYS_socket, libc::AF_ALG, Errno::EPERM, Errno::EPERM),
            (libc::SYS_socket, libc::AF_VSOCK, Errno::EPERM, Errno::EPERM),
            (libc::SYS_personality, libc::ADDR_NO_RANDOMIZE, Errno::EPERM, Errno::EPERM),
            (libc::SYS_pidfd_getfd, -1, Errno::EPERM, Errno::EPERM),
            (libc::SYS_move_pages, -1, Errno::EPERM, Errno::EPERM),
            (libc::SYS_clone3, -1, Errno::ENOSYS, Errno::ENOSYS),
            (libc::SYS_clone, invalid_namespace, Errno::EPERM, Errno::EINVAL),
            (libc::SYS_unshare, -1, Errno::EPERM, Errno::EINVAL),
            (libc::SYS_setns, -1, Errno::EPERM, Errno::EBADF),
        ] {
            let errors = [false, true].map(|is_trusted| error_of(is_trusted, number, first.into()));
            assert_eq!(errors, [untrusted, trusted], "call {number} with {first}");
        }
    }

    #[test]
    #[cfg(target_arch = "x86_64")]
    fn each_listed_name_is_a_call() {
        let names =
            [calls::ALLOWED, calls::TRUSTED, calls::HIDDEN].into_iter().flat_map(str::split_whitespace);
        let unknown: Vec<_> = names.filter(|name| name.parse::<Sysno>().is_err()).collect();
        assert_eq!(unknown, ["fstatat"], "arm64 has this name for newfstatat");
    }
}
