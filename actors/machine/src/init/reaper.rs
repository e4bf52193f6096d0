//! PID 1 of an image. It has the user of the app, and no descriptor but the pipes of the Machine's log, to which
//! programs write by `/proc/1/fd/1`.
//!
//! That path also opens its memory and its program to them, so it must be no copy of machine-init. And an image may
//! lack any library. The reaper is therefore a program of a few instructions, which machine-init writes into the Machine.
//! It passes signals on to the app, which is process 2. The kernel reaps its children, because it ignores SIGCHLD.

mod code;

use std::fs;
use std::io;
use std::os::unix::fs::PermissionsExt as _;

use nix::sys::signal::{SigHandler, SigSet, Signal, signal};

pub(super) const PATH: &str = "/.fly/init";

const FORWARDED: [Signal; 6] =
    [Signal::SIGHUP, Signal::SIGINT, Signal::SIGQUIT, Signal::SIGUSR1, Signal::SIGUSR2, Signal::SIGTERM];
/// The same as the kernel's set, with a bit for each signal.
const FORWARDED_BITS: u16 = {
    let mut bits = 0;
    let mut index = 0;
    while index < FORWARDED.len() {
        bits |= 1 << (FORWARDED[index] as u16 - 1);
        index += 1;
    }
    bits
};
const APP_PID: u16 = 2;
const CODE_BYTES: usize = 64;

/// An ELF file with one segment, which is the whole file (`elf(5)`).
fn program() -> Vec<u8> {
    const ADDRESS: u64 = 0x40_0000;
    const FILE_HEADER: u16 = 64;
    const SEGMENT_HEADER: u16 = 56;
    let machine = if cfg!(target_arch = "aarch64") { libc::EM_AARCH64 } else { libc::EM_X86_64 };
    let headers = u64::from(FILE_HEADER + SEGMENT_HEADER);
    let size = headers + CODE_BYTES as u64;
    // 64 bits, little-endian, version 1.
    let mut file = b"\x7fELF\x02\x01\x01\0\0\0\0\0\0\0\0\0".to_vec();
    file.extend([libc::ET_EXEC, machine].map(u16::to_le_bytes).concat());
    file.extend(libc::EV_CURRENT.to_le_bytes());
    // The entry point, and the offsets of the segments and of the sections.
    file.extend([ADDRESS + headers, FILE_HEADER.into(), 0].map(u64::to_le_bytes).concat());
    file.extend(0_u32.to_le_bytes());
    // The sizes and numbers of the headers.
    file.extend([FILE_HEADER, SEGMENT_HEADER, 1, 0, 0, 0].map(u16::to_le_bytes).concat());
    file.extend([libc::PT_LOAD, libc::PF_R | libc::PF_X].map(u32::to_le_bytes).concat());
    // The offset, the addresses, the sizes in the file and in memory, and the alignment.
    file.extend([0, ADDRESS, ADDRESS, size, size, 0x1_0000].map(u64::to_le_bytes).concat());
    file.extend(code::CODE);
    file
}

pub(super) fn write_program() -> io::Result<()> {
    fs::write(PATH, program())?;
    fs::set_permissions(PATH, fs::Permissions::from_mode(0o755))
}

/// Runs in the new process. The program inherits these settings.
pub(super) fn prepare_signals() -> io::Result<()> {
    #[allow(unsafe_code, reason = "installs no handler")]
    unsafe { signal(Signal::SIGCHLD, SigHandler::SigIgn) }?;
    Ok(SigSet::from_iter(FORWARDED).thread_block()?)
}
