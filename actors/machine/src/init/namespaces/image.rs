//! The file system of a Machine that runs an image: an overlay whose only lower layer is the unpacked image.
//!
//! An organization has made the image, and machine-init has the rights of root. Every path of the configuration is
//! therefore resolved inside the image while nothing of this host is mounted there. No process of the Machine runs
//! yet, so nothing changes between two steps.

use std::fs::{self, File};
use std::io;
use std::os::fd::{AsRawFd as _, IntoRawFd as _, OwnedFd};
use std::os::unix::fs::{MetadataExt as _, PermissionsExt as _, chown, symlink};
use std::path::{Path, PathBuf};

use folder_tree::Root;
use nix::errno::Errno;
use nix::fcntl::AtFlags;
use nix::mount::{MsFlags, mount};
use nix::sys::stat::{Mode, SFlag, makedev, mknod};
use nix::unistd::{chdir, fchownat, pivot_root, symlinkat};

use super::mount_points::MountError;
use super::mounts::{HOST, attach, attach_at, bind, clone_tree, create_dir, open_path, read_only};
use super::root::{self, FLY};
use super::volumes::Volumes;
use super::{SetUpError, StepContext as _, own_directories};
use crate::protocol::{ImageMount, Launch, NamespaceStep, RunAs, mount_source};

/// The directories at the top that machine-init fills, in place of those of the image.
const OWN_DIRECTORIES: [&str; 5] = ["/dev", "/proc", "/sys", FLY, HOST];
/// The devices of every container, by the OCI runtime specification.
const DEVICES: [&str; 6] = ["null", "zero", "full", "random", "urandom", "tty"];
/// With their minor numbers, from the kernel's `devices.txt`.
const TRUSTED_DEVICES: [(&str, u64); 2] = [("fuse", 229), ("net/tun", 200)];
const MISC_MAJOR: u64 = 10;
/// The options that are tried in turn. With `volatile` the end of a Machine does not wait for the disk. The first two are
/// for root, and let programs rename the directories of the image; the others are for a user namespace.
const OVERLAY_OPTIONS: [&str; 4] =
    ["redirect_dir=on,volatile", "redirect_dir=on", "userxattr,volatile", "userxattr"];

/// Mounts the image with its writable layer, and returns the mount point.
pub(super) fn mount_overlay(image: &ImageMount) -> Result<PathBuf, SetUpError> {
    let merged = image.scratch.join("merged");
    let mount_overlay = || {
        let lock = |directory: &Path| {
            let file = File::open(directory)?;
            file.lock_shared()?;
            // The lock ends with this process.
            io::Result::Ok(format!("/proc/self/fd/{}", file.into_raw_fd()))
        };
        // The paths of descriptors contain none of the separators of the options.
        let scratch = lock(&image.scratch)?;
        let mut lower = format!("{}/root", lock(&image.tree)?);
        let base = image.tree.join(skein_images::BASE);
        if base.is_symlink() {
            lower += &format!(":{}/root", lock(&base)?);
        }
        let directories = format!("lowerdir={lower},upperdir={scratch}/upper,workdir={scratch}/work");
        let mut results = OVERLAY_OPTIONS.iter().map(|options| {
            mount(
                Some(mount_source(&image.scratch).as_str()),
                &merged,
                Some("overlay"),
                MsFlags::MS_NODEV,
                Some(format!("{directories},{options}").as_str()),
            )
        });
        let result = results.find(|result| !matches!(result, Err(Errno::EINVAL | Errno::EPERM)));
        io::Result::Ok(result.unwrap_or(Err(Errno::EINVAL))?)
    };
    mount_overlay().map(|()| merged.clone()).map_err(|error| {
        SetUpError::Refused(format!(
            "the image can't be mounted: {error}; that needs Linux 5.11, and `data_dir` on a file system such as ext4 or \
             XFS (in a container: on a volume)"
        ))
    })
}

/// Makes the mounted image the root of this process. `etc` are the names and contents of files in `/etc`.
pub(super) fn make_root(
    merged: &Path,
    (launch, image): (&Launch, &ImageMount),
    etc: &[(&str, String)],
    volumes: Volumes,
    api: Option<OwnedFd>,
) -> Result<(), SetUpError> {
    let root = Root::open(merged).at(NamespaceStep::Root)?;
    for (name, text) in etc {
        let path = Path::new("/etc").join(name);
        root.write(&path, text.as_bytes(), image.root.into(), 0o644)
            .map_err(|error| unwritable(&path, &error))?;
    }
    link_mount_table(&root, image).at(NamespaceStep::Files)?;
    let top = fs::metadata(merged).at(NamespaceStep::Root)?;
    volumes.mount(|tree, path| {
        let target = root.create_directory(path, image.root.into())?;
        let found = target.metadata()?;
        if (found.dev(), found.ino()) == (top.dev(), top.ino()) {
            return Err(MountError::Reserved);
        }
        Ok(attach(tree, &target)?)
    })?;
    write_files(image, |file| Ok(root.create_directory(file.parent().unwrap_or(file), image.user.into())?))?;
    let dir = &launch.process.dir;
    root.create_directory(dir, image.user.into()).map_err(|error| unwritable(dir, &error))?;

    let cgroup = launch.cgroup.as_deref().map(|group| clone_tree(&open_path(group)?));
    let cgroup = cgroup.transpose().at(NamespaceStep::Root)?;
    enter(merged).at(NamespaceStep::Root)?;
    root::mount_proc().at(NamespaceStep::Proc)?;
    mount_own_directories(launch, image, cgroup).and_then(|()| root::leave_host()).at(NamespaceStep::Root)?;
    Ok(root::mount_api(api).at(NamespaceStep::Files)?)
}

/// Writes the files of the configuration. `directory_of` opens the directory of each.
pub(super) fn write_files(
    image: &ImageMount,
    mut directory_of: impl FnMut(&Path) -> Result<File, MountError>,
) -> Result<(), SetUpError> {
    for file in &image.files {
        let name = Path::new(file.path.file_name().unwrap_or_default());
        let directory = directory_of(&file.path).map_err(|error| unwritable(&file.path, &error))?;
        // The descriptor may be a location only.
        let root = Root::open(Path::new(&format!("/proc/self/fd/{}", directory.as_raw_fd())));
        let written = root.and_then(|root| root.write(name, &file.content, image.user.into(), file.mode));
        written.map_err(|error| unwritable(&file.path, &error))?;
    }
    Ok(())
}

fn unwritable(path: &Path, error: &dyn std::error::Error) -> SetUpError {
    SetUpError::Refused(format!("{} can't be created in the Machine: {error}", path.display()))
}

fn enter(merged: &Path) -> io::Result<()> {
    chdir(merged)?;
    for directory in OWN_DIRECTORIES.map(|directory| Path::new(&directory[1..])) {
        match fs::symlink_metadata(directory) {
            Ok(entry) if entry.is_dir() => {}
            Ok(_) => fs::remove_file(directory).and_then(|()| create_dir(directory))?,
            Err(_) => create_dir(directory)?,
        }
    }
    pivot_root(".", &HOST[1..])?;
    Ok(chdir("/")?)
}

/// Programs such as `mount` and `df` read `/etc/mtab`, which builders leave to the runtime.
fn link_mount_table(root: &Root, image: &ImageMount) -> io::Result<()> {
    let etc = root.create_directory(Path::new("/etc"), image.root.into())?;
    let RunAs { uid, gid } = image.root;
    match symlinkat("/proc/mounts", &etc, "mtab") {
        Ok(()) => {
            Ok(fchownat(&etc, "mtab", Some(uid.into()), Some(gid.into()), AtFlags::AT_SYMLINK_NOFOLLOW)?)
        }
        Err(Errno::EEXIST) => Ok(()),
        Err(error) => Err(error.into()),
    }
}

fn mount_own_directories(launch: &Launch, image: &ImageMount, cgroup: Option<OwnedFd>) -> io::Result<()> {
    // `/dev` needs no `MS_NODEV`: the image's programs can't make a device, which needs a capability on the server.
    for (directory, flags) in [("/dev", MsFlags::MS_NOSUID), (FLY, MsFlags::MS_NOSUID | MsFlags::MS_NODEV)] {
        mount(Some("machine"), directory, Some("tmpfs"), flags, Some("mode=0755,size=1m"))?;
    }
    let is_trusted = launch.users.as_ref().is_some_and(|map| map.is_trusted);
    for name in DEVICES {
        bind_device(name)?;
    }
    if is_trusted {
        create_dir(Path::new("/dev/net"))?;
        TRUSTED_DEVICES.into_iter().try_for_each(|(name, minor)| add_trusted_device(name, minor))?;
    }
    own_directories::mount_in_dev()?;
    for (name, target) in [("fd", ""), ("stdin", "/0"), ("stdout", "/1"), ("stderr", "/2")] {
        symlink(format!("/proc/self/fd{target}"), Path::new("/dev").join(name))?;
    }
    // A syslog daemon creates `/dev/log`.
    chown("/dev", Some(image.root.uid), Some(image.root.gid))?;

    let host_sys = Path::new(HOST).join("sys");
    own_directories::make_sys(&host_sys)?;
    // The kernel lets a trusted Machine mount another `/sys` only if nothing covers a part of this one.
    if !is_trusted {
        own_directories::cover_hardware()?;
    }
    let Some(group) = cgroup else { return own_directories::bind_cgroups(&host_sys) };
    // Language runtimes read their limits there.
    let at = Path::new("/sys/fs/cgroup");
    attach_at(group, at)?;
    read_only(at)
}

/// Gives the Machine a device of the server, if that has it.
fn bind_device(name: &str) -> io::Result<()> {
    let from = Path::new(HOST).join("dev").join(name);
    let to = Path::new("/dev").join(name);
    if from.exists() {
        File::create(&to)?;
        bind(&from, &to)?;
    }
    Ok(())
}

/// The server's own file may be closed to other users, so root makes a new one.
fn add_trusted_device(name: &str, minor: u64) -> io::Result<()> {
    let path = Path::new("/dev").join(name);
    match mknod(&path, SFlag::S_IFCHR, Mode::empty(), makedev(MISC_MAJOR, minor)) {
        Ok(()) => fs::set_permissions(path, fs::Permissions::from_mode(0o666)),
        Err(Errno::EPERM) => bind_device(name),
        Err(error) => Err(error.into()),
    }
}
