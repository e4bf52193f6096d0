//! The cluster as a registry, and as a client of other registries.

use std::fs;
use std::process::Command;

use serde_json::{Value, json};

use crate::images::App;
use crate::support::cluster::{TestEnvironment, json_string};
use crate::support::disk::Disk;
use crate::support::images::{Layer, Layout, web_server};
use crate::support::node::Node;
use crate::support::process::{CommandResult, run};
use crate::support::registry::Registry;
use crate::support::servers::{directory_of, first_node, skein_at};
use crate::support::{TIMEOUT, eventually};

/// Creates an organization with an app of the same name, and returns its token.
fn tenant(skein: impl Fn(&[&str]) -> CommandResult, name: &str) -> String {
    skein(&["orgs", "create", name]).expect_success();
    skein(&["apps", "create", name, "-o", name]).expect_success();
    skein(&["tokens", "create", "-o", name]).expect_success().trim().to_owned()
}

#[test]
fn skopeo_pushes_and_pulls_and_another_organization_gets_nothing() {
    require!(root);
    require!("busybox", "skopeo");
    let mut app = App::new("pushed");
    let [own, other] = ["pushed", "curious"].map(|name| tenant(|args| app.skein(args), name));
    let manifest = app.add_site("v1");
    app.add_site("unused");
    let host = json_string(&app.cluster.up_output["api"]["url"]).replace("http://", "");
    let name = format!("docker://{host}/pushed:v1");
    let copy = |side: &str, token: &str, from: &str, to: &str| {
        let options = [format!("--{side}-tls-verify=false"), format!("--{side}-creds=x:{token}")];
        run(
            Command::new("skopeo").args(["--insecure-policy", "copy", "-q"]).args(options).args([from, to]),
            TIMEOUT,
        )
    };
    for token in [other.as_str(), "wrong"] {
        copy("dest", token, &app.layout.name("v1"), &name).refused();
    }
    copy("dest", &own, &app.layout.name("v1"), &name).expect_success();
    let images: Value =
        serde_json::from_str(&app.skein(&["images", "list", "--json"]).expect_success()).unwrap();
    assert_eq!((&images[0]["tags"], &images[0]["nodes"]), (&json!(["v1"]), &json!(["iad-1", "lhr-1"])));
    let pulled = format!("dir:{}", app.directory.join("pulled").display());
    copy("src", &other, &name, &pulled).refused();
    copy("src", &own, &name, &pulled).expect_success();

    let call = |token: &str, method, path: String| app.cluster.api(method, &path).with_token(token);
    let stored = call(&own, "GET", "/v2/pushed/manifests/v1".into()).expect_success().body;
    let config = json_string(&manifest["config"]["digest"]);
    call(&own, "GET", format!("/v2/pushed/blobs/{config}")).expect_success();
    for repository in ["pushed", "curious"] {
        assert!(
            [401, 403, 404]
                .contains(&call(&other, "GET", format!("/v2/{repository}/blobs/{config}")).reply().status)
        );
    }
    assert_eq!(
        call(&other, "POST", format!("/v2/curious/blobs/uploads/?mount={config}&from=pushed")).reply().status,
        202
    );
    assert_eq!(
        call(&other, "PUT", "/v2/curious/manifests/stolen".into()).body(stored).reply().status / 100,
        4
    );
    let by_digest = format!("registry.fly.io/pushed@{}", json_string(&images[0]["digest"]));
    let create = call(&other, "POST", "/v1/apps/curious/machines".into());
    assert_eq!(create.body(json!({"config": {"image": by_digest}}).to_string()).reply().status / 100, 4);

    app.skein(&["deploy", "--image", "registry.fly.io/pushed:v1"]).expect_success();
    assert_eq!(app.page(), "v1");
    let digest = json_string(&images[0]["digest"]);
    let error = app.skein(&["images", "remove", &digest[7..19]]).refused();
    assert!(error.contains("Machine"), "{error}");
    let run_unused =
        ["machines", "run", "-a", "pushed", "--skip-start", "--json", "--image", &app.layout.name("unused")];
    let machine = app.cluster.skein_json(&run_unused);
    let digest = json_string(&machine["image_ref"]["digest"]);
    app.skein(&["machines", "destroy", "--force", &json_string(&machine["id"])]).expect_success();
    eventually("the image is removed", TIMEOUT, || {
        Some(app.skein(&["images", "remove", &digest]))
            .filter(|result| !result.status.success())
            .map_or(Ok(()), Err)
    });
    assert_eq!(call(&own, "GET", format!("/v2/pushed/manifests/{digest}")).reply().status, 404);
}

#[test]
fn archive_of_docker_save_is_deployed_and_a_small_change_sends_little() {
    require!(root);
    require!("busybox", "skopeo");
    let mut app = App::new("saved");
    let mut sent = Vec::new();
    for tag in ["one", "two"] {
        app.add_site(tag);
        let archive = format!("docker-archive:{}/{tag}.tar:saved:{tag}", app.directory.display());
        run(
            Command::new("skopeo").args(["--insecure-policy", "copy", &app.layout.name(tag), &archive]),
            TIMEOUT,
        )
        .expect_success();
        let deployed = app.skein(&["deploy", "--image", &format!("{tag}.tar")]);
        assert!(deployed.status.success(), "{deployed:#?}");
        sent.extend(
            deployed
                .stderr
                .split(" bytes were sent")
                .next()
                .unwrap()
                .rsplit(' ')
                .next()
                .unwrap()
                .parse::<u64>(),
        );
        assert_eq!(app.page(), tag);
    }
    assert!(sent[0] > 500_000 && sent[1] < 1_000, "{sent:?}");
}

#[test]
fn cluster_pulls_each_blob_once_and_names_what_a_registry_refuses() {
    require!(root);
    require!("busybox");
    let mut app = App::new("pulled");
    let own_base = Layer::busybox().file("pulled", "").bytes();
    app.layout.add("own", web_server(), &[&own_base, &Layer::new().file("www/index.html", "own").bytes()]);
    app.layout.add("foreign", json!({"architecture": "s390x"}), &[]);
    app.layout.add_index("latest", &["foreign", "own"]);
    let registry = Registry::of(&app.layout);
    let image = |name: &str| format!("{}/{name}", registry.host);
    let deploy = |name: &str| app.skein(&["deploy", "--regions", "iad,lhr", "--image", &image(name)]);
    for (name, message) in [
        ("private", "docker login"),
        ("busy", "429"),
        ("forged", "digest"),
        ("a:missing", "does not have"),
        ("a:foreign", "s390x"),
    ] {
        let error = deploy(name).refused();
        assert!(error.contains(message), "{name}: {error}");
    }

    std::thread::scope(|scope| {
        let other = scope.spawn(|| app.skein(&["machines", "run", "-r", "lhr", "--image", &image("flaky")]));
        deploy("flaky").expect_success();
        other.join().unwrap().expect_success();
    });
    assert_eq!(app.page(), "own");
    // Each of the two layers breaks once, and is resumed.
    assert_eq!(
        (registry.requests("/flaky/blobs/") - registry.requests("bytes=") <= 3, registry.requests("bytes=")),
        (true, 2)
    );

    let helper = app.directory.join("docker-credential-test");
    crate::support::process::write_program(
        &helper,
        "#!/bin/sh\nread -r host; echo '{\"Username\": \"me\", \"Secret\": \"secret\"}'",
    );
    for config in
        [json!({"auths": {&registry.host: {"auth": "bWU6c2VjcmV0"}}}), json!({"credsStore": "test"})]
    {
        app.write("config.json", format!("\u{feff}{config}"));
        let mut command = app.command(&["machines", "run", "--skip-start", "--image", &image("private")]);
        let before = registry.requests("/private/manifests/latest");
        run(command.env("DOCKER_CONFIG", &app.directory).env("PATH", &app.directory), TIMEOUT)
            .expect_success();
        assert_eq!(registry.requests("/private/manifests/latest"), before + 1);
    }

    // The registry is on the node's loopback, which the Machines of an organization can't reach.
    let token = tenant(|args| app.skein(args), "prying");
    let create = app.cluster.api("POST", "/v1/apps/prying/machines").with_token(&token);
    let reply = create.body(json!({"config": {"image": image("inner")}}).to_string()).reply();
    assert_eq!((reply.status / 100, registry.requests("/inner/")), (4, 0), "{}", reply.text());
}

#[test]
fn moved_tag_is_deployed_or_refused_and_an_old_image_is_named() {
    require!(root);
    require!("busybox");
    let mut app = App::new("moved");
    let publish = |app: &mut App, page: &str| {
        let page = Layer::new().file("www/index.html", page).bytes();
        app.layout.add("latest", web_server(), &[&Layer::busybox().bytes(), &page]);
    };
    publish(&mut app, "one");
    let registry = Registry::of(&app.layout);
    let deploy = |app: &App| app.skein(&["deploy", "--image", &format!("{}/site", registry.host)]);
    deploy(&app).expect_success();
    deploy(&app).expect_success();
    let asked = ["GET", "HEAD"].map(|method| registry.requests(&format!("{method} /v2/site/manifests/")));
    assert_eq!(asked, [1, 1]);

    publish(&mut app, "two");
    let broken = app.layout.path.join("broken");
    fs::write(&broken, "/blobs/").unwrap();
    let error = deploy(&app).refused();
    assert!(error.contains("503"), "{error}");
    fs::write(&broken, "/").unwrap();
    let unresolved = deploy(&app);
    assert!(unresolved.status.success() && unresolved.stderr.contains("last pull"), "{unresolved:#?}");
    assert_eq!(app.page(), "one");
    fs::remove_file(broken).unwrap();
    let resolved = deploy(&app);
    assert!(resolved.status.success() && !resolved.stderr.contains("last pull"), "{resolved:#?}");
    assert_eq!(app.page(), "two");
}

/// A node whose mirror of Docker Hub has the image `site`, with the page `site`.
fn node_with_mirror(environment: &TestEnvironment, layout: &Layout, settings: &str) -> (Node, Registry) {
    let registry = Registry::of(layout);
    let mirror = format!("[registry_mirrors]\n\"docker.io\" = \"http://{}\"", registry.host);
    (first_node(environment, &format!("isolation = \"netns\"\n{settings}\n{mirror}")), registry)
}

fn create(node: &Node, token: &str, app: &str, config: Value) -> crate::support::Reply {
    node.call(token, "POST", &format!("/v1/apps/{app}/machines"))
        .body(json!({"config": config}).to_string())
        .reply()
}

#[test]
fn api_runs_a_command_in_the_image_only_if_the_organization_has_brought_it() {
    require!(root);
    require!("busybox");
    let environment = TestEnvironment::new();
    let mut layout = Layout::new(environment.path().join("hub"));
    layout.add("latest", json!({"Cmd": ["sleep", "600"]}), &[&Layer::busybox().bytes()]);
    let (node, _registry) = node_with_mirror(&environment, &layout, "adopt_grace_ms = 60000");
    let [one, two] = ["one", "two"].map(|name| tenant(|args| skein_at(&environment, &node, args), name));
    let with_command = json!({"image": "busybox", "init": {"exec": ["sleep", "600"]}});
    let on_host = create(&node, &one, "one", with_command.clone()).json();
    let path = |machine: &Value| format!("/v1/apps/one/machines/{}", json_string(&machine["id"]));
    node.call_as_operator("GET", &format!("{}/wait?state=started", path(&on_host)), Value::Null);
    let on_host = node.call_as_operator("GET", &path(&on_host), Value::Null);
    assert!(on_host["events"].to_string().contains("image_not_used"), "{on_host}");
    let in_image = create(&node, &one, "one", json!({"image": "busybox"})).json();
    assert_eq!(in_image["image_ref"]["digest"], layout.descriptor("latest")["digest"], "{in_image}");
    assert!(create(&node, &one, "one", with_command.clone()).json()["config"]["skein_image"].is_object());
    assert!(create(&node, &two, "two", with_command.clone()).json()["config"]["skein_image"].is_null());
    let updated = node.call(&one, "POST", &path(&on_host)).body(json!({"config": with_command}).to_string());
    assert!(updated.expect_success().json()["config"]["skein_image"].is_null());

    let exec = |node: &Node, script: &str| {
        node.call_as_operator("GET", &format!("{}/wait?state=started", path(&in_image)), Value::Null);
        node.call_as_operator(
            "POST",
            &format!("{}/exec", path(&in_image)),
            json!({"command": ["sh", "-c", script]}),
        )["stdout"]
            .clone()
    };
    let own_ids = exec(&node, "echo adopted > /file; cat /proc/self/uid_map");
    drop(node);
    let (node, _registry) =
        node_with_mirror(&environment, &layout, "adopt_grace_ms = 60000\nhost_processes = false");
    assert_eq!(exec(&node, "cat /file"), "adopted\n");
    let forced = create(&node, &two, "two", with_command).json();
    assert!(forced["config"]["skein_image"].is_object(), "{forced}");
    let other_ids = eventually("the Machine runs", TIMEOUT, || {
        let result = skein_at(
            &environment,
            &node,
            &["machines", "exec", &json_string(&forced["id"]), "--", "cat", "/proc/self/uid_map"],
        );
        if result.status.success() { Ok(result.stdout) } else { Err(result) }
    });
    assert_ne!(own_ids, other_ids);
    let refused = create(&node, &two, "two", json!({"init": {"exec": ["sleep", "600"]}}));
    assert!(refused.status / 100 == 4 && refused.text().contains("only images"), "{}", refused.text());
    for app in ["one", "two"] {
        skein_at(&environment, &node, &["apps", "destroy", app, "--yes"]).expect_success();
    }
    node.stop();
}

#[test]
fn full_disk_fails_a_pull_that_succeeds_when_there_is_room() {
    require!(root);
    require!("busybox");
    let environment = TestEnvironment::new();
    let disk = Disk::new(&directory_of(&environment, "iad").join("data/images"), 24).unwrap();
    let mut layout = Layout::new(environment.path().join("hub"));
    layout.add("latest", json!({"Cmd": ["sleep", "600"]}), &[&Layer::busybox().bytes()]);
    let (node, _registry) = node_with_mirror(&environment, &layout, "");
    skein_at(&environment, &node, &["apps", "create", "full"]).expect_success();
    let run_machine =
        || skein_at(&environment, &node, &["machines", "run", "-a", "full", "--image", "busybox"]);
    disk.fill();
    let error = run_machine().refused();
    assert!(error.contains("disk"), "{error}");
    disk.make_room();
    run_machine().expect_success();
    node.stop();
}
