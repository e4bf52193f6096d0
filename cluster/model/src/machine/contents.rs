//! Fields of a configuration: its image, `files`, `statics`, `standbys` and `schedule`.
//!
//! They stay JSON in [`MachineConfig::rest`], because earlier versions have stored any value under these names.

use std::time::Duration;

use serde::{Deserialize, Serialize};

use super::{ImageRef, MachineConfig};
use crate::id::MachineId;
use crate::image::PinnedImage;

const PINNED_IMAGE: &str = "skein_image";

/// `fly.File`.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct GuestFile {
    pub guest_path: String,
    /// The content, in base64.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub raw_value: Option<String>,
    /// The secret whose value is the content, in base64.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub secret_name: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub mode: Option<u32>,
}

/// `fly.Static`.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct Static {
    pub guest_path: String,
    pub url_prefix: String,
    #[serde(skip_serializing_if = "String::is_empty")]
    pub tigris_bucket: String,
}

impl MachineConfig {
    /// The image that the Machine runs; `None` if it runs a command on its node's own files.
    pub fn pinned_image(&self) -> Option<PinnedImage> {
        PinnedImage::deserialize(self.rest.get(PINNED_IMAGE)?).ok()
    }

    pub fn pin_image(&mut self, image: Option<&PinnedImage>) {
        match image.and_then(|image| serde_json::to_value(image).ok()) {
            Some(value) => self.rest.insert(PINNED_IMAGE.to_owned(), value),
            None => self.rest.remove(PINNED_IMAGE),
        };
    }

    /// Whether `image` names another image than those that Skein itself provides.
    pub fn names_image(&self) -> bool {
        !self.image.is_empty() && !ImageRef::parse(&self.image).is_builtin()
    }

    /// Whether the configuration has a command, or a part of one.
    pub fn has_command(&self) -> bool {
        let of_process =
            self.processes.first().map(|process| [&process.exec, &process.entrypoint, &process.cmd]);
        let lines = [&self.init.exec, &self.init.entrypoint, &self.init.cmd];
        lines.into_iter().chain(of_process.into_iter().flatten()).any(|line| !line.is_empty())
    }

    /// The parts of `image`, with the digest of the image that runs.
    pub fn image_ref(&self) -> ImageRef {
        let parsed = ImageRef::parse(&self.image);
        match self.pinned_image() {
            Some(pinned) => ImageRef { digest: pinned.digest.to_string(), ..parsed },
            None => parsed,
        }
    }

    /// The Machines for which this one steps in.
    pub fn standbys(&self) -> Vec<MachineId> {
        self.list("standbys").unwrap_or_default()
    }

    /// The time between two starts.
    pub fn schedule(&self) -> Option<Duration> {
        let periods = [("hourly", 1), ("daily", 24), ("weekly", 7 * 24), ("monthly", 30 * 24)];
        let name = self.rest.get("schedule")?.as_str()?;
        periods
            .iter()
            .find(|(known, _)| known.eq_ignore_ascii_case(name))
            .map(|(_, hours)| Duration::from_secs(hours * 3600))
    }

    /// The limit of the writable layer. Go clients send 0 for a size that is not set.
    pub fn rootfs_gb(&self) -> Option<u32> {
        let size = self.rest.get("rootfs")?.get("size_gb")?.as_u64()?;
        (size > 0).then(|| size.try_into().unwrap_or(u32::MAX))
    }

    /// `init.swap_size_mb`, or 0.
    pub fn swap_mb(&self) -> u32 {
        let size = self.init.rest.get("swap_size_mb").and_then(serde_json::Value::as_u64);
        size.map_or(0, |size| size.try_into().unwrap_or(u32::MAX))
    }

    /// # Errors
    /// When the field is no list of files.
    pub fn files(&self) -> serde_json::Result<Vec<GuestFile>> {
        self.list("files")
    }

    /// # Errors
    /// When the field is no list of mappings.
    pub fn statics(&self) -> serde_json::Result<Vec<Static>> {
        self.list("statics")
    }

    fn list<T: serde::de::DeserializeOwned>(&self, member: &str) -> serde_json::Result<Vec<T>> {
        match self.rest.get(member) {
            Some(list) if list.is_array() => Vec::deserialize(list),
            // Some clients send empty values of other types for a field that is not set.
            Some(other) if other.as_object().is_some_and(|members| !members.is_empty()) => {
                Vec::deserialize(other)
            }
            Some(_) | None => Ok(Vec::new()),
        }
    }
}
