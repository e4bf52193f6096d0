//! Translates `image` and `build`. What a Machine can't mount is added to a copy of the Dockerfile.

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};

use super::literals::{self, Literals};
use super::model;
use super::mounts::{Copied, Mounted};
use super::translation::Translation;
use crate::app::{self, Build, CONTEXT_KEY, Ignore, Origin};
use crate::clients;
use crate::dockerfile::{Dockerfile, is_plain};
use crate::error::Error;
use crate::notes::NoteKind;
use crate::project::{Entry, relative, shown};

/// The image of a service, before anything is added to it.
pub(super) struct Base {
    pub(super) dockerfile: Dockerfile,
    /// `None` for an image that is pulled.
    pub(super) context: Option<PathBuf>,
    /// `None` unless the Dockerfile is a file of the project.
    path: Option<PathBuf>,
}

pub(super) fn base(translation: &mut Translation<'_>) -> Result<Base, Error> {
    let Translation { project, service, .. } = *translation;
    let Some(build) = &service.build else {
        let image = service
            .image
            .as_deref()
            .ok_or_else(|| translation.refusal("it has no `image` and no `build`"))?;
        if !is_plain(image)
            || image.contains(' ')
            || image.ends_with(':')
            || image.starts_with([':', '/', '.'])
        {
            return Err(
                translation.refusal(format!("{image:?} is no name of an image; are its variables set?"))
            );
        }
        translation.check_literal("image", image);
        return Ok(Base { dockerfile: Dockerfile::of_image(image), context: None, path: None });
    };

    let is_directory = |path: &PathBuf| matches!(project.entry(path), Entry::Directory { .. });
    let context = project.inside(&build.context).filter(is_directory).ok_or_else(|| {
        translation.refusal(format!(
            "its build context {} is no directory of the project; launch a directory that contains it, with --file",
            build.context
        ))
    })?;
    if !Literals::of([&translation.written()["build"]]).has_project_path(project, &context) {
        translation.app.interpolated_keys.insert(CONTEXT_KEY);
    }
    if let Some(stage) = target(build) {
        translation.check_literal("build.target", stage);
    }

    let (path, text) = match &build.dockerfile_inline {
        Some(text) => {
            translation.check_literal("build.dockerfile_inline", text);
            (None, text.clone())
        }
        None => {
            let name = build.dockerfile.as_deref().unwrap_or("Dockerfile");
            if name != "Dockerfile" {
                translation.check_literal("build.dockerfile", name);
            }
            let is_file = |path: &PathBuf| matches!(project.entry(path), Entry::File { .. });
            // Docker also takes the usual name in lower case.
            let names = [name].into_iter().chain((name == "Dockerfile").then_some("dockerfile"));
            let path = names.filter_map(|name| project.inside(context.join(name))).find(is_file).ok_or_else(
                || {
                    translation.refusal(format!(
                        "its Dockerfile {} is no file of the project",
                        shown(&context.join(name))
                    ))
                },
            )?;
            let text = project.read(&path)?.unwrap_or_default();
            (Some(path), text)
        }
    };
    let name = path.as_deref().unwrap_or(Path::new("dockerfile_inline"));
    let dockerfile = Dockerfile::parse(name, &text, target(build))?;
    Ok(Base { dockerfile, context: Some(context), path })
}

fn target(build: &model::Build) -> Option<&str> {
    build.target.as_deref().filter(|name| !name.is_empty())
}

/// Sets the app's origin and directory.
pub(super) fn finish(translation: &mut Translation<'_>, base: Base, mounted: &Mounted) -> Result<(), Error> {
    let Translation { project, service, .. } = *translation;
    let copies = usable_copies(translation, &base, mounted);
    let working_dir = service.working_dir.as_deref().filter(|directory| !directory.is_empty());
    if let Some(directory) = working_dir {
        if !is_plain(directory) {
            return Err(translation.refusal("`working_dir` has characters that a Dockerfile would interpret"));
        }
        translation.check_literal("working_dir", directory);
    }
    if base.context.is_none() && copies.is_empty() && working_dir.is_none() {
        translation.app.origin = Origin::Image(base.dockerfile.base);
        return Ok(());
    }

    // The build context has to contain all that is copied.
    let context = base.context.clone().unwrap_or_default();
    let contains_all = |directory: &&Path| copies.iter().all(|copy| copy.source.starts_with(directory));
    let directory = context.ancestors().find(contains_all).unwrap_or(Path::new("")).to_owned();
    let below = relative(&directory, &context);

    let dockerfile = match &base.path {
        Some(path) if copies.is_empty() && working_dir.is_none() => app::Dockerfile::Existing {
            path: path.clone(),
            target: service.build.as_ref().and_then(target).map(str::to_owned),
        },
        Some(_) | None => {
            let text = base.dockerfile.text_for_context(&below)
                + &additions(&base, &directory, &copies, working_dir);
            app::Dockerfile::Generated { text }
        }
    };
    for Copied { source, target } in &copies {
        let text = format!(
            "the image gets a copy of {} at {}; changes need a deploy, and writes do not last",
            shown(source),
            target.display()
        );
        translation.note(NoteKind::Guessed, text);
    }

    translation.app.is_own |= base.context.is_some() && translation.app.known.is_none();
    translation.app.ignore = ignore(translation, &base, &directory, &copies, mounted)?;
    translation.app.origin = Origin::Build(Build { dockerfile, args: build_args(translation) });
    translation.app.directory = directory;
    scan_proxy_configuration(translation, &base);
    if translation.app.is_own && translation.compose.services.len() > 1 {
        for code in base.context.iter().chain(copies.iter().map(|copy| &copy.source)) {
            if matches!(project.entry(code), Entry::Directory { .. }) {
                clients::check(project, code, &translation.app.name, translation.notes)?;
            }
        }
    }
    Ok(())
}

/// A reverse proxy often has the addresses of other services only in a file that its Dockerfile copies.
fn scan_proxy_configuration(translation: &mut Translation<'_>, base: &Base) {
    let is_proxy =
        ["nginx", "httpd", "caddy", "haproxy"].iter().any(|name| base.dockerfile.base.contains(name));
    if let Some(context) = &base.context
        && let Entry::Directory { names } = translation.project.entry(context)
        && is_proxy
    {
        for name in
            names.iter().filter(|name| ["conf", ".cfg", "Caddyfile"].iter().any(|part| name.contains(part)))
        {
            translation.scan(&context.join(name));
        }
    }
}

fn usable_copies<'m>(
    translation: &mut Translation<'_>,
    base: &Base,
    mounted: &'m Mounted,
) -> Vec<&'m Copied> {
    let context = base.context.clone().unwrap_or_default();
    let can_widen =
        !base.dockerfile.mounts_context && is_plain(&shown(&context)) && !shown(&context).contains(' ');
    let mut usable = Vec::new();
    for copy in &mounted.copies {
        let reason = if !is_plain(&shown(&copy.source)) || !is_plain(&shown(&copy.target)) {
            "its path has characters that a Dockerfile would interpret"
        } else if !copy.source.starts_with(&context) && !can_widen {
            "its source is outside the build context"
        } else {
            usable.push(copy);
            continue;
        };
        translation.note(NoteKind::LeftOut, format!("the mount at {}: {reason}", copy.target.display()));
    }
    usable
}

/// The instructions that stand for the service's mounts and its `working_dir`. All paths are plain.
fn additions(base: &Base, directory: &Path, copies: &[&Copied], working_dir: Option<&str>) -> String {
    // Under Docker the app can usually write to its mounted source.
    let owner = base.dockerfile.user.as_deref().filter(|user| !user.contains(char::is_whitespace));
    let chown = owner.map(|user| format!("--chown={user} ")).unwrap_or_default();
    let mut text =
        "\n\n# Added by `skein launch`, for the mounts and the working directory of the service.\n"
            .to_owned();
    for Copied { source, target } in copies {
        text +=
            &format!("COPY {chown}[\"{}\", \"{}\"]\n", shown(&relative(directory, source)), target.display());
    }
    if let Some(working_dir) = working_dir {
        text += &format!("WORKDIR {working_dir}\n");
    }
    text
}

fn build_args(translation: &mut Translation<'_>) -> BTreeMap<String, String> {
    let mut args = BTreeMap::new();
    let Some(build) = &translation.service.build else { return args };
    for (name, value) in build.args.iter().filter_map(|(name, value)| Some((name, value.as_ref()?))) {
        if !literals::has_variable(&translation.written()["build"]["args"], name, value) {
            translation.app.interpolated_keys.insert("build.args");
        }
        args.insert(name.clone(), translation.rewrite(&format!("the build argument {name}"), name, value));
    }
    for key in build.other.keys().filter(|key| !key.starts_with("x-")) {
        translation.note(NoteKind::LeftOut, format!("no translation for `build.{key}`"));
    }
    args
}

/// What stays out of the image, whose build context is `directory`.
fn ignore(
    translation: &mut Translation<'_>,
    base: &Base,
    directory: &Path,
    copies: &[&Copied],
    mounted: &Mounted,
) -> Result<Ignore, Error> {
    let Translation { project, hosts, .. } = *translation;
    let context = base.context.as_deref().unwrap_or(directory);
    let of_dockerfile =
        base.path.as_ref().map(|path| project.read(path.with_added_extension("dockerignore")));
    let of_dockerfile = of_dockerfile.transpose()?.flatten();
    let is_found = of_dockerfile.is_none() && context == directory;
    let patterns = match of_dockerfile {
        Some(patterns) => patterns,
        None => project.read(context.join(".dockerignore"))?.unwrap_or_default(),
    };
    if !copies.is_empty() && !patterns.trim().is_empty() {
        translation.note(
            NoteKind::Guessed,
            "what .dockerignore names is also missing from the copies of its mounts",
        );
    }

    let mut paths = Vec::new();
    for hidden in &mounted.hidden {
        let sources =
            copies.iter().filter_map(|copy| Some(copy.source.join(hidden.strip_prefix(&copy.target).ok()?)));
        paths.extend(sources);
    }
    // The Dockerfile may copy a `.env` file, from which the app would take what is withheld.
    for file in base.context.iter().flat_map(|context| project.env_files(context)) {
        let text = project.read(&file)?.unwrap_or_default();
        let variables = text
            .lines()
            .filter(|line| !line.trim_start().starts_with('#'))
            .filter_map(|line| line.split_once('='));
        let outside: BTreeSet<_> = variables.flat_map(|(name, value)| hosts.outside(name, value)).collect();
        if !outside.is_empty() && !paths.contains(&file) {
            let text = format!(
                "{} names {}, so it stays out of the image; `env_file` would pass its other values",
                shown(&file),
                Vec::from_iter(outside).join(", ")
            );
            translation.note(NoteKind::Withheld, text);
            paths.push(file);
        }
    }
    let paths = paths.iter().map(|path| relative(directory, path)).filter(|path| is_plain(&shown(path)));
    Ok(Ignore {
        inherited: move_patterns(&patterns, &relative(directory, context)),
        is_found,
        paths: paths.collect(),
    })
}

/// The patterns of an ignore file, for a context in which their directory is at `below`.
fn move_patterns(patterns: &str, below: &Path) -> String {
    if below.as_os_str().is_empty() {
        return patterns.to_owned();
    }
    let lines = patterns.lines().map(str::trim).filter(|line| !line.is_empty() && !line.starts_with('#'));
    let moved = lines.map(|line| {
        let (negation, pattern) = line.strip_prefix('!').map_or(("", line), |pattern| ("!", pattern));
        format!("{negation}{}/{}\n", below.display(), pattern.trim_start_matches('/'))
    });
    moved.collect()
}
