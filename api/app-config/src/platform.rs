//! Checks the values in a `fly.toml` whose validity or effect depends on the platform, here Skein. The crate
//! `fly_toml`, which reads the file, asks about each of them.

use fly_toml::{Finding, Setting};
use skein_model::region::{Regions, is_retired};
use skein_model::service::{HandlerChain, check_udp_ports};
use skein_model::tls::TlsSettings;
use skein_model::{AppName, ProcessGroup};
use skein_routing::replay::cache::MIN_TTL_SECS;
use skein_routing::replay::cache::pattern::Pattern;

/// Returns what is wrong with a value, or which part of it has no effect.
pub(super) fn check(setting: Setting<'_>) -> Option<Finding> {
    match setting {
        Setting::App(name) => name.parse::<AppName>().err().map(error_finding),
        Setting::ProcessGroup(name) => name.parse::<ProcessGroup>().err().map(error_finding),
        Setting::Region(code) => check_region(code),
        Setting::Handlers(handlers) => HandlerChain::parse(handlers).err().map(error_finding),
        Setting::UdpPorts { public, internal } => check_udp_ports(public, internal).err().map(error_finding),
        // The versions and protocols that can be offered are the same for every chain with TLS.
        Setting::TlsOptions(options) => {
            TlsSettings::read(HandlerChain::Tls, Some(options)).err().map(error_finding)
        }
        Setting::ReplayCachePath(path) => {
            let error = Pattern::parse(path.as_bytes()).err()?;
            Some(Finding::warning(format!("{:?} has no effect: {error}", shortened(path))))
        }
        Setting::ReplayCacheSeconds(seconds) => (seconds < MIN_TTL_SECS)
            .then(|| Finding::warning(format!("{seconds}s has no effect: the minimum is {MIN_TTL_SECS}s"))),
        Setting::MachineSize | Setting::Kept("swap_size_mb") => Some(Finding::note(SIZE_NOTE)),
        // `fly_toml` keeps the values of these keys as JSON. Skein uses these of them.
        Setting::Kept(
            "mounts" | "machine_checks" | "console_command" | "files" | "statics" | "dockerfile" | "args"
            | "build-target" | "ignorefile",
        ) => None,
        Setting::Kept(_) => Some(Finding::note("this is kept and has no effect in Skein")),
        Setting::KeptIn { section: "mounts", key } => check_mount_key(key),
        Setting::MovedTo(section) => {
            Some(Finding::note(format!("this is kept in `{section}` and has no effect in Skein")))
        }
        Setting::KeptIn { .. } | _ => None,
    }
}

/// The only note on a key that can have an effect.
pub const SIZE_NOTE: &str =
    "this size is enforced only for an image or a packed directory, on nodes with cgroups";

fn error_finding(error: impl std::fmt::Display) -> Finding {
    Finding::error(error.to_string())
}

/// Returns a note for the keys of `[[mounts]]` that have no effect.
fn check_mount_key(key: &str) -> Option<Finding> {
    let reason = match key {
        "auto_extend_size_increment" | "auto_extend_size_limit" | "auto_extend_size_threshold" => {
            "the size of a volume is not enforced, so volumes are not extended"
        }
        "scheduled_snapshots" => "no snapshots are made by schedule",
        _ => return None,
    };
    Some(Finding::note(format!("this has no effect in Skein: {reason}")))
}

/// A region that Fly.io has retired only causes a warning, because the file was valid before and a deployment
/// can name other regions.
fn check_region(code: &str) -> Option<Finding> {
    let error = Regions::default().find(code).err()?;
    match code.parse() {
        Ok(code) if is_retired(code) => {
            let message =
                format!("{error}; Fly.io has retired {code}: name another region, or deploy with --regions");
            Some(Finding::warning(message))
        }
        Ok(_) | Err(_) => Some(error_finding(error)),
    }
}

/// The first 40 characters of a string.
fn shortened(text: &str) -> String {
    match text.char_indices().nth(40) {
        Some((end, _)) => format!("{}…", &text[..end]),
        None => text.to_owned(),
    }
}
