//! Completes the order for machine-init with what the Machine's image says. The node may have to fetch and unpack the
//! image first.

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::sync::Arc;

use skein_images::ids::IDS_PER_RANGE;
use skein_images::{Images, Ownership, PreparedImage, Scratch};
use skein_model::image::PinnedImage;
use skein_model::machine::MachineConfig;
use skein_model::{AppId, MachineId};
use tokio::task::spawn_blocking;

use crate::config::files;
use crate::config::image::{self, ImageUsers};
use crate::config::plan::{self, EnvironmentSources};
use crate::config::privileged::Privileged;
use crate::config::telemetry::TelemetryVariables;
use crate::error::MachineError;
use crate::protocol::{ImageMount, Launch, Program, RunAs, UserMap};
use crate::state::host::MachineHost;
use crate::volumes::directories;

/// Where a packed directory is, unless it is a copy of a directory on this host.
pub const APP_DIRECTORY: &str = "/app";

/// The image of a configuration.
#[derive(Clone)]
pub(crate) struct ImageSource {
    images: Images,
    app: AppId,
    pinned: PinnedImage,
    config: Arc<MachineConfig>,
    privileged: Privileged,
    is_trusted: bool,
    pub(super) users: ImageUsers,
}

/// What the environment of a process has besides the variables of its image and its configuration.
pub(super) struct Variables {
    /// Those of the node.
    pub(super) inherited: BTreeMap<String, String>,
    pub(super) secrets: BTreeMap<String, String>,
    pub(super) platform: Vec<(&'static str, String)>,
    pub(super) telemetry: Option<TelemetryVariables>,
}

/// Keeps the directories of a run until machine-init has them.
pub(super) struct MountedImage {
    _image: PreparedImage,
    _scratch: Scratch,
}

impl ImageSource {
    /// # Errors
    /// When this node can't run images, or not for this Machine.
    pub(crate) fn new(
        host: &MachineHost,
        (app, pinned): (AppId, PinnedImage),
        config: Arc<MachineConfig>,
        privileged: Privileged,
    ) -> Result<Self, MachineError> {
        let images = host.config.runnable_images()?.clone();
        let users = ImageUsers::of(&pinned, &privileged)?;
        // A packed directory sees the server's files.
        let is_trusted = !pinned.is_directory && (host.config.trusted_apps.0)(app);
        Ok(Self { images, app, pinned, config, privileged, is_trusted, users })
    }

    /// Fetches and unpacks the image, and checks that it has the user and a command.
    pub(crate) async fn prepare(&self) -> Result<PreparedImage, MachineError> {
        // A packed directory has no users of its own.
        let user = self.privileged.user.clone().filter(|_| !self.pinned.is_directory);
        let prepared = self
            .images
            .prepare((self.app, self.pinned.digest), self.users.owner().map(Into::into), user)
            .await?;
        image::command(&self.config, &prepared.process)?;
        Ok(prepared)
    }

    /// # Errors
    /// A message for the Machine's events.
    pub(super) async fn complete(
        self,
        machine: MachineId,
        mut launch: Launch,
        variables: Variables,
    ) -> Result<(Launch, MountedImage), String> {
        let prepared = self.prepare().await.map_err(|error| error.to_string())?;
        let complete = move || {
            self.set_process(machine, &mut launch, &prepared, &variables)?;
            let mounted = self.set_mounts(machine, &mut launch, prepared, &variables)?;
            Ok((launch, mounted))
        };
        spawn_blocking(complete).await.map_err(|error| error.to_string())?
    }

    fn set_process(
        &self,
        machine: MachineId,
        launch: &mut Launch,
        prepared: &PreparedImage,
        variables: &Variables,
    ) -> Result<(), String> {
        let (program, args) =
            image::command(&self.config, &prepared.process).map_err(|error| error.to_string())?;
        launch.process.program = Program::Named(program);
        launch.process.args = args;
        if let ImageUsers::AsDirectory(_) = self.users {
            return Ok(());
        }
        let mut chosen = image::environment(&prepared.process, &prepared.user.home);
        launch.process.dir =
            PathBuf::from("/").join(prepared.process.working_dir.as_deref().unwrap_or_default());
        if self.pinned.is_directory {
            let path = variables.inherited.get("PATH").or(chosen.get("PATH")).cloned().unwrap_or_default();
            chosen = [("PATH".to_owned(), format!("{APP_DIRECTORY}/node_modules/.bin:{path}"))].into();
            launch.process.dir = APP_DIRECTORY.into();
        }
        let Variables { inherited, secrets, platform, telemetry } = variables;
        let sources =
            EnvironmentSources { inherited, chosen: &chosen, secrets: secrets.clone(), platform, ports: &[] };
        let of_process = self.config.processes.first().map(|process| process.env.clone()).unwrap_or_default();
        let mut env = plan::environment(&self.config, &of_process, sources);
        telemetry.iter().for_each(|telemetry| telemetry.add_to(&mut env));
        launch.process.env = env.into_iter().collect();

        let user = RunAs { uid: prepared.user.uid, gid: prepared.user.gid };
        let first_outside: RunAs = prepared.ownership.on_server(0, 0).into();
        launch.process.run_as = None;
        launch.users = Some(match prepared.ownership {
            Ownership::Range(_) => {
                let first = RunAs { uid: 0, gid: 0 };
                let groups = prepared.user.groups.clone();
                UserMap {
                    first,
                    first_outside,
                    count: IDS_PER_RANGE,
                    // Each Machine gets the limits of a whole user. Two that meet on an id merely share them.
                    owner: first_outside.uid + (machine.bits() % u64::from(IDS_PER_RANGE)) as u32,
                    user,
                    groups,
                    is_trusted: self.is_trusted,
                }
            }
            Ownership::Single(_) => {
                // The image may have the user of the node, which can change the Machine's control group.
                UserMap {
                    first: user,
                    first_outside,
                    count: 1,
                    owner: first_outside.uid,
                    user,
                    groups: Vec::new(),
                    is_trusted: false,
                }
            }
        });
        Ok(())
    }

    fn set_mounts(
        &self,
        machine: MachineId,
        launch: &mut Launch,
        prepared: PreparedImage,
        variables: &Variables,
    ) -> Result<MountedImage, String> {
        let inside = launch.inside.as_mut().ok_or("an image needs namespaces")?;
        let root: RunAs = prepared.ownership.on_server(0, 0).into();
        let user = prepared.ownership.on_server(prepared.user.uid.into(), prepared.user.gid.into()).into();
        let users = root.uid..root.uid + launch.users.as_ref().map_or(1, |map| map.count);
        directories::give_to(&inside.mounts, Some(user), users)?;
        let scratch = self.images.scratch(machine, &prepared).map_err(|error| error.to_string())?;
        inside.image = Some(ImageMount {
            tree: prepared.tree.clone(),
            scratch: scratch.directory.clone(),
            at: self.pinned.is_directory.then(|| launch.process.dir.clone()),
            root,
            user,
            files: files::contents(&self.config, &variables.secrets)?,
        });
        Ok(MountedImage { _image: prepared, _scratch: scratch })
    }
}
