//! Keeps child processes from inheriting descriptors that this process inherited itself.

use std::io;

/// Sets the close-on-exec flag of all descriptors except the standard ones. Descriptors that this program opened have
/// the flag already.
pub(super) fn close_all_on_exec() -> io::Result<()> {
    let open: Vec<i32> = std::fs::read_dir("/dev/fd")?
        .filter_map(|entry| entry.ok()?.file_name().to_str()?.parse().ok())
        .collect();
    open.into_iter().filter(|descriptor| *descriptor > 2).try_for_each(set_close_on_exec)
}

#[allow(unsafe_code, reason = "descriptors that were inherited have no owner to borrow them from")]
fn set_close_on_exec(descriptor: i32) -> io::Result<()> {
    use nix::errno::Errno;
    use nix::fcntl::{FcntlArg, FdFlag, fcntl};
    // SAFETY: the descriptor is used only to set a flag. If it is closed meanwhile, the kernel returns an error.
    let borrowed = unsafe { std::os::fd::BorrowedFd::borrow_raw(descriptor) };
    match fcntl(borrowed, FcntlArg::F_SETFD(FdFlag::FD_CLOEXEC)) {
        // `EBADF`: the descriptor through which the directory was read is closed by now.
        Ok(_) | Err(Errno::EBADF) => Ok(()),
        Err(error) => Err(error.into()),
    }
}
