//! Chooses the image of a Machine.

use std::collections::BTreeSet;
use std::sync::Arc;

use http::header;
use skein_api_types::images::PulledImage;
use skein_images::manifest::own_architecture;
use skein_images::{CLUSTER_REGISTRY, Credentials, ImageError, ImageName, Pull};
use skein_machine::MachineError;
use skein_model::NodeNumber;
use skein_model::facts::{App, IMAGES_LEVEL, Image, ROLLOUTS_LEVEL};
use skein_model::image::PinnedImage;
use skein_model::machine::{DIRECTORY_KEY, EXTERNAL_KEY, MachineConfig};

use crate::caller::Call;
use crate::control::Control;
use crate::error::ControlError;

impl Control {
    pub async fn pull_image(
        &self,
        call: &Call,
        app: &App,
        name: &ImageName,
        credentials: Option<Credentials>,
    ) -> Result<PulledImage, ControlError> {
        let Found { image, unresolved } =
            ImageRequest { control: self, call, app }.find_or_pull(name, credentials).await?;
        Ok(PulledImage { image: self.node().images.pin_for_cluster(app.id, image).await?, unresolved })
    }
}

/// A call that names an image.
#[derive(Clone, Copy)]
pub(crate) struct ImageRequest<'a> {
    pub(crate) control: &'a Control,
    pub(crate) call: &'a Call,
    pub(crate) app: &'a App,
}

impl<'a> ImageRequest<'a> {
    /// Stores in a configuration which image it runs, if any. `previous` is the configuration before an update.
    pub(crate) async fn pin(
        self,
        config: &mut MachineConfig,
        previous: Option<&MachineConfig>,
    ) -> Result<(), ControlError> {
        if self.control.facts().level() < IMAGES_LEVEL {
            return refuse_newer_members(config);
        }
        let image = self.choose(config, previous).await?;
        config.pin_image(image.as_ref());
        Ok(())
    }

    async fn choose(
        self,
        config: &MachineConfig,
        previous: Option<&MachineConfig>,
    ) -> Result<Option<PinnedImage>, ControlError> {
        if !config.names_image() || config.metadata.contains_key(EXTERNAL_KEY) {
            return Ok(None);
        }
        let node = self.control.node();
        let name = config.image.parse::<ImageName>();
        let same_name = previous.filter(|previous| previous.image == config.image);
        let earlier = same_name.and_then(MachineConfig::pinned_image);
        let earlier =
            earlier.and_then(|image| self.control.facts().image(self.app.id, image.digest).cloned());
        if !config.has_command() || !node.machines.allows_host_processes(self.call.caller.author()) {
            node.machines.check_runs_images()?;
            let found = match name {
                Ok(name) => self.find_or_pull(&name, None).await.map(|found| found.image),
                Err(error) => Err(error),
            };
            let image = match (found, earlier) {
                // A name that leads nowhere any more keeps its image. One that leads to another image does not.
                (
                    Err(ImageError::NotFound(_) | ImageError::Denied(_) | ImageError::Unresolved(_)),
                    Some(earlier),
                ) => earlier,
                (found, _) => found.map_err(for_machine)?,
            };
            return Ok(Some(node.images.pin(self.app.id, image).await.map_err(for_machine)?));
        }
        // A Machine that runs its command on the node's own files keeps doing so until it gets another image.
        let has_run_without = same_name.is_some_and(|previous| previous.pinned_image().is_none());
        let Some(image) =
            name.ok().and_then(|name| self.find(&name)).or(earlier).filter(|_| !has_run_without)
        else {
            return Ok(None);
        };
        let image = node.images.pin(self.app.id, image).await.map_err(for_machine)?;
        // A deploy that runs the operator's directory in place names the image of its `fly.toml` too.
        Ok(Some(image).filter(|image| image.is_directory || !config.metadata.contains_key(DIRECTORY_KEY)))
    }

    /// The nodes that can't run the image of a new Machine. Only a cluster of several architectures needs it this early.
    pub(crate) async fn unfit_nodes(
        self,
        config: &MachineConfig,
    ) -> Result<BTreeSet<NodeNumber>, ControlError> {
        let node = self.control.node();
        if node.images.other_architectures().is_empty()
            || !config.names_image()
            || config.metadata.contains_key(EXTERNAL_KEY)
        {
            return Ok(BTreeSet::new());
        }
        let name = config.image.parse::<ImageName>();
        let image = if config.has_command() && node.machines.allows_host_processes(self.call.caller.author())
        {
            name.ok().and_then(|name| self.find(&name))
        } else {
            Some(self.find_or_pull(&name.map_err(for_machine)?, None).await.map_err(for_machine)?.image)
        };
        let Some(image) = image else { return Ok(BTreeSet::new()) };
        node.images.unfit_nodes(&image).await.map_err(for_machine)
    }

    /// Whether the name is that of this cluster's registry: the platform's name for it, the address that the caller
    /// uses, or that of a node.
    fn is_of_cluster(self, name: &ImageName) -> bool {
        let Some(registry) = &name.registry else { return false };
        let host = self.call.headers.get(header::HOST).and_then(|host| host.to_str().ok());
        let cluster_view = self.control.node().reader.load();
        let mut apis = cluster_view.nodes.values().map(|node| &node.record);
        registry == CLUSTER_REGISTRY
            || host.is_some_and(|host| host.eq_ignore_ascii_case(registry))
            || registry.parse().is_ok_and(|address: std::net::SocketAddr| {
                apis.any(|node| {
                    let with_tls =
                        cluster_view.cluster_store.entrance(node.number).and_then(|entrance| entrance.api);
                    with_tls == Some(address)
                        || (address.port() == node.api.port()
                            && [node.api.ip(), node.backhaul.ip()].contains(&address.ip()))
                })
            })
    }

    fn find(self, name: &ImageName) -> Option<Arc<Image>> {
        self.control.node().images.find(
            self.app.id,
            name,
            name.registry.is_none() || self.is_of_cluster(name),
        )
    }

    /// A tag of another registry is resolved there. If that fails, the image from its last pull is used.
    async fn find_or_pull(
        self,
        name: &ImageName,
        credentials: Option<Credentials>,
    ) -> Result<Found, ImageError> {
        let known = self.find(name);
        let missing = || {
            ImageError::NotFound(format!(
                "the organization has no image {name} in this cluster; see `skein images list -a APP`"
            ))
        };
        let is_tag_of_app = known.as_ref().is_some_and(|image| !image.sources.contains(&name.to_string()));
        if self.is_of_cluster(name) || is_tag_of_app || (known.is_some() && name.digest.is_some()) {
            return known.map(Found::current).ok_or_else(missing);
        }
        let images = &self.control.node().images;
        let pull = Pull {
            app: self.app.id,
            name: name.clone(),
            architecture: own_architecture().to_owned(),
            other_architectures: images.other_architectures(),
            credentials,
            by_operator: self.call.caller.is_operator(),
        };
        let error = match Box::pin(images.pull(pull)).await {
            Ok(digest) => {
                return self
                    .control
                    .facts()
                    .image(self.app.id, digest)
                    .cloned()
                    .map(Found::current)
                    .ok_or_else(missing);
            }
            Err(error) => error,
        };
        // A node of an earlier version does not tell in which step its pull has failed.
        let may_be_unresolved = self.control.facts().level() < ROLLOUTS_LEVEL
            && matches!(error, ImageError::Unavailable(_) | ImageError::Denied(_));
        match known {
            Some(image) if may_be_unresolved || matches!(error, ImageError::Unresolved(_)) => {
                tracing::warn!(image = %name, %error, "a tag can't be resolved, so the image of its last pull is used");
                Ok(Found { image, unresolved: Some(error.to_string()) })
            }
            Some(_) | None => Err(error),
        }
    }
}

struct Found {
    image: Arc<Image>,
    /// Why this is the image of the last pull, and may not be the one that the tag has now.
    unresolved: Option<String>,
}

impl Found {
    fn current(image: Arc<Image>) -> Self {
        Self { image, unresolved: None }
    }
}

/// For clients of the Machines API, 404 is about the app or the Machine.
fn for_machine(error: ImageError) -> ControlError {
    MachineError::from(error).into()
}

fn refuse_newer_members(config: &MachineConfig) -> Result<(), ControlError> {
    if config.files().is_ok_and(|files| files.is_empty())
        && config.statics().is_ok_and(|statics| statics.is_empty())
        && config.schedule().is_none()
        && config.standbys().is_empty()
    {
        return Ok(());
    }
    Err(ControlError::Unsupported(
        "until every node is upgraded, `files`, `statics`, `schedule` or `standbys`",
    ))
}
