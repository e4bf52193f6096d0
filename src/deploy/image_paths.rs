//! Translates the paths of an image that is not built into paths of this host.

use std::collections::BTreeSet;
use std::os::unix::fs::PermissionsExt as _;
use std::path::{Component, Path, PathBuf};

use super::dockerfile::{Copied, Image, resolve};

/// The directories at the top of most images. A value such as `/api`, which begins with none of them, is no file.
const SYSTEM_DIRECTORIES: [&str; 15] = [
    "bin", "etc", "go", "home", "lib", "lib64", "mnt", "nix", "opt", "root", "run", "sbin", "srv", "usr",
    "var",
];

pub(super) struct ImagePaths {
    /// The directory of the project.
    context: PathBuf,
    /// The working directory in the image.
    workdir: PathBuf,
    /// The directory in which the app runs.
    pub(super) directory: PathBuf,
    /// The latest first.
    copies: Vec<Copied>,
    /// The directories of `PATH` in the image.
    search_path: Vec<PathBuf>,
    /// The names of the directories at the top of the image.
    top_directories: BTreeSet<String>,
    /// The places of volumes, which are the same without an image.
    mounts: Vec<PathBuf>,
}

/// What became of a path of the image.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum Place {
    /// It means the same here.
    Same,
    /// It belongs to the project. The file may be missing.
    Project(PathBuf),
    OnlyInImage,
}

impl ImagePaths {
    pub(super) fn new(image: &Image, context: &Path, mounts: Vec<PathBuf>) -> Self {
        let path = image.env.get("PATH").cloned().flatten().unwrap_or_default();
        let search_path = path.split(':').chain(["/usr/local/bin", "/usr/bin", "/bin"]);
        let search_path: Vec<_> =
            search_path.filter(|entry| entry.starts_with('/')).map(PathBuf::from).collect();
        let own_directories = image.created.iter().chain(&search_path).filter_map(|path| top_directory(path));
        let top_directories = own_directories.chain(SYSTEM_DIRECTORIES).map(str::to_owned).collect();
        let mut paths = Self {
            context: context.to_owned(),
            workdir: image.workdir.clone(),
            directory: context.to_owned(),
            copies: image.copies.iter().rev().cloned().collect(),
            search_path,
            top_directories,
            mounts,
        };
        // Several directories can be copied into the working directory. The project's own is the most complete.
        let directories: Vec<_> = paths.copies_of(&image.workdir).filter(|local| local.is_dir()).collect();
        if !directories.contains(&paths.context)
            && let Some(directory) = directories.into_iter().next().or_else(|| paths.source_of_workdir())
        {
            paths.directory = directory;
        }
        paths
    }

    /// The directory of the project that has most of what is copied into the working directory one by one.
    fn source_of_workdir(&self) -> Option<PathBuf> {
        // Everything is below `/`, which is the working directory without `WORKDIR`.
        top_directory(&self.workdir)?;

        let mut sources = Vec::new();
        for Copied { in_image, local } in &self.copies {
            let Ok(below) = in_image.strip_prefix(&self.workdir) else { continue };
            let source = local.ancestors().nth(below.components().count());
            sources.push(source.filter(|source| local.ends_with(below) && source.starts_with(&self.context)));
        }
        let has_most = |source: &&Path| {
            2 * sources.iter().filter(|other| **other == Some(*source)).count() > sources.len()
        };
        sources.iter().copied().flatten().find(has_most).map(Path::to_owned)
    }

    /// Lets the app run in the project's directory instead of the directory that is copied to `WORKDIR`.
    pub(super) fn run_in_project(&mut self) {
        self.directory.clone_from(&self.context);
    }

    /// The files of the project that would be copied to a path of the image, if they exist.
    fn copies_of<'a>(&'a self, path: &'a Path) -> impl Iterator<Item = PathBuf> {
        self.copies
            .iter()
            .filter_map(move |copy| Some(resolve(&copy.local, path.strip_prefix(&copy.in_image).ok()?)))
    }

    /// Finds an absolute path of the image on this host.
    pub(super) fn place(&self, path: &str) -> Place {
        let path = resolve(Path::new("/"), Path::new(path));
        let Some(top) = top_directory(&path) else { return Place::Same };
        if self.mounts.iter().any(|mount| path.starts_with(mount)) {
            return Place::Same;
        }
        // What a build makes in the working directory is expected in the same place of the project.
        let in_workdir = top_directory(&self.workdir).and(path.strip_prefix(&self.workdir).ok());
        let in_workdir = in_workdir.map(|rest| resolve(&self.directory, rest));
        match self.copies_of(&path).find(|local| local.exists()).or(in_workdir) {
            Some(local) => Place::Project(local),
            None if path.exists() || !self.top_directories.contains(top) => Place::Same,
            None => Place::OnlyInImage,
        }
    }

    /// The value of a variable with this host's paths; `None` if all its paths exist only in the image.
    pub(super) fn variable(&self, value: &str) -> Option<String> {
        let parts = || value.split(':').filter(|part| !part.is_empty());
        if parts().next().is_none() || !parts().all(|part| part.starts_with('/')) {
            return Some(value.to_owned());
        }
        if parts().all(|part| self.place(part) == Place::Same) {
            return Some(value.to_owned());
        }
        // An app creates its files, such as a database, but no directory of libraries.
        let is_new_file = |path: &Path| path.extension().is_some() && path.parent().is_some_and(Path::is_dir);
        let local = parts().filter_map(|part| match self.place(part) {
            Place::Same => Some(part.to_owned()),
            Place::Project(local) if local.exists() || is_new_file(&local) => {
                Some(local.display().to_string())
            }
            Place::Project(_) | Place::OnlyInImage => None,
        });
        Some(local.collect::<Vec<_>>().join(":")).filter(|value| !value.is_empty())
    }

    /// A command with this host's paths. Adds the paths that were not found to `missing`.
    pub(super) fn command(&self, words: &[String], missing: &mut BTreeSet<String>) -> Vec<String> {
        let mut words: Vec<String> = words.iter().map(|word| self.word(word, missing)).collect();
        if let Some(program) = words.first_mut().filter(|program| !program.contains('/')) {
            // The image has the program in its `PATH`; here it can be a file of the project.
            let in_image: Vec<_> =
                self.search_path.iter().map(|directory| directory.join(&program)).collect();
            let copied = in_image.iter().flat_map(|path| self.copies_of(path));
            let is_installed = is_in_path(program);
            let built =
                Some(self.directory.join(&program)).filter(|path| !is_installed || is_executable(path));
            if let Some(local) = copied.chain(built).find(|local| local.is_file()) {
                *program = self.relative(&local);
            }
        }
        words
    }

    /// Translates a word that is a path, or the paths within it, as in `--config=/app/x` or a line for a shell.
    fn word(&self, word: &str, missing: &mut BTreeSet<String>) -> String {
        let is_separator = |c: char| c.is_whitespace() || "=;&|<>()'\"".contains(c);
        let mut translated = String::new();
        for piece in word.split_inclusive(is_separator) {
            let path = piece.trim_end_matches(is_separator);
            let place = if path.starts_with('/') { self.place(path) } else { Place::Same };
            let local = match &place {
                // A shell may change its directory before it uses the path.
                Place::Project(local) if path != word && local.to_str().is_some_and(is_plain) => {
                    local.display().to_string()
                }
                Place::Project(local) => self.relative(local),
                Place::Same | Place::OnlyInImage => path.to_owned(),
            };
            if place != Place::Same && !self.directory.join(&local).exists() && is_plain(path) {
                missing.insert(if local == path { local.clone() } else { format!("{path} (here {local})") });
            }
            translated += &local;
            translated += &piece[path.len()..];
        }
        translated
    }

    fn relative(&self, local: &Path) -> String {
        local
            .strip_prefix(&self.directory)
            .map_or_else(|_| local.to_owned(), |rest| Path::new(".").join(rest))
            .display()
            .to_string()
    }

    /// Whether a program that [`Self::command`] has returned is a path without a file.
    pub(super) fn is_missing(&self, program: &str) -> bool {
        program.contains('/') && !self.directory.join(program).exists()
    }

    /// Whether a program that [`Self::command`] has returned can be started.
    pub(super) fn can_run(&self, program: &str) -> bool {
        if program.contains('/') { is_executable(&self.directory.join(program)) } else { is_in_path(program) }
    }
}

fn top_directory(path: &Path) -> Option<&str> {
    let Component::Normal(name) = path.components().nth(1)? else { return None };
    name.to_str()
}

/// Whether a shell takes the path as it is.
fn is_plain(path: &str) -> bool {
    path.chars().all(|c| c.is_alphanumeric() || "/._-+@".contains(c))
}

pub(super) fn is_executable(path: &Path) -> bool {
    path.metadata().is_ok_and(|file| file.is_file() && file.permissions().mode() & 0o111 != 0)
}

fn is_in_path(program: &str) -> bool {
    let path = std::env::var_os("PATH").unwrap_or_default();
    std::env::split_paths(&path).any(|directory| is_executable(&directory.join(program)))
}
