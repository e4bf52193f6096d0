//! Finds and reads the file that names what stays out of an image.

use std::path::{Path, PathBuf};

use anyhow::Context as _;
use skein_images::local::Ignore;

use crate::text;

pub(super) const DOCKERIGNORE: &str = ".dockerignore";
/// Files with these endings show which variables an app needs, without their values.
const SAMPLE_ENDINGS: [&str; 4] = [".dist", ".example", ".sample", ".template"];

/// The file that Docker reads by itself: the one that is named after the Dockerfile, or else that of the context.
pub(crate) fn usual(context: &Path, dockerfile: Option<&Path>) -> Option<PathBuf> {
    let of_dockerfile = dockerfile.map(|path| path.with_added_extension(&DOCKERIGNORE[1..]));
    of_dockerfile.into_iter().chain([context.join(DOCKERIGNORE)]).find(|path| path.exists())
}

pub(super) fn read_patterns(path: &Path) -> anyhow::Result<String> {
    let text = text::read_file(path).and_then(|text| text.context("there is no such file"));
    text.with_context(|| format!("read {}", path.display()))
}

/// What stays out of a packed directory. `file` has the patterns of `context`, which can be a directory above it.
pub(crate) fn for_directory(directory: &Path, context: &Path, file: Option<&Path>) -> anyhow::Result<Ignore> {
    let read = |file: Option<&Path>| {
        anyhow::Ok(Ignore::parse(&file.map(read_patterns).transpose()?.unwrap_or_default()))
    };
    match directory.strip_prefix(context) {
        Ok(below) if below.components().next().is_some() => {
            Ok(read(file)?.below(below, read(usual(directory, None).as_deref())?.without_git()))
        }
        Ok(_) | Err(_) => Ok(read(file)?.without_git()),
    }
}

/// Whether a file probably has secrets as environment variables.
pub(super) fn is_env_file(path: &Path) -> bool {
    let name = path.file_name().unwrap_or_default().to_string_lossy().to_ascii_lowercase();
    (name == ".env" || name.starts_with(".env."))
        && !SAMPLE_ENDINGS.iter().any(|ending| name.ends_with(ending))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn env_files_are_told_from_their_samples() {
        let names = [".env", "api/.env.production", ".env.example", ".envrc", "env"];
        assert_eq!(names.map(|name| is_env_file(name.as_ref())), [true, true, false, false, false]);
    }
}
