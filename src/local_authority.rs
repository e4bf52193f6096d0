//! The user's certificate authority for names below `localhost`, which all testbeds share, and `skein certs trust`.

use std::ffi::OsStr;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use anyhow::{Context as _, bail, ensure};
use clap::{Args, ValueEnum};
use skein_cluster::certificates::RootCa;

use crate::ctx::Ctx;
use crate::out;

/// The directory of the CA, beside those of the testbeds. No testbed can have this name.
const DIRECTORY: &str = "_authority";

/// The directories for local CAs in Debian, Fedora, Arch and openSUSE, and the commands that take them in.
const SYSTEM_STORES: [(&str, &[&str]); 4] = [
    ("/usr/local/share/ca-certificates", &["update-ca-certificates"]),
    ("/etc/pki/ca-trust/source/anchors", &["update-ca-trust", "extract"]),
    ("/etc/ca-certificates/trust-source/anchors", &["trust", "extract-compat"]),
    ("/usr/share/pki/trust/anchors", &["update-ca-certificates"]),
];
/// The databases of Chromium and Chrome, below the home directory. Every version reads the first one if it exists.
const CHROMIUM_STORES: [&str; 3] =
    [".pki/nssdb", ".local/share/pki/nssdb", "snap/chromium/current/.pki/nssdb"];
/// The directories with the profiles of Firefox.
const FIREFOX_DIRECTORIES: [&str; 3] =
    [".mozilla/firefox", ".config/mozilla/firefox", "snap/firefox/common/.mozilla/firefox"];

/// Returns the directory of the CA, which it creates the first time.
pub(crate) fn directory(state_root: &Path) -> anyhow::Result<PathBuf> {
    let directory = std::path::absolute(state_root.join(DIRECTORY))?;
    if !directory.exists() {
        let create = || -> anyhow::Result<()> {
            std::fs::create_dir_all(state_root)?;
            let new = tempfile::Builder::new().prefix(DIRECTORY).tempdir_in(state_root)?;
            RootCa::generate("localhost")?.save(new.path())?;
            // Of two commands that get here at once, the second one takes the CA of the first.
            Ok(std::fs::rename(new.path(), &directory)
                .or_else(|error| if directory.exists() { Ok(()) } else { Err(error) })?)
        };
        create().with_context(|| format!("create {}", directory.display()))?;
    }
    RootCa::load(&directory).with_context(|| {
        format!(
            "read {}; remove that directory for a new CA, and run `skein certs trust` again",
            directory.display()
        )
    })?;
    Ok(directory)
}

#[derive(Debug, Args)]
pub(crate) struct TrustArgs {
    /// Changes only this kind of store
    #[arg(long, value_enum)]
    only: Option<Store>,
    /// Removes the CA from the stores instead
    #[arg(long)]
    remove: bool,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
enum Store {
    /// Chromium, Chrome and Firefox; needs certutil
    Browsers,
    /// That of curl and most other programs; needs root or sudo
    System,
}

pub(crate) fn trust(args: &TrustArgs, ctx: &Ctx) -> anyhow::Result<()> {
    let directory = directory(&ctx.state_root()?)?;
    let root = RootCa::load(&directory)?;
    let pem = directory.join(RootCa::CERTIFICATE_FILE);
    // The end of the signature tells the CAs of several users apart.
    let name = format!(
        "skein-{}",
        data_encoding::HEXLOWER.encode(root.certificate().last_chunk::<6>().unwrap_or(&[0; 6]))
    );
    let mut changed = Vec::new();
    let mut failures = Vec::new();
    let pem = (!args.remove).then_some(pem.as_path());
    for store in [Store::Browsers, Store::System]
        .into_iter()
        .filter(|store| args.only.is_none_or(|only| only == *store))
    {
        let result = match store {
            Store::Browsers => change_browsers(&name, pem, ctx),
            Store::System => change_system(&name, pem).map(|path| vec![path]),
        };
        match result {
            Ok(paths) => changed.extend(paths),
            Err(error) => failures.push(format!("{error:#}")),
        }
    }
    let verb = if args.remove { "no longer trusts" } else { "trusts" };
    changed.iter().for_each(|path| out::note(&format!("{} {verb} the CA for *.localhost", path.display())));
    ensure!(failures.is_empty(), "{}", failures.join("\n"));
    out::note("restart a browser that is open");
    if ctx.json { out::json(&serde_json::json!({ "name": name, "stores": changed })) } else { Ok(()) }
}

fn run(command: &mut Command, if_missing: &str) -> anyhow::Result<()> {
    let program = command.get_program().display().to_string();
    let output =
        command.stdin(Stdio::null()).output().with_context(|| format!("run {program}; {if_missing}"))?;
    ensure!(
        output.status.success(),
        "{program} has failed: {}",
        String::from_utf8_lossy(&output.stderr).trim()
    );
    Ok(())
}

/// Adds `pem` to the databases of browsers, or removes the CA without it. Returns the databases.
fn change_browsers(name: &str, pem: Option<&Path>, ctx: &Ctx) -> anyhow::Result<Vec<PathBuf>> {
    let home = Path::new(
        ctx.environment.home.as_ref().context("HOME is not set, so the stores of browsers are not known")?,
    );
    let certutil = |store: &Path, options: &[&OsStr]| {
        let mut command = Command::new("certutil");
        command.arg("-d").arg(format!("sql:{}", store.display())).args(options);
        run(&mut command, "install libnss3-tools or nss-tools, or pass --only system")
    };
    let has_database = |store: &PathBuf| store.join("cert9.db").exists();
    let mut stores = CHROMIUM_STORES.map(|store| home.join(store)).to_vec();
    // Chromium creates its database only when it first runs.
    if pem.is_some() && !stores[..2].iter().any(has_database) {
        std::fs::create_dir_all(&stores[0]).with_context(|| format!("create {}", stores[0].display()))?;
        certutil(&stores[0], &["-N", "--empty-password"].map(OsStr::new))?;
    }
    let profiles = FIREFOX_DIRECTORIES
        .iter()
        .filter_map(|directory| std::fs::read_dir(home.join(directory)).ok())
        .flatten();
    stores.extend(profiles.flatten().map(|profile| profile.path()));
    stores.retain(has_database);
    for store in &stores {
        let named = |verb| [verb, "-n", name].map(OsStr::new);
        match pem {
            Some(pem) => certutil(
                store,
                &[&named("-A")[..], &["-t", "C,,", "-i"].map(OsStr::new), &[pem.as_os_str()]].concat(),
            )?,
            None => {
                // Listing the database first tells a missing program from a missing entry.
                certutil(store, &[OsStr::new("-L")])?;
                certutil(store, &named("-L")).map_or(Ok(()), |()| certutil(store, &named("-D")))?;
            }
        }
    }
    Ok(stores)
}

/// As [`change_browsers`], for the store of the system.
fn change_system(name: &str, pem: Option<&Path>) -> anyhow::Result<PathBuf> {
    let Some((directory, update)) = SYSTEM_STORES.iter().find(|(directory, _)| Path::new(directory).is_dir())
    else {
        bail!("this system has no known directory for CAs; install ca-certificates, or pass --only browsers");
    };
    let as_root = |words: &[&OsStr]| {
        let mut command = Command::new(if nix::unistd::geteuid().is_root() { "env" } else { "sudo" });
        run(command.args(words), "run this as root, or pass --only browsers")
    };
    let file = Path::new(directory).join(format!("{name}.crt"));
    match pem {
        Some(pem) => as_root(&["install".as_ref(), "-m644".as_ref(), pem.as_os_str(), file.as_os_str()])?,
        None => as_root(&["rm".as_ref(), "-f".as_ref(), file.as_os_str()])?,
    }
    as_root(&update.iter().map(OsStr::new).collect::<Vec<_>>())?;
    Ok(directory.into())
}
