//! Translates `volumes`, `secrets` and `configs` into volumes, files, and directories to copy into the image.

use std::path::{Path, PathBuf};

use data_encoding::BASE64;

use super::literals::Literals;
use super::model::{FileSource, FileUse, Mount};
use super::translation::Translation;
use crate::app::{Content, Role, Volume};
use crate::error::Error;
use crate::names::Names;
use crate::notes::NoteKind;
use crate::project::{Entry, is_env_file, normalize, shown};

/// Directories that an image fills. A volume would hide their files, which Docker copies into it.
const DEPENDENCIES: [&str; 16] = [
    "node_modules",
    "vendor",
    "bundle",
    ".bundle",
    "gems",
    ".venv",
    "venv",
    "site-packages",
    "deps",
    "_build",
    "target",
    ".next",
    ".m2",
    ".gradle",
    ".cargo",
    "__pycache__",
];
/// A directory with one of these files has source code.
const MANIFESTS: [&str; 10] = [
    "package.json",
    "Gemfile",
    "manage.py",
    "requirements.txt",
    "pyproject.toml",
    "composer.json",
    "go.mod",
    "Cargo.toml",
    "mix.exs",
    "pom.xml",
];
/// Directories of a Machine into which nothing can be mounted.
const RESERVED: [&str; 4] = ["/.fly", "/dev", "/proc", "/sys"];
const SECRETS_DIRECTORY: &str = "/run/secrets";
/// Bounds for `[[files]]`, with room below those of a Machine. What exceeds them is copied into the image.
const MAX_FILES: usize = 100;
const MAX_BYTES: u64 = 512 << 10;
const MAX_DEPTH: usize = 8;

/// A path of the project, and its place in the Machine.
pub(super) struct Copied {
    pub(super) source: PathBuf,
    pub(super) target: PathBuf,
}

/// What the image has to provide.
#[derive(Default)]
pub(super) struct Mounted {
    /// Outer directories come first.
    pub(super) copies: Vec<Copied>,
    /// The places at which volumes and secrets hide parts of the copies.
    pub(super) hidden: Vec<PathBuf>,
}

struct Mounts<'t, 'a> {
    translation: &'t mut Translation<'a>,
    is_built: bool,
    /// The paths and names of all mounts, as far as the Compose file itself has them.
    literals: Literals,
    /// The key of the service that is being translated.
    key: &'static str,
    mounted: Mounted,
    volume_names: Names,
    file_bytes: u64,
}

pub(super) fn translate(translation: &mut Translation<'_>, is_built: bool) -> Result<Mounted, Error> {
    let Translation { compose, service, .. } = *translation;
    let of_service = ["volumes", "secrets", "configs"].map(|key| &translation.written()[key]);
    let of_project = ["secrets", "configs"].map(|key| compose.written_section(key));
    let mut mounts = Mounts {
        translation,
        is_built,
        literals: Literals::of(of_service.into_iter().chain(of_project)),
        key: "volumes",
        mounted: Mounted::default(),
        volume_names: Names::default(),
        file_bytes: 0,
    };
    let mut ordered: Vec<&Mount> = service.volumes.iter().collect();
    ordered.sort_by_key(|mount| Path::new(&mount.target));
    for mount in ordered {
        mounts.mount(mount)?;
    }
    mounts.key = "secrets";
    for used in &service.secrets {
        mounts.named_file("secret", used, compose.secrets.get(&used.source), SECRETS_DIRECTORY)?;
    }
    mounts.key = "configs";
    for used in &service.configs {
        mounts.named_file("config", used, compose.configs.get(&used.source), "/")?;
    }

    // The image of a database declares a volume, which Docker creates unasked.
    let app = &mounts.translation.app;
    if let Some(layout) = app.known.and_then(|known| known.layout)
        && app.role != Role::Once
        && !app.volumes.iter().any(|volume| mounts.has_data(Path::new(&volume.path)))
    {
        let volume = Volume { name: mounts.volume_names.volume("data"), path: layout.data.to_owned() };
        mounts.translation.app.volumes.push(volume);
    }
    Ok(mounts.mounted)
}

impl Mounts<'_, '_> {
    fn leave_out(&mut self, target: &Path, reason: &str) {
        self.translation.note(NoteKind::LeftOut, format!("the mount at {}: {reason}", target.display()));
    }

    /// Keeps the app's files out of commits if this path of the project comes from a variable.
    fn check_source(&mut self, source: &Path) {
        if !self.literals.has_project_path(self.translation.project, source) {
            self.translation.app.interpolated_keys.insert(self.key);
        }
    }

    /// The same for a path in the Machine.
    fn check_target(&mut self, target: &Path) {
        if !self.literals.has_guest_path(&["/", SECRETS_DIRECTORY], target) {
            self.translation.app.interpolated_keys.insert(self.key);
        }
    }

    fn hide(&mut self, target: PathBuf) {
        if self.mounted.copies.iter().any(|copy| target.starts_with(&copy.target)) {
            self.check_target(&target);
            self.mounted.hidden.push(target);
        }
    }

    /// Whether a database keeps its data at or below this place.
    fn has_data(&self, target: &Path) -> bool {
        let app = &self.translation.app;
        let Some(layout) = app.known.and_then(|known| known.layout) else { return false };
        match app.variable("PGDATA") {
            Some(moved) => Path::new(moved).starts_with(target),
            None => {
                Path::new(layout.data).starts_with(target) || target == Path::new(layout.data).join("data")
            }
        }
    }

    fn target(&mut self, written: &Path) -> Option<PathBuf> {
        let target = normalize(&Path::new("/").join(written));
        if target.parent().is_none() || RESERVED.iter().any(|tree| target.starts_with(tree)) {
            self.leave_out(&target, "a Machine has its own files there");
            return None;
        }
        Some(target)
    }

    fn mount(&mut self, mount: &Mount) -> Result<(), Error> {
        let Some(target) = self.target(mount.target.as_ref()) else { return Ok(()) };
        let is_dependencies =
            target.file_name().is_some_and(|name| DEPENDENCIES.iter().any(|known| name == *known));
        match (mount.kind.as_str(), mount.source.as_deref()) {
            ("bind", Some(_)) if self.has_data(&target) => {
                self.add_volume("data", &target);
                self.translation
                    .note(NoteKind::Guessed, format!("{} is a new, empty volume", target.display()));
            }
            ("bind", Some(source)) => self.bind(source, target)?,
            ("volume", _) if is_dependencies => {
                self.leave_out(&target, "a volume would hide the image's dependencies");
                self.hide(target);
            }
            ("volume", Some(name)) => {
                self.named_volume(name, mount, &target);
                self.hide(target);
            }
            ("volume", None) if self.has_data(&target) => self.add_volume("data", &target),
            ("volume", None) => {
                self.leave_out(&target, "the volume has no name, so the image's files stay there");
                self.hide(target);
            }
            (kind, _) => self.leave_out(&target, &format!("the type {kind} has no translation")),
        }
        Ok(())
    }

    fn named_volume(&mut self, name: &str, mount: &Mount, target: &Path) {
        let Translation { compose, name: service, .. } = *self.translation;
        if self.translation.app.role == Role::Once {
            return self.leave_out(target, "a release command has no volumes");
        }
        self.add_volume(name, target);

        let uses_it = |other: &Mount| other.kind == "volume" && other.source.as_deref() == Some(name);
        let others = compose
            .services
            .iter()
            .filter(|(other, used)| *other != service && used.volumes.iter().any(uses_it));
        let others: Vec<_> = others.map(|(other, _)| other.as_str()).collect();
        if !others.is_empty() {
            let text = format!(
                "the volume {name} is not shared with {}: each Machine has its own",
                others.join(", ")
            );
            self.translation.note(NoteKind::LeftOut, text);
        }
        let has_options =
            |key: &&str| compose.volumes.get(name).is_some_and(|volume| !volume[*key].is_null());
        if ["external", "driver_opts"].iter().any(has_options) || !mount.volume["subpath"].is_null() {
            self.translation
                .note(NoteKind::LeftOut, format!("the options of the volume {name}, which is new and empty"));
        } else if self.translation.app.known.is_none() {
            let text =
                format!("the volume {name} starts empty, without the image's files at {}", target.display());
            self.translation.note(NoteKind::Guessed, text);
        }
    }

    fn add_volume(&mut self, name: &str, target: &Path) {
        self.check_target(target);
        // Any name will do, so one from a variable need not keep the app out of commits.
        let is_literal = self.literals.has_project_path(self.translation.project, Path::new(name));
        let name = self.volume_names.volume(if is_literal { name } else { "data" });
        let volume = Volume { name, path: shown(target) };
        self.translation.app.volumes.push(volume);
    }

    fn bind(&mut self, written: &str, target: PathBuf) -> Result<(), Error> {
        let project = self.translation.project;
        let Some(source) = project.inside(written) else {
            self.leave_out(&target, &format!("{written} is outside the project"));
            if written.ends_with("docker.sock") {
                let text =
                    "needs the Docker engine, which a Machine does not have; remove it from skein.toml";
                self.translation.note(NoteKind::Edit, text);
            }
            return Ok(());
        };
        match project.entry(&source) {
            Entry::Unusable => {
                self.leave_out(&target, &format!("{} is no readable file of the project", shown(&source)))
            }
            Entry::Missing
                if source.extension().is_some()
                    || is_env_file(&source)
                    || self.translation.app.role == Role::Once =>
            {
                self.leave_out(&target, &format!("{} does not exist", shown(&source)));
            }
            // Docker creates the directory, and the service fills it.
            Entry::Missing => {
                self.add_volume(&shown(&source), &target);
                let text =
                    format!("{} does not exist, so {} is an empty volume", shown(&source), target.display());
                self.translation.note(NoteKind::Guessed, text);
            }
            Entry::File { .. } => self.files_or_copy(source, target)?,
            Entry::Directory { names } => {
                let working_dir = self.translation.service.working_dir.as_deref().map(Path::new);
                let is_source = source.as_os_str().is_empty()
                    || names.iter().any(|name| MANIFESTS.contains(&name.as_str()))
                    || working_dir.is_some_and(|directory| directory.starts_with(&target));
                let is_server = self.translation.app.known.is_some();
                if names.iter().all(|name| [".keep", ".gitkeep", ".gitignore"].contains(&name.as_str()))
                    && self.translation.app.role != Role::Once
                {
                    self.add_volume(&shown(&source), &target);
                    let text =
                        format!("{} is empty, so {} is an empty volume", shown(&source), target.display());
                    self.translation.note(NoteKind::Guessed, text);
                } else if !is_server && (is_source || self.is_built) {
                    self.translation.app.is_own = true;
                    self.copy(source, target)?;
                } else {
                    self.files_or_copy(source, target)?;
                }
            }
        }
        Ok(())
    }

    fn named_file(
        &mut self,
        kind: &str,
        used: &FileUse,
        source: Option<&FileSource>,
        directory: &str,
    ) -> Result<(), Error> {
        let written = Path::new(directory).join(used.target.as_ref().unwrap_or(&used.source));
        let Some(target) = self.target(&written) else { return Ok(()) };
        match source.and_then(|source| source.file.as_deref()) {
            Some(file)
                if self
                    .translation
                    .project
                    .inside(file)
                    .is_none_or(|path| self.translation.project.has(path)) =>
            {
                self.bind(file, target)?;
            }
            Some(_) | None => {
                self.leave_out(&target, &format!("the {kind} {} is no existing file", used.source))
            }
        }
        Ok(())
    }

    fn files_or_copy(&mut self, source: PathBuf, target: PathBuf) -> Result<(), Error> {
        let mut files = Vec::new();
        let mut bytes = self.file_bytes;
        if !self.list(&source, &target, 0, &mut files, &mut bytes) {
            return self.copy(source, target);
        }
        self.file_bytes = bytes;
        self.check_source(&source);
        self.check_target(&target);
        if files.iter().all(|file| file.source != source) {
            let text = format!(
                "gets today's files of {} at {}; writes there do not last",
                shown(&source),
                target.display()
            );
            self.translation.note(NoteKind::Guessed, text);
        }
        for file in files {
            if is_env_file(&file.source) {
                self.env_file(&file)?;
            } else {
                self.translation.scan(&file.source);
                self.translation.app.files.insert(shown(&file.target), Content::Local(file.source));
            }
        }
        Ok(())
    }

    /// Adds the files at or below a path. Returns `false` if they are too many or too large.
    fn list(
        &mut self,
        source: &Path,
        target: &Path,
        depth: usize,
        files: &mut Vec<Copied>,
        total: &mut u64,
    ) -> bool {
        match self.translation.project.entry(source) {
            Entry::File { bytes } => {
                *total += bytes;
                files.push(Copied { source: source.to_owned(), target: target.to_owned() });
                *total <= MAX_BYTES && files.len() + self.translation.app.files.len() <= MAX_FILES
            }
            Entry::Directory { names } => {
                depth < MAX_DEPTH
                    && names.iter().all(|name| {
                        self.list(&source.join(name), &target.join(name), depth + 1, files, total)
                    })
            }
            Entry::Missing | Entry::Unusable => {
                self.leave_out(target, &format!("{} is no readable file of the project", shown(source)));
                true
            }
        }
    }

    fn copy(&mut self, source: PathBuf, target: PathBuf) -> Result<(), Error> {
        self.check_source(&source);
        self.check_target(&target);
        for file in self.translation.project.env_files(&source) {
            let file = Copied { target: target.join(file.file_name().unwrap_or_default()), source: file };
            self.env_file(&file)?;
            self.mounted.hidden.push(file.target);
        }
        self.mounted.copies.push(Copied { source, target });
        Ok(())
    }

    /// Passes a `.env` file as a secret, without the addresses that are withheld.
    fn env_file(&mut self, file: &Copied) -> Result<(), Error> {
        let Translation { project, hosts, app, notes, .. } = &mut *self.translation;
        let text = project.read(&file.source)?.unwrap_or_default();
        let text = hosts.rewrite_env_file(&app.name, &shown(&file.source), &text, notes);
        let secret = format!("ENV_FILE_{}", app.files.len() + 1);
        app.secrets.insert(secret.clone(), BASE64.encode(format!("{text}\n").as_bytes()));
        app.files.insert(shown(&file.target), Content::Secret(secret));
        for (name, value) in text.lines().filter_map(|line| line.split_once('=')) {
            self.translation.record_calls(name, value, |_| false);
        }
        Ok(())
    }
}
