//! Error messages for namespaces that machine-init could not create on this host: the failed step, and how to
//! solve the problem.

use nix::errno::Errno;

use crate::protocol::{NamespaceError, NamespaceStep};

/// The step that failed, with the kernel's error.
pub(super) fn describe(NamespaceError { step, errno }: NamespaceError) -> String {
    let step = match step {
        NamespaceStep::Namespaces => "creating namespaces",
        NamespaceStep::User => "keeping the user in a user namespace",
        NamespaceStep::Process => "starting the first process in namespaces",
        NamespaceStep::Device => "opening /dev/net/tun",
        NamespaceStep::Root => "mounting a file system for a Machine",
        NamespaceStep::Proc => "mounting /proc for a Machine",
        NamespaceStep::Files => "mounting a Machine's own /etc/hosts and /etc/resolv.conf",
        NamespaceStep::Hostname => "setting a Machine's host name",
        NamespaceStep::Interface => "creating a TUN interface",
        NamespaceStep::Addresses => "assigning addresses to an interface",
    };
    format!("{step} failed: {}", Errno::from_raw(errno))
}

pub(super) fn remedy(NamespaceError { step, errno }: NamespaceError) -> &'static str {
    match (step, errno) {
        (NamespaceStep::Device, libc::EACCES | libc::EPERM) => {
            "allow all users to open it (as root: chmod 666 /dev/net/tun), or run Skein as root"
        }
        (NamespaceStep::Device, _) => {
            "load the driver (as root: modprobe tun), or give the container the device (--device /dev/net/tun)"
        }
        (NamespaceStep::Namespaces, libc::ENOSPC) => {
            "the limit of namespaces is reached: raise user.max_user_namespaces with sysctl"
        }
        (NamespaceStep::Namespaces | NamespaceStep::User, _) => {
            "this system permits them only for root: run Skein as root, or permit them for all users with sysctl \
             (Debian: kernel.unprivileged_userns_clone=1), or install the AppArmor profile that `skein doctor` prints (Ubuntu), \
             or run the container with --privileged"
        }
        (NamespaceStep::Proc | NamespaceStep::Root, libc::EPERM | libc::EACCES) => {
            "the container hides parts of its file system: run it with --privileged, or with \
             --security-opt systempaths=unconfined --security-opt apparmor=unconfined"
        }
        (NamespaceStep::Files, libc::ENOENT) => {
            "create the files /etc/hosts and /etc/resolv.conf; they may be empty"
        }
        (NamespaceStep::Root | NamespaceStep::Files, libc::ENOSYS) => "Linux 5.2 or later is required",
        (NamespaceStep::Interface, libc::EPERM) => {
            "run Skein as root, or the container with --cap-add NET_ADMIN"
        }
        (NamespaceStep::Addresses, _) => "the kernel needs IPv6 (without ipv6.disable=1 on its command line)",
        _ => "use the isolation \"portable\"",
    }
}

/// Why a Machine could not be started.
pub(super) fn start_error(error: NamespaceError) -> String {
    format!("the Machine's network could not be created: {}; {}", describe(error), remedy(error))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn start_error_names_the_step_the_error_and_the_remedy() {
        let error_text = |step, errno| start_error(NamespaceError { step, errno });
        let text = error_text(NamespaceStep::Device, libc::EACCES);
        for part in ["/dev/net/tun", "EACCES", "chmod 666"] {
            assert!(text.contains(part), "{part}: {text}");
        }
        assert!(error_text(NamespaceStep::Device, libc::ENOENT).contains("modprobe tun"));
        assert!(error_text(NamespaceStep::Namespaces, libc::EPERM).contains("unprivileged_userns"));
        assert!(error_text(NamespaceStep::Namespaces, libc::ENOSPC).contains("max_user_namespaces"));
        assert!(error_text(NamespaceStep::Proc, libc::EPERM).contains("systempaths"));
    }
}
