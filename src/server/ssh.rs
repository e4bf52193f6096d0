//! Runs commands on a server, with the user's `ssh` and its configuration.

use std::net::IpAddr;
use std::process::Stdio;

use anyhow::{Context as _, anyhow, bail, ensure};
use serde::de::DeserializeOwned;
use tokio::io::{AsyncBufReadExt as _, AsyncWriteExt as _, BufReader, Split};
use tokio::process::{ChildStdin, ChildStdout, Command};
use tokio::task::JoinSet;

use super::binary::{Binary, REMEDY};
use super::protocol::{BINARY, GREETING, HELPER_SUBCOMMAND, Request};
use crate::progress::Progress;
use crate::version;

/// The oldest Linux that runs images.
const MIN_KERNEL: (u32, u32) = (5, 6);
/// The exit code of `ssh` itself for all its failures.
const SSH_FAILED: i32 = 255;
/// The end of the line with which `sha256sum` confirms a file.
const COPY_IS_WHOLE: &str = ": OK";
const UPLOAD_CHUNK: usize = 1 << 20;
/// The format level of the only version that has a helper and does not print its level.
const FIRST_HELPER_LEVEL: u32 = 3;

/// Prints a line with the facts of [`Server`]. The scripts here have no `'`, `\` or `!`, so every login shell passes them on.
const SURVEY: &str = "s=no; if [ \"$(id -u)\" = 0 ]; then s=root; elif sudo -n true; then s=sudo; fi; \
    d=no; [ -d /run/systemd/system ] && d=yes; h=$(sha256sum 2>/dev/null < /usr/local/bin/skein); \
    echo; echo skein-survey $(uname -s) $(uname -m) $(uname -r) $s $d ${h%% *}";

#[derive(Debug, Clone, Copy)]
pub(super) enum Firewall {
    Ufw,
    Firewalld,
}

/// A server, as a first look has found it.
#[derive(Debug)]
pub(super) struct Server {
    /// As `ssh` names it.
    pub(super) destination: String,
    pub(super) architecture: String,
    pub(super) has_systemd: bool,
    needs_sudo: bool,
    /// The SHA-256 of the installed binary.
    pub(super) installed: Option<String>,
}

/// `ssh` takes a port, or an address in brackets, only in a URI.
fn for_ssh(destination: &str) -> String {
    let host = destination.rsplit('@').next().unwrap_or_default();
    let needs_uri = host.starts_with('[') || host.matches(':').count() == 1;
    if needs_uri && !destination.contains("://") {
        format!("ssh://{destination}")
    } else {
        destination.to_owned()
    }
}

fn ssh(options: &[&str], destination: &str) -> Command {
    let mut command = Command::new("ssh");
    command.args([
        "-T",
        "-o",
        "ConnectTimeout=20",
        "-o",
        "ServerAliveInterval=10",
        "-o",
        "RemoteCommand=none",
    ]);
    command.args(options).arg("--").arg(for_ssh(destination)).kill_on_drop(true);
    command.stdin(Stdio::null()).stdout(Stdio::piped()).stderr(Stdio::piped());
    command
}

const NO_SSH: &str = "run `ssh`; install OpenSSH's client";

fn last_lines(stderr: &[u8]) -> String {
    let text = String::from_utf8_lossy(stderr);
    let lines: Vec<&str> = text
        .lines()
        .map(str::trim)
        .filter(|line| !line.is_empty() && !line.ends_with(COPY_IS_WHOLE))
        .collect();
    match &lines[lines.len().saturating_sub(3)..] {
        [] => "no message".to_owned(),
        last => last.join("; "),
    }
}

fn is_recent(kernel: &str) -> bool {
    let mut numbers =
        kernel.split(|letter: char| !letter.is_ascii_digit()).map(|number| number.parse().unwrap_or(0));
    (numbers.next().unwrap_or(0), numbers.next().unwrap_or(0)) >= MIN_KERNEL
}

impl Server {
    /// Looks at a server, and changes nothing.
    pub(super) async fn survey(destination: &str) -> anyhow::Result<Self> {
        let output = ssh(&[], destination).arg(format!("sh -c '{SURVEY}'")).output().await.context(NO_SSH)?;
        let text = String::from_utf8_lossy(&output.stdout);
        let said = last_lines(&output.stderr);
        let words = text.lines().find_map(|line| line.strip_prefix("skein-survey "));
        let words: Vec<&str> = words.unwrap_or_default().split_whitespace().collect();
        let [system, architecture, kernel, rights, systemd, ref installed @ ..] = words[..] else {
            let destination = for_ssh(destination);
            let next = if said.contains("Permission denied") {
                format!("give it your key with `ssh-copy-id {destination}`, or name the right user")
            } else {
                format!("check the name and the server, until `ssh {destination}` gives you a shell")
            };
            bail!("{destination} can't be reached with ssh: {said}{}; {next}", text.trim());
        };
        let (major, minor) = MIN_KERNEL;
        ensure!(
            system == "Linux" && is_recent(kernel),
            "{destination} runs {system} {kernel}; install a system with Linux {major}.{minor} or later"
        );
        ensure!(
            rights != "no",
            "the user of {destination} can't become root without a password ({said}); log in as root, or allow that user \
             `NOPASSWD: ALL` in a file below /etc/sudoers.d"
        );
        Ok(Self {
            destination: destination.to_owned(),
            architecture: architecture.to_owned(),
            has_systemd: systemd == "yes",
            needs_sudo: rights == "sudo",
            installed: installed.first().map(|hash| (*hash).to_owned()),
        })
    }

    /// The addresses of the host that `ssh` connects to, those of IPv4 first.
    pub(super) async fn addresses(&self) -> anyhow::Result<Vec<IpAddr>> {
        let output = ssh(&["-G"], &self.destination).output().await.context(NO_SSH)?;
        let settings = String::from_utf8_lossy(&output.stdout);
        let host = settings.lines().find_map(|line| line.strip_prefix("hostname ")).unwrap_or_default();
        let advice = || format!("this host knows no public address of {host:?}; name it with --advertise IP");
        let found = tokio::net::lookup_host((host, 0)).await.with_context(advice)?;
        let mut addresses: Vec<IpAddr> =
            found.map(|address| address.ip()).filter(|ip| !ip.is_loopback()).collect();
        addresses.sort_by_key(IpAddr::is_ipv6);
        ensure!(!addresses.is_empty(), advice());
        Ok(addresses)
    }

    /// The firewall that is active on the server, if it is a known one.
    pub(super) async fn firewall(&self) -> anyhow::Result<Option<Firewall>> {
        let script =
            "PATH=$PATH:/usr/sbin:/sbin; echo; LC_ALL=C ufw status; echo firewalld $(firewall-cmd --state)";
        let command = format!("{}sh -c '{script}'", self.sudo());
        let output = ssh(&[], &self.destination).arg(command).output().await.context(NO_SSH)?;
        Ok(String::from_utf8_lossy(&output.stdout).lines().find_map(|line| match line {
            "Status: active" => Some(Firewall::Ufw),
            "firewalld running" => Some(Firewall::Firewalld),
            _ => None,
        }))
    }

    fn sudo(&self) -> &'static str {
        if self.needs_sudo { "sudo -n " } else { "" }
    }

    /// Starts the helper as root: `binary`, or else the one that is installed.
    pub(super) async fn helper(&self, binary: Option<&Binary>) -> anyhow::Result<Helper> {
        let copied = binary.filter(|binary| self.installed.as_ref() != Some(&binary.sha256));
        let script = match copied {
            None => format!("{BINARY} version && {BINARY} {HELPER_SUBCOMMAND}"),
            // The copy is in the directory of its final name: other directories may forbid binaries.
            Some(Binary { bytes, sha256, .. }) => format!(
                "set -e; umask 022; mkdir -p /usr/local/bin; f=/usr/local/bin/.skein.$$; trap \"rm -f $f\" EXIT; trap : HUP PIPE; \
                 head -c {} > $f; echo \"{sha256}  $f\" | LC_ALL=C sha256sum -c >&2; chmod 755 $f; \
                 $f version; $f {HELPER_SUBCOMMAND}",
                bytes.len()
            ),
        };
        let sudo = self.sudo();
        let mut command = ssh(&[], &self.destination);
        let mut child =
            command.arg(format!("{sudo}sh -c '{script}'")).stdin(Stdio::piped()).spawn().context(NO_SSH)?;
        let (input, output) =
            child.stdin.take().zip(child.stdout.take()).context("invariant: both are pipes")?;
        let destination = self.destination.clone();
        // A login can print any bytes before the helper starts.
        let output = BufReader::new(output).split(b'\n');
        let mut helper = Helper {
            destination,
            child: JoinSet::from_iter([child.wait_with_output()]),
            input: Some(input),
            output,
            format_level: FIRST_HELPER_LEVEL,
        };
        let bytes = copied.map_or(&[][..], |binary| &binary.bytes);
        let mut progress = Progress::default();
        for (index, chunk) in bytes.chunks(UPLOAD_CHUNK).enumerate() {
            progress.show("copying the binary", (index * UPLOAD_CHUNK) as u64, bytes.len() as u64);
            helper.write(chunk).await?;
        }
        drop(progress);
        loop {
            let line = helper.line().await?;
            if line == GREETING {
                return Ok(helper);
            }
            if let Some(level) = version::format_level_in(&line) {
                helper.format_level = level;
            }
        }
    }
}

/// The helper on a server. It ends when this is dropped, unless it is changing the server.
pub(super) struct Helper {
    destination: String,
    /// Reads standard error all the time, since a login that prints much there would otherwise stop.
    child: JoinSet<std::io::Result<std::process::Output>>,
    input: Option<ChildStdin>,
    output: Split<BufReader<ChildStdout>>,
    /// The newest format level that the helper's binary can read.
    pub(super) format_level: u32,
}

impl Helper {
    pub(super) async fn ask<T: DeserializeOwned>(&mut self, request: &Request) -> anyhow::Result<T> {
        self.write(format!("{}\n", serde_json::to_string(request)?).as_bytes()).await?;
        let answer: Result<T, String> =
            serde_json::from_slice(self.line().await?.as_bytes()).context("read the server's answer")?;
        answer.map_err(|error| anyhow!("{}: {error}", self.destination))
    }

    /// Ends the helper, and waits until its temporary copy is removed.
    pub(super) async fn close(&mut self) -> anyhow::Result<std::process::Output> {
        self.input = None;
        self.child.join_next().await.context("the connection has ended")??.context("wait for ssh")
    }

    async fn write(&mut self, bytes: &[u8]) -> anyhow::Result<()> {
        match self.input.as_mut().context("the connection has ended")?.write_all(bytes).await {
            Ok(()) => Ok(()),
            Err(_) => Err(self.ended().await?),
        }
    }

    async fn line(&mut self) -> anyhow::Result<String> {
        match self.output.next_segment().await {
            Ok(Some(line)) => Ok(String::from_utf8_lossy(&line).into_owned()),
            Ok(None) | Err(_) => Err(self.ended().await?),
        }
    }

    /// Why the helper has ended early.
    async fn ended(&mut self) -> anyhow::Result<anyhow::Error> {
        let output = self.close().await?;
        let destination = &self.destination;
        let said = last_lines(&output.stderr);
        Ok(match output.status.code() {
            None | Some(SSH_FAILED) => anyhow!(
                "the connection to {destination} broke ({said}); the server completes or undoes its last step by itself, \
                 so repeat the command"
            ),
            Some(_) if String::from_utf8_lossy(&output.stderr).contains(COPY_IS_WHOLE) => {
                anyhow!("the binary does not run on {destination} ({said}); {REMEDY}")
            }
            Some(_) => anyhow!(
                "the binary can't be copied to {destination} or run there: {said}; fix that, and repeat the command"
            ),
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn destination_with_a_port_becomes_a_uri() {
        for destination in ["root@host:2222", "192.0.2.1:22", "me@corp@[2001:db8::1]:22"] {
            assert_eq!(for_ssh(destination), format!("ssh://{destination}"));
        }
        for destination in ["alias", "root@2001:db8::1", "ssh://root@host:2222", "ssh://host"] {
            assert_eq!(for_ssh(destination), destination);
        }
    }

    #[test]
    fn kernel_is_compared_by_numbers() {
        let kernels =
            ["5.4.0-150-generic", "4.19.0", "", "5.6", "5.15.0-1051-aws", "6.1.0-18-cloud-amd64", "10.0"];
        assert_eq!(kernels.map(is_recent), [false, false, false, true, true, true, true]);
    }
}
