//! Finds the command of an app in its `Dockerfile`, `Procfile` or `package.json`, if its `fly.toml` has none.

use std::fs;
use std::path::{Path, PathBuf};

use fly_toml::split_words;

/// A command, and the file that contains it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct AppCommand {
    /// The program and its arguments.
    pub(super) words: Vec<String>,
    pub(super) file: PathBuf,
}

/// Finds the command of the app in `folder`; `None` when no file has one. Skips a `Dockerfile` command whose program
/// exists only in the image.
pub(super) fn find(folder: &Path, dockerfile: Option<&str>) -> Option<AppCommand> {
    type Reader = fn(&str, &Path) -> Option<Vec<String>>;
    let readers: [(&str, Reader); 3] = [
        (dockerfile.unwrap_or("Dockerfile"), parse_dockerfile),
        ("Procfile", |text, _| parse_procfile(text)),
        ("package.json", |text, _| parse_package_json(text)),
    ];
    readers.into_iter().find_map(|(name, read)| {
        let text = fs::read_to_string(folder.join(name)).ok()?;
        Some(AppCommand { words: read(&text, folder)?, file: name.into() })
    })
}

/// `ENTRYPOINT` and `CMD` of the last stage.
fn parse_dockerfile(text: &str, folder: &Path) -> Option<Vec<String>> {
    let (mut entrypoint, mut command, mut workdir) = (None, None, String::new());
    for line in logical_lines(text) {
        let (instruction, arguments) = line.split_once(char::is_whitespace).unwrap_or((&line, ""));
        let arguments = arguments.trim();
        match instruction.to_ascii_uppercase().as_str() {
            "FROM" => (entrypoint, command) = (None, None),
            "WORKDIR" => workdir = arguments.trim_end_matches('/').to_owned(),
            "ENTRYPOINT" => entrypoint = Some(words(arguments)),
            "CMD" => command = Some(words(arguments)),
            _ => {}
        }
    }
    let line = [entrypoint.unwrap_or_default(), command.unwrap_or_default()].concat();
    // Paths in the image's working directory correspond to the project's directory.
    let local = |word: &String| match word.strip_prefix(&workdir).and_then(|rest| rest.strip_prefix('/')) {
        Some(rest) if !workdir.is_empty() && folder.join(rest).exists() => format!("./{rest}"),
        Some(_) | None => word.clone(),
    };
    let mut line: Vec<String> = line.iter().map(local).collect();
    let program = line.first_mut().filter(|program| !program.is_empty())?;
    if !program.contains('/') && folder.join(&program).is_file() {
        // The image has the program in its `PATH`; here it is a file in the project's directory.
        *program = format!("./{program}");
    }
    let is_missing = program.contains('/') && !folder.join(program).exists();
    (!is_missing).then_some(line)
}

/// Returns the lines without comments. Joins a line that ends in a backslash with the next one.
fn logical_lines(text: &str) -> Vec<String> {
    let mut lines: Vec<String> = Vec::new();
    let mut is_continued = false;
    for line in text.lines().map(str::trim).filter(|line| !line.is_empty() && !line.starts_with('#')) {
        let (part, continues) = line.strip_suffix('\\').map_or((line, false), |part| (part, true));
        match lines.last_mut().filter(|_| is_continued) {
            Some(last) => last.push_str(part),
            None => lines.push(part.to_owned()),
        }
        is_continued = continues;
    }
    lines
}

/// Parses the exec form, which is a JSON array, or the shell form.
fn words(text: &str) -> Vec<String> {
    serde_json::from_str(text).unwrap_or_else(|_| shell(text))
}

/// The command of the process type `web`, or of the only type.
fn parse_procfile(text: &str) -> Option<Vec<String>> {
    let lines = text.lines().filter(|line| !line.trim_start().starts_with('#'));
    let types: Vec<(&str, &str)> = lines.filter_map(|line| line.split_once(':')).collect();
    let web = types
        .iter()
        .find(|(name, _)| name.trim() == "web")
        .or_else(|| types.first().filter(|_| types.len() == 1));
    web.map(|(_, line)| shell(line.trim())).filter(|words| !words.is_empty())
}

/// The `start` script.
fn parse_package_json(text: &str) -> Option<Vec<String>> {
    let package: serde_json::Value = serde_json::from_str(text.trim_start_matches('\u{feff}')).ok()?;
    let start = package.get("scripts")?.get("start")?.as_str()?;
    Some(shell(start)).filter(|words| !words.is_empty())
}

/// Splits a line into words, or wraps it in a shell if it uses shell syntax. Without a shell in between, signals reach
/// the app's own process.
fn shell(line: &str) -> Vec<String> {
    let plain = !line.contains(|c| "$&|;<>()*?~`\n".contains(c));
    let words = split_words(line).unwrap_or_default();
    let assigns = words.first().is_some_and(|word| word.contains('='));
    if plain && !assigns {
        return words;
    }
    ["/bin/sh", "-c", line].map(str::to_owned).into()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn find_in_files(files: &[(&str, &str)]) -> Option<(String, String)> {
        let dir = tempfile::tempdir().unwrap();
        for (name, text) in files {
            let path = dir.path().join(name);
            fs::create_dir_all(path.parent().unwrap()).unwrap();
            fs::write(path, text).unwrap();
        }
        let AppCommand { words, file } = find(dir.path(), None)?;
        Some((words.join("|"), file.display().to_string()))
    }

    fn command(files: &[(&str, &str)]) -> Option<String> {
        find_in_files(files).map(|(words, _)| words)
    }

    #[test]
    fn a_dockerfile_is_read_as_docker_reads_it() {
        let dockerfile_command = |text| command(&[("Dockerfile", text), ("bin/start", "")]);
        assert_eq!(
            dockerfile_command("FROM node\nCMD [\"node\", \"server.js\"]\n").unwrap(),
            "node|server.js"
        );
        assert_eq!(dockerfile_command("from x\r\ncmd npm run start\r\n").unwrap(), "npm|run|start");
        assert_eq!(dockerfile_command("FROM a\nCMD [\"old\"]\nFROM b\nENTRYPOINT [\"gunicorn\"]\nCMD [\"-b\", \\\n# x\n\"[::]:80\"]\n").unwrap(), "gunicorn|-b|[::]:80");
        assert_eq!(
            dockerfile_command("FROM a\nWORKDIR /app/\nENTRYPOINT [\"/app/bin/start\"]\nCMD [\"x\"]")
                .unwrap(),
            "./bin/start|x"
        );
        assert_eq!(
            dockerfile_command("FROM a\nCMD exec gunicorn -b :$PORT app:app").unwrap(),
            "/bin/sh|-c|exec gunicorn -b :$PORT app:app"
        );
        assert_eq!(dockerfile_command("FROM a\nCMD [\"/usr/local/bin/only-in-the-image\"]"), None);
        assert_eq!(dockerfile_command("FROM a\nRUN make\n"), None);
        let built = [("Dockerfile", "FROM a\nCMD [\"run-app\"]"), ("run-app", "")];
        assert_eq!(command(&built).unwrap(), "./run-app");
    }

    #[test]
    fn first_file_with_a_command_is_used() {
        let package = ("package.json", r#"{"scripts": {"start": "NODE_ENV=production node ."}}"#);
        let procfile = ("Procfile", "worker: python work.py\nweb: gunicorn app:app --bind 0.0.0.0:8080\n");
        assert_eq!(command(&[package]).unwrap(), "/bin/sh|-c|NODE_ENV=production node .");
        assert_eq!(
            find_in_files(&[package, procfile]).unwrap(),
            ("gunicorn|app:app|--bind|0.0.0.0:8080".into(), "Procfile".into())
        );
        assert_eq!(find_in_files(&[("Dockerfile", "FROM a"), procfile]).unwrap().1, "Procfile");
        assert_eq!(command(&[("Procfile", "a: x\nb: y\n")]), None);
        assert_eq!(command(&[("package.json", "{}")]), None);
        assert_eq!(command(&[]), None);
    }
}
