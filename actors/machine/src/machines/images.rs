//! Checks what a new configuration needs of this node, and lists the images that its Machines need.

use std::collections::BTreeSet;
use std::sync::Arc;

use skein_cluster::BoxFuture;
use skein_events::{Event, EventKind};
use skein_model::image::Digest;
use skein_model::machine::MachineConfig;
use skein_model::{AppId, MachineId};

use super::handle::Machines;
use crate::config::privileged::{Author, Privileged};
use crate::config::{AppSecrets, Update, files};
use crate::error::MachineError;
use crate::run::ImageSource;

impl Machines {
    /// # Errors
    /// When this node can't run images.
    pub fn check_runs_images(&self) -> Result<(), MachineError> {
        self.shared.config.runnable_images().map(drop)
    }

    /// Whether the author can run commands on this host's own programs.
    pub fn allows_host_processes(&self, author: Author) -> bool {
        author == Author::Operator || self.shared.config.host_processes
    }

    pub fn used_images(&self) -> BTreeSet<(AppId, Digest)> {
        let entries = self.shared.table.entries();
        let views = entries.values().map(|entry| Arc::clone(&entry.view.borrow()));
        let views = views.filter(|view| !view.stored.state.is_final());
        views.filter_map(|view| Some((view.stored.app, view.stored.config.pinned_image()?.digest))).collect()
    }

    pub(super) fn check_for_node(&self, config: &MachineConfig, author: Author) -> Result<(), MachineError> {
        let image = config.pinned_image();
        if image.as_ref().is_none_or(|image| image.is_directory) && !self.allows_host_processes(author) {
            return Err(MachineError::ImagesOnly);
        }
        if image.is_some() {
            self.check_runs_images()?;
        } else if config.files().is_ok_and(|files| !files.is_empty()) {
            return Err(MachineError::Invalid(
                "files are written only into an image or a packed directory".into(),
            ));
        }
        self.shared.config.sizes.check(config)
    }

    /// Makes the image ready for a Machine that is about to move here.
    pub fn prepare_image(
        &self,
        app: AppId,
        config: Arc<MachineConfig>,
    ) -> BoxFuture<'_, Result<(), MachineError>> {
        Box::pin(async move {
            let Some(pinned) = config.pinned_image() else { return Ok(()) };
            ImageSource::new(&self.shared, (app, pinned), config, Privileged::default())?
                .prepare()
                .await
                .map(drop)
        })
    }

    /// Makes the image of an update ready while the old process still runs, so that a bad image does not end it.
    pub(super) async fn prepare_update(&self, id: MachineId, update: &Update) -> Result<(), MachineError> {
        self.check_for_node(&update.config, update.author)?;
        let Some(pinned) = update.config.pinned_image() else { return Ok(()) };
        let entry = self.shared.table.entry(id).ok_or(MachineError::NotFound(id))?;
        let view = Arc::clone(&entry.view.borrow());
        let app = view.stored.app;
        let AppSecrets(secrets_of) = &self.shared.config.secrets;
        let privileged =
            view.stored.privileged.updated_by(update.author, &update.config, update.user.clone())?;
        files::contents(&update.config, &secrets_of(app).values).map_err(MachineError::Invalid)?;
        let image =
            ImageSource::new(&self.shared, (app, pinned), Arc::new(update.config.clone()), privileged)?;
        let text = format!("Machine {id} of {} can't get its new image", view.stored.app_name);
        let start = Event::new(skein_events::new_id(), EventKind::MachineStart, text, skein_events::now_us());
        let prepared = skein_events::within(start.id, image.prepare()).await.map(drop);
        match &prepared {
            Ok(()) => {
                entry.preparation.store(Some(Arc::new(Event { end_us: skein_events::now_us(), ..start })))
            }
            Err(error) => {
                let failure = Event { kind: EventKind::MachineChange, ..start }.of_app(app).of_machine(id);
                skein_events::finish(failure.with_error(Some(error)));
            }
        }
        prepared
    }
}
