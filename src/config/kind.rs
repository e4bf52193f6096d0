//! Recognizes the files that users pass to `-c` besides the configuration of an app.

use std::path::Path;

use fly_toml::Format;

use crate::text;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum FileKind {
    /// Also each file that can't be read, so that the reader of configurations reports it.
    App,
    Scenario,
    Compose,
}

impl FileKind {
    pub(crate) fn of(path: &Path) -> Self {
        // A pipe can be read only once.
        if !path.is_file() {
            return Self::App;
        }
        match text::read_file(path) {
            Ok(Some(text)) => Self::of_text(path, &text),
            Ok(None) | Err(_) => Self::App,
        }
    }

    /// Looks at single lines, so that a file with a mistake in its syntax still gets the right reader.
    fn of_text(path: &Path, text: &str) -> Self {
        match Format::of(path) {
            Format::Toml if is_scenario(text) => Self::Scenario,
            Format::Yaml if is_compose(path, text) => Self::Compose,
            Format::Toml | Format::Yaml | Format::Json => Self::App,
        }
    }

    /// # Errors
    /// With the command that takes the file, unless it is the configuration of an app.
    pub(crate) fn require_app(path: &Path) -> anyhow::Result<()> {
        let file = fly_toml::quote_word(&path.display().to_string());
        match Self::of(path) {
            Self::App => Ok(()),
            Self::Scenario => anyhow::bail!(
                "{file} is a scenario, which `skein up {file}` starts; here, name the fly.toml of one of its apps"
            ),
            Self::Compose => anyhow::bail!(
                "{file} is a Compose file; run `skein launch` in its directory, which writes a fly.toml for each service"
            ),
        }
    }
}

/// In a `fly.toml`, `app` is a string. In a scenario it is a list, or missing.
fn is_scenario(text: &str) -> bool {
    let lines = || text.lines().map(|line| line.replace([' ', '\t'], ""));
    let top = || lines().take_while(|line| !line.starts_with('['));
    if top().any(|line| line.starts_with("app=\"") || line.starts_with("app='")) {
        return false;
    }
    top().any(|line| line.starts_with("title=") || line.starts_with("app=["))
        || lines().any(|line| line.starts_with("[[app]]"))
}

/// A `fly.yaml` has `services` too, but with neither `image` nor `build` in them.
fn is_compose(path: &Path, text: &str) -> bool {
    if text.lines().any(|line| line.starts_with("app:")) {
        return false;
    }
    let is_named_so = path.file_name().is_some_and(|name| name.to_string_lossy().contains("compose"));
    let services = text.lines().skip_while(|line| !line.starts_with("services:")).skip(1);
    let mut services =
        services.take_while(|line| !line.starts_with(char::is_alphabetic)).map(str::trim_start);
    is_named_so || services.any(|line| line.starts_with("image:") || line.starts_with("build:"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn kind_follows_from_the_keys_at_the_top_also_with_a_mistake_in_the_file() {
        for (name, text, kind) in [
            ("a.toml", "title = \"Shop\"\n[[load]]\napp = \"web\"\n", FileKind::Scenario),
            ("a.toml", "app = [{ config = \"fly.toml\" }\n", FileKind::Scenario),
            ("a.toml", "# x\r\n[[ app ]]\r\nconfig = \"fly.toml\"\r\n", FileKind::Scenario),
            ("fly.toml", "title = \"unknown key\"\napp = \"shop\"\n", FileKind::App),
            ("fly.toml", "[env]\ntitle = \"Shop\"\n[processes]\napp = \"serve\"\n", FileKind::App),
            ("docker-compose.yml", "include: [a.yml]\n", FileKind::Compose),
            ("stack.yaml", "services:\n\n  db:\n    image: postgres\n", FileKind::Compose),
            ("fly.yaml", "services:\n  - internal_port: 80\nbuild:\n  image: shop\n", FileKind::App),
            ("composer.yaml", "app: composer\n", FileKind::App),
        ] {
            assert_eq!(FileKind::of_text(Path::new(name), text), kind, "{text}");
        }
    }
}
