//! Projects in temporary directories.

use std::fs;
use std::os::unix::fs::PermissionsExt as _;

use fly_toml::Format;

use super::*;

/// Reads a project. The first file is its configuration, and files that begin with `#!` are executable. In the result,
/// `@` stands for the directory.
fn try_read(files: &[(&str, &str)], command: &[&str]) -> Result<Project, String> {
    let dir = tempfile::tempdir().unwrap();
    for (name, text) in files {
        let path = dir.path().join(name);
        fs::create_dir_all(path.parent().unwrap()).unwrap();
        fs::write(&path, text).unwrap();
        let mode = if text.starts_with("#!") { 0o755 } else { 0o644 };
        fs::set_permissions(path, fs::Permissions::from_mode(mode)).unwrap();
    }
    let file = skein_app_config::load(files[0].1, Format::Toml).config.unwrap();
    let command: Vec<String> = command.iter().map(|word| (*word).to_owned()).collect();
    let sources = Sources {
        directory: dir.path(),
        config: Path::new(files[0].0),
        file: &file,
        command: &command,
        build_args: &Default::default(),
    };
    let mut project = Project::read(sources).map_err(|error| format!("{error:#}"))?;
    let shorten = |text: &str| text.replace(dir.path().to_str().unwrap(), "@");
    let Project { commands, env, notes, .. } = &mut project;
    for text in commands.values_mut().flatten().chain(env.values_mut()).chain(notes) {
        *text = shorten(text);
    }
    project.directory = shorten(project.directory.to_str().unwrap()).into();
    Ok(project)
}

fn read(files: &[(&str, &str)]) -> Project {
    try_read(files, &[]).unwrap()
}

fn command(files: &[(&str, &str)]) -> String {
    read(&[&[APP], files].concat()).commands["app"].join("|")
}

#[track_caller]
fn assert_says(project: &Project, text: &str) {
    assert!(project.notes.iter().any(|note| note.contains(text)), "{:#?}", project.notes);
}

const APP: (&str, &str) = ("fly.toml", "app = \"shop\"\n");
const SCRIPT: &str = "#!/bin/sh\n";

#[test]
fn command_of_a_dockerfile_uses_the_files_of_the_project() {
    for (dockerfile, expected) in [
        ("FROM node\nCMD [\"node\", \"server.js\"]\n", "node|server.js"),
        ("\u{feff}from x\r\ncmd npm run start\r\n", "npm|run|start"),
        (
            "FROM a\nCMD [\"old\"]\nFROM b\nENTRYPOINT [\"gunicorn\"]\nCMD [\"-b\", \\\n# x\n\"[::]:80\"]\n",
            "gunicorn|-b|[::]:80",
        ),
        ("FROM a\nWORKDIR /app/\nENTRYPOINT [\"/app/bin/start\"]\nCMD [\"x\"]", "./bin/start|x"),
        ("FROM a\nCMD exec gunicorn -b :$PORT app:app", "/bin/sh|-c|exec gunicorn -b :$PORT app:app"),
        ("FROM a\nCMD exec gunicorn app:app", "/bin/sh|-c|exec gunicorn app:app"),
        ("FROM a\nENTRYPOINT node a.js\nCMD [\"ignored\"]", "node|a.js"),
        ("FROM a\nCMD [\"run-app\"]", "./run-app"),
        ("FROM a\nCOPY bin/start /usr/local/bin/\nCMD [\"start\"]", "./bin/start"),
        ("FROM a\nCOPY bin/start /boot.sh\nCMD [\"/boot.sh\", \"/api\"]", "./bin/start|/api"),
        (
            "FROM a\nWORKDIR /app\nCMD /app/bin/start && /app/run-app --x=/app/bin",
            "/bin/sh|-c|@/bin/start && @/run-app --x=@/bin",
        ),
        ("FROM a\nENTRYPOINT [\"/usr/local/only/tini\", \"--\"]\nCMD [\"node\", \"a.js\"]", "node|a.js"),
    ] {
        assert_eq!(command(&[("Dockerfile", dockerfile), ("bin/start", SCRIPT), ("run-app", "")]), expected);
    }
}

#[test]
fn first_file_with_a_command_is_used_and_what_is_passed_over_is_named() {
    let package = ("package.json", r#"{"scripts": {"start": "NODE_ENV=production node ."}}"#);
    let procfile =
        ("Procfile", "\u{feff}web: gunicorn app:app\r\nrelease: ./migrate\r\nworker: python work.py\r\n");
    let dockerfile = ("Dockerfile", "FROM a\nENV A=1\nCMD [\"/usr/local/bin/only-in-the-image\"]");
    assert_eq!(command(&[package]), "/bin/sh|-c|NODE_ENV=production node .");
    assert_eq!(command(&[("Procfile", "release: a\nbot: b\n")]), "b");
    let project = read(&[APP, dockerfile, package, procfile]);
    assert_eq!(
        (project.commands["app"].join("|").as_str(), project.env["A"].as_str()),
        ("gunicorn|app:app", "1")
    );
    for text in
        ["there is no /usr/local/bin/only-in-the-image", "`release:`", "`worker:`", "as Procfile says"]
    {
        assert_says(&project, text);
    }
    for (file, expected) in [
        (dockerfile, "only-in-the-image"),
        (("Dockerfile", "FROM a\nENV A=\"\nCMD x"), "Dockerfile is left out"),
        (("Procfile", "a: x\nb: y\n"), "there is no command"),
        (("package.json", "{}"), "there is no command"),
        (("package.json", "{"), "read package.json"),
    ] {
        let error = try_read(&[APP, file], &[]).unwrap_err();
        assert!(error.contains(expected), "{error}");
    }
}

#[test]
fn rails_app_gets_the_variables_the_entry_point_and_the_signal_of_its_image() {
    let config = "app = \"shop\"\n[env]\nLEVEL = \"debug\"\n[deploy]\nrelease_command = \"/rails/bin/rails db:prepare\"\n\
                  [processes]\napp = \"./bin/rails server --pid /rails/tmp/pid\"\n[[mounts]]\nsource = \"d\"\ndestination = \"/var/d\"\n";
    let dockerfile = "FROM ruby AS base\nWORKDIR /rails\nRUN gem update\n\
        ENV RAILS_ENV=production LEVEL=info BUNDLE_DEPLOYMENT=1 BUNDLE_PATH=/usr/local/only/bundle HOME=/rails \\\n\
            PATH=/tools/bin:$PATH TOOLS=/tools ROOT=/shop DATA=/var/d/x LIBS=$LIBS:/rails/bin:/opt/only DB=/rails/bin/a.db \\\n\
            GEMS=/rails/vendor\n\
        FROM base AS build\nCOPY . .\nFROM base\nCOPY --from=build /rails /rails\nUSER 1000\nSTOPSIGNAL SIGQUIT\n\
        ENTRYPOINT [\"/rails/bin/docker-entrypoint\"]\nCMD [\"./bin/thrust\"]\n";
    let files = |entrypoint| {
        [
            ("fly.toml", config),
            ("Dockerfile", dockerfile),
            ("bin/rails", SCRIPT),
            ("bin/docker-entrypoint", entrypoint),
        ]
    };
    let project = read(&files(SCRIPT));
    assert_eq!(
        project.commands["app"].join(" "),
        "./bin/docker-entrypoint ./bin/rails server --pid ./tmp/pid"
    );
    assert_eq!(
        project.release_command.as_ref().unwrap().join(" "),
        "./bin/docker-entrypoint ./bin/rails db:prepare"
    );
    let env: Vec<_> = project.env.iter().map(|(name, value)| format!("{name}={value}")).collect();
    assert_eq!(env, ["DATA=/var/d/x", "DB=@/bin/a.db", "LIBS=@/bin", "RAILS_ENV=production", "ROOT=/shop"]);
    assert_eq!((project.stop_signal.as_deref(), project.directory.to_str()), (Some("SIGQUIT"), Some("@")));
    assert_says(&project, "image: BUNDLE_PATH, GEMS, HOME, PATH, TOOLS, BUNDLE_DEPLOYMENT");
    assert_says(&project, "left out: RUN, USER");
    assert_says(&project, "/rails/tmp/pid (here ./tmp/pid)");

    let project = read(&files("not executable"));
    assert_eq!(project.release_command.as_ref().unwrap().join(" "), "./bin/rails db:prepare");
    assert_says(&project, "ENTRYPOINT of Dockerfile is left out: ./bin/docker-entrypoint");
}

#[test]
fn named_dockerfile_is_beside_the_configuration_and_must_exist() {
    let named = ("admin/fly.toml", "app = \"shop\"\n[build]\ndockerfile = \"Dockerfile\"\n");
    let shop = ("Dockerfile", "FROM a\nCMD [\"shop\"]");
    let admin =
        ("admin/Dockerfile", "FROM a\nWORKDIR /app\nCOPY admin/ .\nCMD [\"node\", \"/app/fly.toml\"]");
    let project = read(&[named, shop, admin]);
    assert_eq!(
        (project.commands["app"].join(" ").as_str(), project.directory.to_str()),
        ("node ./fly.toml", Some("@/admin"))
    );
    let given = try_read(&[named, shop, admin], &["node", "admin/a.js"]).unwrap();
    assert_eq!(
        (given.commands["app"].join(" ").as_str(), given.directory.to_str()),
        ("node admin/a.js", Some("@"))
    );
    let error = try_read(&[named, shop], &[]).unwrap_err();
    assert!(
        error.contains("admin/Dockerfile, which `dockerfile` in admin/fly.toml names, does not exist"),
        "{error}"
    );
    let unnamed = read(&[("admin/fly.toml", APP.1), shop, admin]);
    assert_eq!(unnamed.commands["app"], ["shop"]);
    assert_says(&unnamed, "admin/Dockerfile is not used");
}

#[test]
fn given_command_applies_to_groups_without_one() {
    let groups = ("fly.toml", "app = \"shop\"\n[processes]\nworker = \"node work.js\"\n");
    let project = try_read(&[groups], &["other"]).unwrap();
    assert_eq!(project.commands["worker"], ["node", "work.js"]);
    assert_says(&project, "the command given is not used");
    let sample = ("fly.toml", "app = \"shop\"\n[build]\nimage = \"skein/hello\"\n");
    let project = read(&[sample, ("Dockerfile", "FROM a\nENV A=1\nCMD x")]);
    assert!(project.commands.is_empty() && project.env.is_empty() && project.notes.is_empty(), "{project:?}");
    assert_eq!(try_read(&[sample], &["other"]).unwrap().commands["app"], ["other"]);
}

#[test]
fn paths_into_the_directory_follow_its_copy() {
    let words = ["sh", "-c", "cat /shop/a /shopping/b >/shop; X=/shop/c:/shop/d /my/shop"].map(str::to_owned);
    let mut project =
        Project { directory: "/shop".into(), release_command: Some(words.into()), ..Project::default() };
    project.move_to("/app");
    assert_eq!(project.release_command.unwrap()[2], "cat /app/a /shopping/b >/app; X=/app/c:/app/d /my/shop");
}

#[test]
fn app_that_names_an_image_takes_no_command_from_a_dockerfile() {
    let database = ("fly.toml", "app = \"db\"\n[build]\nimage = \"postgres:17\"\n");

    let error = try_read(&[database, ("Dockerfile", "FROM a\nCMD [\"sh\", \"web\"]")], &[]).unwrap_err();

    assert!(error.contains("there is no command"), "{error}");
}

#[test]
fn only_the_command_of_a_procfile_gets_the_port_and_the_user_can_set_another() {
    let port = |keys: &str, files: &[(&str, &str)]| {
        let config = format!("app = 'shop'\n{keys}");
        let project =
            read(&[&[("fly.toml", config.as_str()), ("Procfile", "web: serve $PORT")], files].concat());
        let file = skein_app_config::load(&config, Format::Toml).config.unwrap();
        let configs = crate::deploy::plan::configs(&file, &project, None).unwrap();
        configs.values().next().unwrap().env.get("PORT").cloned()
    };

    assert_eq!(port("http_service.internal_port = 3000", &[]).unwrap(), "3000");
    assert_eq!(port("", &[]).unwrap(), "8080");
    assert_eq!(port("env.PORT = 1", &[]).unwrap(), "1");
    assert_eq!(port("", &[("Dockerfile", "FROM a\nENV PORT=2")]).unwrap(), "2");
    assert_eq!(port("processes.app = 'serve'", &[]), None);
    assert_eq!(port("", &[("Dockerfile", "FROM a\nCMD [\"serve\"]")]), None);
}

#[test]
fn app_runs_in_the_directory_whose_files_are_copied_to_workdir_one_by_one() {
    let files = ["backend/app/main.py", "backend/alembic.ini", "docker/start.sh", "package.json"]
        .map(|name| (name, ""));
    for (instructions, directory) in [
        (
            "COPY backend/app /app/backend/app\nCOPY backend/alembic.ini /app/backend/\nWORKDIR /app/backend",
            "@/backend",
        ),
        ("WORKDIR /code\nCOPY backend/app app\nCOPY backend/alembic.ini docker/start.sh ./", "@/backend"),
        ("WORKDIR /code\nCOPY docker/start.sh package.json ./", "@"),
        ("WORKDIR /code\nCOPY backend/app src", "@"),
        ("COPY docker/start.sh /", "@"),
    ] {
        let dockerfile = format!("FROM a\n{instructions}\nCMD [\"serve\"]");

        let project = read(&[&[APP, ("Dockerfile", dockerfile.as_str())], &files[..]].concat());

        assert_eq!(project.directory.to_str(), Some(directory), "{instructions}");
    }
}
