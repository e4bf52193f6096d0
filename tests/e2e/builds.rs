//! The options of a build, with a script in the place of Docker. The acceptance tests use a real builder.

use std::fs;

use crate::images::App;
use crate::support::images::fly_toml;
use crate::support::process::{CommandResult, write_program};

/// Notes what it gets beside itself, and saves the app's layout as its image.
const DOCKER: &str = r#"#!/bin/sh -e
cd "$(dirname "$0")"
case "$1 $2" in
  'buildx build') echo "$* $SKEIN_BUILD_SECRET_0" > line; for last; do :; done; [ "$last" != - ] || tar -t > context;;
  save*) tar -c -C ../built.oci .;;
esac"#;

#[test]
fn workflow_builds_in_one_job_and_deploys_the_label_in_the_next() {
    require!(root);
    require!("busybox");
    let mut app = App::new("built");
    app.add_site("made");
    let builder = app.directory.with_extension("builder");
    fs::create_dir(&builder).unwrap();
    write_program(&builder.join("docker"), DOCKER);
    let noted = |name| fs::read_to_string(builder.join(name)).unwrap();
    let deploy = |options: &str| -> CommandResult {
        app.sh(&format!("cd ..; SKEIN_BUILDER=built.builder/docker skein deploy built {options}"))
    };
    for (name, text) in [
        (".env", "KEY=1"),
        ("kept", ""),
        ("other/Dockerfile", "FROM scratch"),
        ("other/ignore", "\u{feff}.env\r\n"),
    ] {
        app.write(name, text);
    }

    let options = "--dockerfile other/Dockerfile --build-target web --build-secret KEY=hunter2 --no-cache";
    let pushed =
        deploy(&format!("{options} --ignorefile other/ignore --build-only --push --image-label abc"));
    assert!(!pushed.stderr.contains(".env"), "{pushed:#?}");
    assert!(pushed.expect_success().contains("registry.fly.io/built:abc"));
    for word in ["--load ", "--target=web ", "--no-cache ", "--secret=id=KEY,", " - hunter2\n"] {
        assert!(noted("line").contains(word), "{word}: {}", noted("line"));
    }
    assert!(noted("context").contains("kept") && !noted("context").contains(".env"), "{}", noted("context"));
    assert!(app.cluster.machines("built").is_empty());
    deploy("--image registry.fly.io/built:abc").expect_success();
    assert_eq!(app.page(), "made");

    app.write("fly.toml", fly_toml("built", "[build]\ndockerfile = \"/other/Dockerfile\""));
    let deployed = deploy("--build");
    assert!(deployed.status.success() && deployed.stderr.contains("can copy .env"), "{deployed:#?}");
    assert!(noted("line").contains("built/other/Dockerfile "), "{}", noted("line"));
    for (options, message) in [("--dockerfile kept", "differs"), ("--build --ignorefile missing", "missing")]
    {
        let error = deploy(options).refused();
        assert!(error.contains(message), "{options}: {error}");
    }

    // A Machine's `FLY_IMAGE_REF` names its image.
    let name = app.exec("echo $FLY_IMAGE_REF").expect_success();
    app.skein(&["machines", "run", "--skip-start", name.trim()]).expect_success();
}

#[test]
fn packed_directory_names_its_env_file_unless_it_is_ignored() {
    require!(root);
    let app = App::new("packed");
    app.write(".env", "KEY=1");
    let deploy = |options: &str| {
        app.sh(&format!("skein deploy --copy {options} -- python3 -m http.server 8080 2>&1")).expect_success()
    };
    assert!(deploy("").contains(".env") && app.page().contains(".env"));
    app.write("ignore", "**/.env");
    assert!(!deploy("--ignorefile ignore").contains(".env") && !app.page().contains(".env"));
}
