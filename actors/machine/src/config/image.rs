//! How a configuration and its image together decide the user and the command of a Machine.

use std::collections::BTreeMap;

use skein_images::ids;
use skein_images::manifest::ProcessConfig;
use skein_model::image::PinnedImage;
use skein_model::machine::MachineConfig;

use super::privileged::Privileged;
use crate::error::MachineError;
use crate::protocol::RunAs;
use crate::user_namespace::NOBODY;

/// The `PATH` of an image that sets none.
const DEFAULT_PATH: &str = "/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin";

/// Who the processes of an image are on the server. `None` is the node's user.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum ImageUsers {
    /// The range of the organization.
    Range,
    /// The node has no range, so the image has only its own `USER`, which is this one on the server.
    Single(Option<RunAs>),
    /// A copy of the operator's directory on this host. It runs as the directory itself would, at the same path.
    AsDirectory(Option<RunAs>),
}

impl ImageUsers {
    /// # Errors
    /// When the node can't start the processes as the user that they need.
    pub(crate) fn of(image: &PinnedImage, privileged: &Privileged) -> Result<Self, MachineError> {
        if image.is_directory
            && !privileged.is_changed
            && privileged.directory.as_ref().is_some_and(|directory| directory.is_dir())
        {
            return privileged.run_as().map(Self::AsDirectory);
        }
        if ids::range_count() > 0 {
            return Ok(Self::Range);
        }
        Privileged { is_changed: privileged.is_changed, ..Privileged::default() }.run_as().map(Self::Single)
    }

    /// The user whose rights on the server the processes have.
    pub(crate) fn rights(self) -> Option<RunAs> {
        match self {
            Self::Range => Some(NOBODY),
            Self::Single(user) | Self::AsDirectory(user) => user,
        }
    }

    /// The owner of all files; `None` for a range.
    pub(crate) fn owner(self) -> Option<RunAs> {
        let own = RunAs { uid: nix::unistd::geteuid().as_raw(), gid: nix::unistd::getegid().as_raw() };
        (self != Self::Range).then(|| self.rights().unwrap_or(own))
    }
}

/// The command line. As on the platform, `exec` replaces everything, and `entrypoint` and `cmd` each replace their own
/// part of the image's.
///
/// # Errors
/// When it is empty.
pub(crate) fn command(
    config: &MachineConfig,
    image: &ProcessConfig,
) -> Result<(String, Vec<String>), MachineError> {
    let process = config.processes.first().cloned().unwrap_or_default();
    let first =
        |lines: [&[String]; 3]| lines.into_iter().find(|line| !line.is_empty()).unwrap_or_default().to_vec();
    let mut line = first([&config.init.exec, &process.exec, &[]]);
    if line.is_empty() {
        line = first([
            &config.init.entrypoint,
            &process.entrypoint,
            image.entrypoint.as_deref().unwrap_or_default(),
        ]);
        // `ENTRYPOINT [""]` removes that of the base image.
        line.retain(|word| !word.is_empty());
        line.extend(first([&config.init.cmd, &process.cmd, image.cmd.as_deref().unwrap_or_default()]));
    }
    let (program, args) = line.split_first().ok_or_else(|| {
        MachineError::Invalid(
            "the image has no ENTRYPOINT and no CMD; give a command in [processes] (init.cmd in the API)"
                .into(),
        )
    })?;
    Ok((program.clone(), args.to_vec()))
}

/// The variables of the image, which those of the configuration replace.
pub(crate) fn environment(image: &ProcessConfig, home: &str) -> BTreeMap<String, String> {
    let own = image.env.iter().flatten().filter_map(|pair| pair.split_once('='));
    let all = [("PATH", DEFAULT_PATH), ("HOME", home)].into_iter().chain(own);
    all.map(|(name, value)| (name.to_owned(), value.to_owned())).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn configuration_replaces_the_parts_of_the_images_command() {
        let image: ProcessConfig =
            serde_json::from_str(r#"{"Entrypoint":["entry"],"Cmd":["serve"]}"#).unwrap();
        for (json, expected) in [
            ("{}", "entry serve"),
            (r#"{"init":{"cmd":["work"]}}"#, "entry work"),
            (r#"{"init":{"entrypoint":["other"]}}"#, "other serve"),
            (r#"{"init":{"entrypoint":[""],"cmd":["a","b"]}}"#, "a b"),
            (r#"{"init":{"exec":["only"],"cmd":["work"]}}"#, "only "),
            (r#"{"processes":[{"cmd":["work"]}]}"#, "entry work"),
        ] {
            let (program, args) = command(&serde_json::from_str(json).unwrap(), &image).unwrap();
            assert_eq!(format!("{program} {}", args.join(" ")), expected, "{json}");
        }
        assert!(command(&MachineConfig::default(), &ProcessConfig::default()).is_err());
    }
}
