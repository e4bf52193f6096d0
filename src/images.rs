//! `skein images`: lists and removes the images of an app. The submodules bring images into a cluster.

mod builder;
mod cache;
mod credentials;
pub(crate) mod ignore_file;
mod source;
mod upload;

use std::time::Duration;

use anyhow::{Context as _, bail};
use clap::Subcommand;
use skein_api_types::images::ImageJson;

pub(crate) use self::builder::Build;
pub(crate) use self::cache::ImageCache;
pub(crate) use self::source::{ReadyImage, architecture};
use crate::app_arg::AppArg;
use crate::ctx::Ctx;
use crate::out::{self, Table};
use crate::progress::megabytes;

/// The timeout of a call that waits until a node has an image.
pub(crate) const TRANSFER_TIMEOUT: Duration = Duration::from_secs(3600);
/// The digits of a digest in a table.
pub(crate) const SHORT_DIGITS: usize = 12;

/// The subcommands of `skein images`.
#[derive(Debug, Subcommand)]
pub(crate) enum ImagesCommand {
    /// Lists the images of an app, the newest first
    #[command(visible_alias = "ls")]
    List {
        #[command(flatten)]
        app: AppArg,
    },
    /// Removes an image that no Machine has, or one of its tags
    #[command(visible_alias = "rm")]
    Remove {
        /// A tag, a digest, or the beginning of a digest
        image: String,
        #[command(flatten)]
        app: AppArg,
    },
}

pub(crate) async fn run(command: ImagesCommand, ctx: &Ctx) -> anyhow::Result<()> {
    let client = ctx.client()?;
    match command {
        ImagesCommand::List { app } => {
            let images = client.images(&app.name()?).await?;
            if ctx.json { out::json(&images) } else { table(&images).print() }
        }
        ImagesCommand::Remove { image, app } => {
            let app = app.name()?;
            let listed = || format!("`skein images list -a {app}` shows the images");
            let reference = reference(&client.images(&app).await?, image.trim()).with_context(listed)?;
            client.remove_image(&app, &reference).await?;
            out::note(&format!("{reference} is removed from {app}"));
            if ctx.json { out::json(&serde_json::json!({ "removed": reference })) } else { Ok(()) }
        }
    }
}

/// The tag or the whole digest that the user means.
fn reference(images: &[ImageJson], text: &str) -> anyhow::Result<String> {
    if images.iter().any(|image| image.tags.iter().any(|tag| tag == text)) {
        return Ok(text.to_owned());
    }
    let digits = text.rsplit("sha256:").next().unwrap_or_default().to_ascii_lowercase();
    let is_meant = |image: &&ImageJson| {
        (digits.len() >= 4 && image.digest.hex().starts_with(&digits))
            || image.sources.iter().any(|name| name == text)
    };
    match images.iter().filter(is_meant).collect::<Vec<_>>()[..] {
        [image] => Ok(image.digest.to_string()),
        [] => bail!("there is no image {text:?}"),
        _ => bail!("several digests begin with {digits}"),
    }
}

fn table(images: &[ImageJson]) -> Table {
    let mut table = Table::new(&["DIGEST", "NAMES", "SIZE", "CREATED", "NODES", "IN USE"]);
    for image in images {
        table.row([
            image.digest.hex()[..SHORT_DIGITS].to_owned(),
            [image.tags.as_slice(), &image.sources].concat().join(", "),
            megabytes(image.size),
            image.created_at.clone(),
            image.nodes.iter().map(ToString::to_string).collect::<Vec<_>>().join(", "),
            if image.in_use { "yes" } else { "no" }.to_owned(),
        ]);
    }
    table
}
