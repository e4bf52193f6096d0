//! Decides where the files of an app's Machines come from.

use skein_api_types::machines::UNREACHABLE;
use skein_model::machine::{MachineConfig, MachineJson};

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Origin {
    /// The directory on the nodes' own disk.
    InPlace,
    /// The directory, packed.
    Copy,
    /// The image of the Dockerfile.
    Build,
    /// The image that `--image` or the `fly.toml` names.
    Image,
}

/// What decides for a deploy without `--build`, `--copy` and `--image`.
#[derive(Debug, Clone, Copy, Default)]
pub(super) struct DeployCircumstances {
    /// Whether all nodes see the files of this host.
    pub(super) is_local: bool,
    /// Whether each process group has a command without an image.
    pub(super) has_commands: bool,
    /// Whether the programs of those commands exist on this host.
    pub(super) has_programs: bool,
    /// Whether the app has Machines for which [`runs_in_place`] holds.
    pub(super) has_run_in_place: bool,
    pub(super) names_image: bool,
    pub(super) has_dockerfile: bool,
}

pub(super) fn choose(situation: DeployCircumstances) -> Origin {
    match situation {
        DeployCircumstances { is_local: true, has_programs: true, .. }
        | DeployCircumstances { is_local: false, has_commands: true, has_run_in_place: true, .. } => {
            Origin::InPlace
        }
        DeployCircumstances { names_image: true, .. } => Origin::Image,
        DeployCircumstances { has_dockerfile: true, .. } => Origin::Build,
        DeployCircumstances { is_local: true, .. } => Origin::InPlace,
        DeployCircumstances { is_local: false, .. } => Origin::Copy,
    }
}

/// Whether a deploy has given the Machine a command on its node's own files.
pub(super) fn runs_in_place(machine: &MachineJson) -> bool {
    let config: &MachineConfig = &machine.config;
    // Of a Machine whose node is unreachable, only the name of the image may be known.
    let has_image = config.pinned_image().is_some()
        || (machine.host_status == UNREACHABLE && !machine.image_ref.digest.is_empty());
    skein_releases::is_deployed(machine) && config.has_command() && !has_image
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn laptop_runs_in_place_what_it_can_and_servers_keep_their_directories() {
        let command =
            DeployCircumstances { has_commands: true, has_programs: true, ..DeployCircumstances::default() };
        let docker = DeployCircumstances { has_dockerfile: true, ..command };
        let cases = [
            (DeployCircumstances { is_local: true, ..docker }, Origin::InPlace),
            (DeployCircumstances { is_local: true, has_programs: false, ..docker }, Origin::Build),
            (DeployCircumstances { is_local: true, has_programs: false, ..command }, Origin::InPlace),
            (
                DeployCircumstances { is_local: true, names_image: true, ..DeployCircumstances::default() },
                Origin::Image,
            ),
            (docker, Origin::Build),
            (command, Origin::Copy),
            (DeployCircumstances { names_image: true, ..docker }, Origin::Image),
            (DeployCircumstances { has_run_in_place: true, has_programs: false, ..docker }, Origin::InPlace),
            (DeployCircumstances { has_run_in_place: true, has_commands: false, ..docker }, Origin::Build),
        ];
        for (situation, origin) in cases {
            assert_eq!(choose(situation), origin, "{situation:?}");
        }
    }
}
