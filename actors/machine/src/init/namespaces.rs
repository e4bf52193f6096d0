//! Makes the namespaces of a Machine: network, file systems, host name, processes, IPC.
//!
//! A process that is not root first makes a user namespace, in which it may make the others and keeps its
//! user. A child of this process is the first in the new process namespace. When the child ends, the kernel
//! kills all others there. This process stays outside: it passes signals on to the child, and ends with it.

mod hidden;
mod image;
mod link;
mod mount_points;
mod mounts;
mod own_directories;
mod root;
pub(super) mod users;
mod volumes;

use std::os::fd::{FromRawFd, OwnedFd};
use std::process::ExitCode;
use std::{fs, io};

use nix::errno::Errno;
use nix::sched::{CloneFlags, unshare};
use nix::sys::prctl;
use nix::sys::signal::{SigSet, Signal, kill};
use nix::sys::socket::setsockopt;
use nix::sys::socket::sockopt::Ipv6V6Only;
use nix::sys::wait::{WaitPidFlag, WaitStatus, waitpid};
use nix::unistd::{self, ForkResult, Pid};
use rustix::thread::CapabilitySet;
use skein_model::sixpn;

use self::mount_points::MountPoints;
use self::root::WorkingDir;
pub(super) use self::root::{MACHINE_ROOT, leave_machine};
use self::volumes::{VolumeError, Volumes};
use crate::protocol::{Launch, NamespaceError, NamespaceSettings, NamespaceStep, Process, RunAs};
use crate::user_namespace;

/// The capabilities that a program with the user root has in a Machine. They concern files, users and the
/// Machine's own network. The program can't enter other namespaces, make devices, or change its interface.
pub(super) const CAPABILITIES: CapabilitySet = CapabilitySet::CHOWN
    .union(CapabilitySet::DAC_OVERRIDE)
    .union(CapabilitySet::FOWNER)
    .union(CapabilitySet::FSETID)
    .union(CapabilitySet::KILL)
    .union(CapabilitySet::SETGID)
    .union(CapabilitySet::SETUID)
    .union(CapabilitySet::SETPCAP)
    .union(CapabilitySet::NET_BIND_SERVICE)
    .union(CapabilitySet::NET_RAW)
    .union(CapabilitySet::SYS_CHROOT)
    .union(CapabilitySet::SETFCAP);

/// An operation of `keyctl`, from `linux/keyctl.h`.
const JOIN_SESSION_KEYRING: libc::c_int = 1;

/// Why the inside of the namespaces could not be set up.
#[derive(Debug)]
pub(super) enum SetUpError {
    /// This host does not permit a step.
    Step(NamespaceError),
    /// The Machine's image, or a volume or a path of its configuration, can't be used. With the reason for people.
    Refused(String),
}

impl From<VolumeError> for SetUpError {
    fn from(error: VolumeError) -> Self {
        Self::Refused(error.to_string())
    }
}

impl From<NamespaceError> for SetUpError {
    fn from(error: NamespaceError) -> Self {
        Self::Step(error)
    }
}

/// Names the step that an error belongs to.
trait StepContext<T> {
    fn at(self, step: NamespaceStep) -> Result<T, NamespaceError>;
}

impl<T, E: Into<io::Error>> StepContext<T> for Result<T, E> {
    fn at(self, step: NamespaceStep) -> Result<T, NamespaceError> {
        self.map_err(|error| NamespaceError { step, errno: error.into().raw_os_error().unwrap_or(libc::EIO) })
    }
}

/// Makes the namespaces and the first process in them. Returns in both processes, with the id of the child in
/// this one. With `ends_with_node`, both are killed when the thread of the node ends that started this
/// process. With `has_users`, the namespaces that [`users::create`] makes are left out.
pub(super) fn enter(ends_with_node: bool, has_users: bool) -> Result<Option<Pid>, NamespaceError> {
    let mut flags = CloneFlags::CLONE_NEWNS | CloneFlags::CLONE_NEWPID;
    flags.set(users::OWNED, !has_users);
    let user = unistd::geteuid();
    let group = unistd::getegid();
    if user_namespace::can_make_namespaces() {
        unshare(flags).at(NamespaceStep::Namespaces)?;
    } else {
        unshare(flags | CloneFlags::CLONE_NEWUSER).at(NamespaceStep::Namespaces)?;
        fs::write("/proc/self/setgroups", "deny").at(NamespaceStep::User)?;
        fs::write("/proc/self/uid_map", format!("{user} {user} 1")).at(NamespaceStep::User)?;
        fs::write("/proc/self/gid_map", format!("{group} {group} 1")).at(NamespaceStep::User)?;
    }
    if ends_with_node {
        // While machine-init is stopped, it would not notice that its socket was closed.
        prctl::set_pdeathsig(Signal::SIGKILL).at(NamespaceStep::Process)?;
    }
    #[allow(unsafe_code, reason = "machine-init has one thread, so the child may do anything")]
    let fork = unsafe { unistd::fork() }.at(NamespaceStep::Process)?;
    match fork {
        ForkResult::Parent { child } => Ok(Some(child)),
        ForkResult::Child => {
            // If the process outside of the namespaces is killed, the Machine ends, too.
            prctl::set_pdeathsig(Signal::SIGKILL).at(NamespaceStep::Process)?;
            Ok(None)
        }
    }
}

/// Runs outside of the namespaces: passes signals on, and ends when the child does.
pub(super) fn forward_signals(child: Pid, caught: &SigSet) -> ExitCode {
    loop {
        match caught.wait() {
            Ok(Signal::SIGCHLD) => match waitpid(child, Some(WaitPidFlag::WNOHANG)) {
                Ok(WaitStatus::Exited(_, 0)) => return ExitCode::SUCCESS,
                Ok(WaitStatus::StillAlive) | Err(Errno::EINTR) => {}
                Ok(_) | Err(_) => return ExitCode::FAILURE,
            },
            // Fails if the child has ended. Then SIGCHLD is the next signal.
            Ok(signal) => drop(kill(child, signal)),
            Err(_) => {}
        }
    }
}

/// Runs in the namespaces: makes the file system and the network of the Machine. Returns the descriptor of
/// its interface, whose packets the node reads. `launch` is `None` for a node that only tries whether
/// namespaces work.
pub(super) fn set_up(settings: &NamespaceSettings, launch: Option<&Launch>) -> Result<OwnedFd, SetUpError> {
    // First, because this fails most often. The device belongs to the network namespace in which it was
    // opened.
    let device = link::open_device().at(NamespaceStep::Device)?;
    let process = launch.map(|launch| &launch.process);
    let image = settings.image.as_ref();
    let user = image.map(|image| image.user).or_else(|| process?.run_as);
    root::make_private().at(NamespaceStep::Root)?;
    let merged = image.map(image::mount_overlay).transpose()?;
    let directory = merged.clone().zip(image.and_then(|image| image.at.clone()));
    let volumes =
        Volumes::open(&directory.into_iter().chain(settings.mounts.iter().cloned()).collect::<Vec<_>>())?;
    let open = |directory| mounts::clone_tree(&mounts::open_path(directory)?);
    let api = settings.api.as_deref().map(open).transpose().at(NamespaceStep::Files)?;
    let unmounted = match (launch, image.filter(|image| image.at.is_none()), merged) {
        (Some(launch), Some(image), Some(merged)) => {
            let files = [
                ("hostname", settings.hostname.clone() + "\n"),
                ("hosts", hosts(settings)),
                ("resolv.conf", resolver()),
            ];
            image::make_root(&merged, (launch, image), &files, volumes, api)?;
            None
        }
        _ => Some((volumes, make_file_system(settings, process, user, api)?)),
    };
    unistd::sethostname(&settings.hostname).at(NamespaceStep::Hostname)?;
    link::make_interface(&device).at(NamespaceStep::Interface)?;
    link::configure(settings.address, sixpn::GLOBAL_SERVICES).at(NamespaceStep::Addresses)?;
    let users = launch.and_then(|launch| launch.users.as_ref());
    // A trusted Machine can have routes and firewall rules of its own, which would know no further interface.
    link::permit_hub_link(!users.is_some_and(|map| map.is_trusted)).at(NamespaceStep::Addresses)?;
    let of_image = users.map(|map| (map.first_outside.gid, map.count));
    allow_all_ports_and_ping(of_image.or(user.map(|user| (user.gid, 1))));
    reuse_closed_ports();
    if user.is_some_and(|user| user.uid == 0) {
        own_directories::protect_kernel_settings().at(NamespaceStep::Proc)?;
    }
    // After every step that uses a path.
    if let Some((volumes, mut points)) = unmounted {
        volumes.mount(|tree, path| points.mount_volume(tree, path))?;
        image.map_or(Ok(()), |image| image::write_files(image, |path| points.writable_directory(path)))?;
    }
    start_new_keyring();
    limit_capabilities(CAPABILITIES);
    Ok(device)
}

/// Gives the calling process a `/proc` for its own namespace of processes. The kernel lets a trusted Machine mount
/// further ones only if nothing covers a part of this one.
pub(super) fn replace_proc(is_trusted: bool) -> io::Result<()> {
    root::replace_proc()?;
    if is_trusted { Ok(()) } else { own_directories::protect_kernel_settings() }
}

/// Makes the file system of a Machine that runs this host's programs, except for its volumes.
fn make_file_system(
    settings: &NamespaceSettings,
    process: Option<&Process>,
    user: Option<RunAs>,
    api: Option<OwnedFd>,
) -> Result<MountPoints, NamespaceError> {
    let working_dir = process.map_or(Ok(None), |process| WorkingDir::open(&process.dir));
    let working_dir = working_dir.at(NamespaceStep::Root)?;
    root::make().at(NamespaceStep::Root)?;
    root::mount_proc().at(NamespaceStep::Proc)?;
    root::leave_host().at(NamespaceStep::Root)?;
    let mut points = MountPoints::new(user).at(NamespaceStep::Root)?;
    if let Some(working_dir) = working_dir {
        working_dir.mount(&mut points).at(NamespaceStep::Root)?;
    }
    root::mount_api(api)
        .and_then(|()| root::write_files(&hosts(settings), &resolver()))
        .at(NamespaceStep::Files)?;
    hidden::hide(&settings.hidden, &mut points).at(NamespaceStep::Files)?;
    Ok(points)
}

/// Lets programs of any user bind all ports and send echo requests, because the network belongs to the
/// Machine alone. `machine_groups` are the first group of the Machine's programs and the number of groups, unless
/// they have that of the node.
fn allow_all_ports_and_ping(machine_groups: Option<(u32, u32)>) {
    // Fails on kernels without these settings.
    let _ = fs::write("/proc/sys/net/ipv4/ip_unprivileged_port_start", "0");
    let own_group = unistd::getegid().as_raw();
    // In a user namespace, the range can name only groups that are mapped.
    let (first, count) = machine_groups.unwrap_or((own_group, 1));
    let groups =
        if own_group == 0 { "0 2147483647".to_owned() } else { format!("{first} {}", first + (count - 1)) };
    let _ = fs::write("/proc/sys/net/ipv4/ping_group_range", groups);
}

/// Lets the node take the port of a connection that it closed a second ago. All its connections to a service
/// have the same two addresses, and a closed one keeps its port for a minute: some 500 new connections a
/// second would use up the 28,000 ports.
fn reuse_closed_ports() {
    // Kernels without the setting refuse connections then, and the node tries again.
    let _ = fs::write("/proc/sys/net/ipv4/tcp_tw_reuse", "1");
}

/// Starts a new session keyring. The inherited one may contain keys of the user that started the node.
fn start_new_keyring() {
    #[allow(unsafe_code, reason = "the call takes no pointer: without a name the keyring is a new one")]
    // Fails where the kernel has no keyrings, and in containers that forbid the call.
    let _none = unsafe { libc::syscall(libc::SYS_keyctl, JOIN_SESSION_KEYRING, 0) };
}

/// No program that this process starts can get other capabilities than `kept`.
pub(super) fn limit_capabilities(kept: CapabilitySet) {
    for capability in (0..64 as libc::c_ulong).filter(|capability| kept.bits() >> capability & 1 == 0) {
        #[allow(unsafe_code, reason = "the call takes no pointer")]
        // Fails for those that this kernel does not know.
        let _unknown = unsafe { libc::prctl(libc::PR_CAPBSET_DROP, capability, 0, 0, 0) };
    }
}

/// `/etc/hosts`, with the names that programs on Fly.io expect. `fly-local-6pn` is the Machine's address in
/// its private IPv6 network, which Fly.io calls 6PN. The host name comes first, because a reverse lookup takes the
/// first name of an address.
fn hosts(NamespaceSettings { hostname, address, .. }: &NamespaceSettings) -> String {
    let (global, _) = sixpn::GLOBAL_SERVICES;
    format!(
        "127.0.0.1\tlocalhost\n::1\tlocalhost ip6-localhost ip6-loopback\n\
         {address}\t{hostname}\n{global}\t{hostname}\n{address}\tfly-local-6pn\n{global}\tfly-global-services\n"
    )
}

/// `/etc/resolv.conf`.
fn resolver() -> String {
    format!("nameserver {}\n", sixpn::NAMESERVER)
}

/// Creates up to `count` unconnected TCP sockets in this network namespace, fewer if descriptors run out.
/// They can connect to IPv4 and IPv6 addresses.
pub(super) fn create_sockets(count: usize) -> Vec<OwnedFd> {
    let make = || {
        let kind = libc::SOCK_STREAM | libc::SOCK_NONBLOCK | libc::SOCK_CLOEXEC;
        #[allow(unsafe_code, reason = "the call takes no pointer, and its result has no other owner")]
        let socket = unsafe {
            let fd = libc::socket(libc::AF_INET6, kind, 0);
            (fd >= 0).then(|| OwnedFd::from_raw_fd(fd))
        }?;
        setsockopt(&socket, Ipv6V6Only, &false).ok().map(|()| socket)
    };
    std::iter::repeat_with(make).take(count).map_while(std::convert::identity).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn programs_find_their_machines_addresses_and_name_server() {
        let address = "fdaa:0:1:0:7:0:3:2".parse().unwrap();
        let text = hosts(&NamespaceSettings {
            hostname: "0123456789abcd".into(),
            address,
            api: None,
            hidden: Vec::new(),
            mounts: Vec::new(),
            image: None,
        });
        let names_of = |address| Vec::from_iter(text.lines().filter_map(|line| line.strip_prefix(address)));
        assert_eq!(names_of("fdaa:0:1:0:7:0:3:2\t"), ["0123456789abcd", "fly-local-6pn"]);
        assert_eq!(names_of("172.19.0.2\t"), ["0123456789abcd", "fly-global-services"]);
        assert_eq!(resolver(), "nameserver fdaa::3\n");
    }
}
