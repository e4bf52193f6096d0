//! The instructions of the reaper:
//! `loop { kill(APP_PID, rt_sigtimedwait(&FORWARDED_BITS, NULL, NULL, 8)) }`. An error of the wait is no valid signal.

#![allow(unsafe_code, reason = "the instructions are data here, and this program never runs them")]

use super::{APP_PID, CODE_BYTES, FORWARDED_BITS};

macro_rules! define {
    ($($instruction:literal),*) => {
        std::arch::global_asm!(
            ".pushsection .rodata.skein_reaper_code, \"a\"",
            ".balign 4",
            ".globl skein_reaper_code",
            "skein_reaper_code:",
            $($instruction,)*
            ".org skein_reaper_code + {length}",
            ".popsection",
            signals = const FORWARDED_BITS,
            app = const APP_PID,
            wait = const libc::SYS_rt_sigtimedwait,
            kill = const libc::SYS_kill,
            length = const CODE_BYTES,
        );
    };
}

#[cfg(target_arch = "x86_64")]
#[rustfmt::skip]
define!(
    "push {signals}",
    "2: mov rdi, rsp", "xor esi, esi", "xor edx, edx", "mov r10d, 8", "mov eax, {wait}", "syscall",
    "mov esi, eax", "mov edi, {app}", "mov eax, {kill}", "syscall",
    "jmp 2b"
);
#[cfg(target_arch = "aarch64")]
#[rustfmt::skip]
define!(
    "mov x0, {signals}", "str x0, [sp, -16]!",
    "2: mov x0, sp", "mov x1, 0", "mov x2, 0", "mov x3, 8", "mov x8, {wait}", "svc 0",
    "mov x1, x0", "mov x0, {app}", "mov x8, {kill}", "svc 0",
    "b 2b"
);
// The filter of system calls refuses images here.
#[cfg(not(any(target_arch = "x86_64", target_arch = "aarch64")))]
define!("/* {signals} {app} {wait} {kill} */");

unsafe extern "C" {
    #[link_name = "skein_reaper_code"]
    pub(super) safe static CODE: [u8; CODE_BYTES];
}
