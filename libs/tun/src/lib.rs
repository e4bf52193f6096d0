//! Makes TUN interfaces. Such an interface disappears when its descriptor is closed.

pub mod offload;

use std::fs::OpenOptions;
use std::io;
use std::os::fd::{AsFd, AsRawFd as _, FromRawFd as _, OwnedFd};
use std::os::unix::fs::OpenOptionsExt as _;

/// Opens the device that makes interfaces. The interface will belong to this process's network namespace.
pub fn open_device() -> io::Result<OwnedFd> {
    Ok(OpenOptions::new().read(true).write(true).custom_flags(libc::O_NONBLOCK).open("/dev/net/tun")?.into())
}

/// Makes the interface. With `has_header`, a header for offloads precedes each packet.
pub fn make_interface(device: &OwnedFd, interface: &str, has_header: bool) -> io::Result<()> {
    let mut name = [0; libc::IFNAMSIZ];
    for (to, from) in name.iter_mut().zip(interface.bytes()) {
        *to = from as libc::c_char;
    }
    let flags =
        (libc::IFF_TUN | libc::IFF_NO_PI | if has_header { libc::IFF_VNET_HDR } else { 0 }) as libc::c_short;
    let request =
        libc::ifreq { ifr_name: name, ifr_ifru: libc::__c_anonymous_ifr_ifru { ifru_flags: flags } };
    #[allow(unsafe_code, reason = "the request is of the type that the call reads, and outlives it")]
    let result = unsafe { libc::ioctl(device.as_raw_fd(), libc::TUNSETIFF, &raw const request) };
    if result < 0 { Err(io::Error::last_os_error()) } else { Ok(()) }
}

/// Whether packets have a header for offloads. The interfaces of Machines that an earlier version has started have none.
pub fn has_header(device: &OwnedFd) -> bool {
    let mut request = libc::ifreq {
        ifr_name: [0; libc::IFNAMSIZ],
        ifr_ifru: libc::__c_anonymous_ifr_ifru { ifru_flags: 0 },
    };
    #[allow(
        unsafe_code,
        reason = "the request is of the type that the call writes, and its flags are set before and after"
    )]
    let (result, flags) = unsafe {
        (libc::ioctl(device.as_raw_fd(), libc::TUNGETIFF, &raw mut request), request.ifr_ifru.ifru_flags)
    };
    result == 0 && libc::c_int::from(flags) & libc::IFF_VNET_HDR != 0
}

/// Lets the kernel leave checksums and the segmentation of TCP to the reader.
pub fn enable_offloads(device: &OwnedFd) -> io::Result<()> {
    let offloads = libc::c_ulong::from(libc::TUN_F_CSUM | libc::TUN_F_TSO4 | libc::TUN_F_TSO6);
    #[allow(unsafe_code, reason = "the call takes a number")]
    let result = unsafe { libc::ioctl(device.as_raw_fd(), libc::TUNSETOFFLOAD, offloads) };
    if result < 0 { Err(io::Error::last_os_error()) } else { Ok(()) }
}

/// The network namespace of an interface.
///
/// # Errors
/// [`io::ErrorKind::PermissionDenied`] if this process may not change that namespace.
#[allow(unsafe_code, reason = "the call takes no pointer, and its result has no other owner")]
pub fn namespace_of(device: impl AsFd) -> io::Result<OwnedFd> {
    let namespace = unsafe { libc::ioctl(device.as_fd().as_raw_fd(), libc::TUNGETDEVNETNS) };
    if namespace < 0 {
        Err(io::Error::last_os_error())
    } else {
        Ok(unsafe { OwnedFd::from_raw_fd(namespace) })
    }
}
