//! Tests of the commands for apps and Machines.

use std::fs;
use std::sync::atomic::{AtomicBool, Ordering};

use serde_json::{Value, json};

use crate::support::cluster::json_string;
use crate::support::process::{pids_with_env, program};
use crate::support::{Cluster, Request, SetOnDrop, TIMEOUT, eventually, skipped};

#[test]
fn effect_of_an_api_call_shows_in_the_next_command() {
    let cluster = Cluster::up(&["--regions", "iad,lhr", "--no-demo"]);
    cluster.skein(&["apps", "create", "brief"]).expect_success();
    let path = "/v1/apps/brief/machines";
    for region in ["iad", "lhr"].repeat(3) {
        let body = json!({"region": region, "config": {"init": {"exec": ["sleep", "600"]}}});
        let id = cluster.api("POST", path).body(body.to_string()).expect_success().field("id");
        cluster.skein(&["machines", "status", &id]).expect_success();
        cluster.api("GET", &format!("{path}/{id}/wait")).expect_success();
        cluster.api("DELETE", &format!("{path}/{id}?force=true")).expect_success();
        assert_eq!(cluster.api("GET", path).expect_success().json(), json!([]));
    }
}

#[test]
fn machine_runs_a_command_and_can_be_stopped_started_and_destroyed() {
    let Some(node) = program("node") else { return skipped("machine run", "node is not installed") };
    let cluster = Cluster::up(&["--regions", "iad,lhr", "--no-demo"]);
    cluster.skein(&["apps", "create", "files"]).expect_success();
    let serve =
        "require('http').createServer((_, res) => res.end('hi')).listen(process.env.PORT, '127.0.0.1')";
    let node = node.to_str().unwrap();
    let run = ["machine", "run", "-a", "files", "--region", "lhr", "--port", "80:8080/tcp:http", "--"];
    cluster.skein(&[&run[..], &[node, "-e", serve]].concat()).expect_success();
    cluster.skein(&["ips", "allocate-v6", "-a", "files"]).expect_success();
    let machines = cluster.machines("files");
    assert_eq!(machines.len(), 1);
    let machine = &machines[0];
    assert_eq!(machine["config"]["image"], "skein/command");
    assert_eq!(machine["config"]["init"]["exec"], json!([node, "-e", serve]));
    assert_eq!(machine["region"], "lhr");
    let id = json_string(&machine["id"]);

    let edge = cluster.dedicated_endpoint("files", "iad-1");
    eventually("the Machine answers through the other region", TIMEOUT, || {
        match Request::get(edge, "/").send() {
            Ok(reply) if reply.status == 200 => Ok(()),
            other => Err(format!("{other:?}")),
        }
    });
    for (verb, state) in [("stop", "stopped"), ("start", "started")] {
        cluster.skein(&["machines", verb, &id]).expect_success();
        assert_eq!(cluster.machines("files")[0]["state"], state, "{verb} returns when the state is reached");
    }
    cluster.skein(&["machines", "stop", &id]).expect_success();
    assert!(pids_with_env("FLY_MACHINE_ID", &id).is_empty(), "a stopped Machine has no process");
    cluster.skein(&["machines", "destroy", &id]).expect_success();
    assert_eq!(cluster.machines("files").len(), 0);
    cluster.skein(&["apps", "destroy", "files"]).expect_success();
    cluster.skein(&["machines", "list", "-a", "files", "--json"]).refused();
}

#[test]
fn created_app_is_returned_with_its_network_and_organization() {
    let cluster = Cluster::shared(&["--regions", "iad,lhr"]);
    let body = json!({ "name": "shop", "org_slug": "personal", "network": "own" }).to_string();

    let app = cluster.api("POST", "/v1/apps").body(body).reply().json();

    let shown = [&app["name"], &app["network"], &app["organization"]["slug"]].map(json_string);
    assert_eq!(shown, ["shop", "own", "personal"]);
}

/// The answer is 409 at every node, also if the other Machine runs on another node.
#[test]
fn machine_name_is_unique_within_an_app() {
    let cluster = Cluster::shared(&["--regions", "iad,lhr"]);
    cluster.skein(&["apps", "create", "named"]).expect_success();
    let create = |region: &str, name: &str| {
        let body = json!({"name": name, "region": region, "config": {"image": "skein/hello"}}).to_string();
        let call = cluster.api("POST", "/v1/apps/named/machines");
        call.header("content-type", "application/json").body(body).reply()
    };
    let first = create("lhr", "one");
    assert_eq!(first.status, 200, "{}", first.text());
    let duplicate = create("iad", "one");
    assert_eq!(duplicate.status, 409, "{}", duplicate.text());
    assert!(duplicate.text().contains("unique machine name violation"), "{}", duplicate.text());
    assert_eq!(create("iad", "two").status, 200);
    let id = cluster.machines_in("named", "lhr")[0].clone();
    cluster.skein(&["machines", "destroy", "--force", &id]).expect_success();
    assert_eq!(create("iad", "one").status, 200, "a destroyed Machine's name is free");
}

#[test]
fn cordoned_machine_gets_no_requests_until_uncordoned() {
    let cluster = Cluster::up(&["--regions", "iad,lhr"]);
    let id = cluster.machines_in("hello", "lhr")[0].clone();
    let edge = cluster.dedicated_endpoint("hello", "lhr-1");
    let region = || Request::get(edge, "/").expect_success().field("region");
    assert_eq!(region(), "lhr");
    cluster.skein(&["machines", "cordon", &id]).expect_success();
    eventually("the cordoned Machine gets no requests", TIMEOUT, || {
        if region() == "iad" { Ok(()) } else { Err("the cordoned Machine answered") }
    });
    cluster.skein(&["machines", "uncordon", &id]).expect_success();
    eventually("the Machine gets requests again", TIMEOUT, || {
        if region() == "lhr" { Ok(()) } else { Err("not yet") }
    });
}

#[test]
fn deploy_creates_one_machine_per_group_and_later_updates_it() {
    let cluster = Cluster::up(&["--regions", "iad,lhr", "--no-demo"]);
    let config = cluster.environment.path().join("fly.toml");
    let write = |greeting: &str| {
        let toml = format!(
            "app = \"groups\"\nprimary_region = \"lhr\"\n[build]\nimage = \"skein/hello\"\n\
             [env]\nGREETING = \"{greeting}\"\n[processes]\nweb = \"\"\nidle = \"sleep 100000\"\n\
             [http_service]\nprocesses = [\"web\"]\n"
        );
        fs::write(&config, toml).unwrap();
    };
    let path = config.to_str().unwrap();
    write("hi");
    cluster.skein(&["deploy", "-c", path]).expect_success();
    let mut first = cluster.machines("groups");
    first.sort_by_key(|machine| machine["config"]["metadata"]["fly_process_group"].to_string());
    let groups: Vec<String> =
        first.iter().map(|m| json_string(&m["config"]["metadata"]["fly_process_group"])).collect();
    assert_eq!(groups, ["idle", "web"]);
    assert!(first.iter().all(|machine| machine["region"] == "lhr"), "without --regions: the primary region");
    assert_eq!(first[0]["config"]["init"]["exec"], json!(["sleep", "100000"]));
    assert_eq!(first[1]["config"]["services"][0]["ports"][1]["handlers"], json!(["http", "tls"]));
    assert_eq!(cluster.get("groups", "iad-1", "/").field("region"), "lhr");

    write("hello again");
    cluster.skein(&["deploy", "-c", path]).expect_success();
    let mut second = cluster.machines("groups");
    second.sort_by_key(|machine| machine["config"]["metadata"]["fly_process_group"].to_string());
    for (old, new) in first.iter().zip(&second) {
        assert_eq!(old["id"], new["id"], "updated, not replaced");
        assert_eq!(new["config"]["env"]["GREETING"], "hello again");
        assert_ne!(old["instance_id"], new["instance_id"]);
    }
}

/// The API shows exactly the settings that the configuration file has for each process group.
#[test]
fn machines_have_the_services_and_checks_of_their_process_group() {
    let cluster = Cluster::up(&["--regions", "iad", "--no-demo"]);
    let config = cluster.environment.path().join("fly.toml");
    let toml = r#"
app = "three"
primary_region = "iad"
kill_signal = "SIGTERM"
kill_timeout = 7
[build]
image = "skein/hello"
[env]
COLOUR = "blue"
[processes]
web = ""
api = ""
idle = "sleep 100000"
[http_service]
internal_port = "8080"
force_https = true
auto_stop_machines = "off"
processes = ["web"]
[http_service.concurrency]
type = "requests"
soft_limit = 10
hard_limit = 20
[[http_service.checks]]
path = "/health"
interval = "2s"
timeout = 1000
grace_period = "1s"
[[services]]
internal_port = 9000
processes = ["api"]
[[services.ports]]
port = 8081
handlers = ["http"]
[[services.tcp_checks]]
interval = "5s"
[checks.alive]
type = "tcp"
port = 9000
processes = ["api"]
"#;
    fs::write(&config, toml).unwrap();
    cluster.skein(&["deploy", "-c", config.to_str().unwrap()]).expect_success();
    let machines = cluster.machines("three");
    let group = |name: &str| {
        let is_in_group = |m: &&Value| m["config"]["metadata"]["fly_process_group"] == name;
        machines
            .iter()
            .find(is_in_group)
            .map(|m| m["config"].clone())
            .unwrap_or_else(|| panic!("no Machine of {name}"))
    };
    assert_eq!(machines.len(), 3);
    let web = group("web");
    let api = group("api");
    let idle = group("idle");
    for config in [&web, &api, &idle] {
        assert_eq!(config["env"]["COLOUR"], "blue");
        assert_eq!(config["env"]["PRIMARY_REGION"], "iad");
        assert_eq!(config["stop_config"], json!({"signal": "SIGTERM", "timeout": "7s"}));
    }
    assert_eq!(
        web["services"],
        json!([{
            "protocol": "tcp", "internal_port": 8080, "autostop": false,
            "concurrency": {"type": "requests", "soft_limit": 10, "hard_limit": 20},
            "ports": [
                {"port": 80, "handlers": ["http"], "force_https": true},
                {"port": 443, "handlers": ["http", "tls"]},
            ],
            "checks": [{"type": "http", "path": "/health", "interval": "2s", "timeout": "1s", "grace_period": "1s"}],
        }])
    );
    assert_eq!(
        api["services"],
        json!([{
            "internal_port": 9000, "ports": [{"port": 8081, "handlers": ["http"]}],
            "checks": [{"type": "tcp", "interval": "5s"}],
        }])
    );
    assert_eq!(api["checks"], json!({"alive": {"type": "tcp", "port": 9000}}));
    assert!(web.get("checks").is_none() && idle.get("checks").is_none() && idle.get("services").is_none());
    assert_eq!(idle["init"]["exec"], json!(["sleep", "100000"]));
}

#[test]
fn proxy_forwards_to_an_external_server() {
    let Some(node) = program("node") else { return skipped("external", "node is not installed") };
    let cluster = Cluster::up(&["--regions", "iad", "--no-demo"]);
    let log = cluster.environment.path().join("server.log");
    let out = fs::File::create(&log).unwrap();
    let serve = "const s = require('http').createServer((_, res) => res.end('it was here before'));\
                 s.listen(0, '127.0.0.1', () => console.log(s.address().port))";
    let mut command = std::process::Command::new(node);
    command.args(["-e", serve]).stdout(out.try_clone().unwrap()).stderr(out);
    let _server = crate::support::process::ChildGuard::start(&mut command);
    let port = eventually("the server prints its port", TIMEOUT, || {
        let output = fs::read_to_string(&log).unwrap();
        output.trim().parse::<u16>().map_err(|_| output)
    });
    let config = cluster.environment.path().join("fly.toml");
    fs::write(&config, "app = \"outside\"\nprimary_region = \"iad\"\n[http_service]\n").unwrap();
    let address = format!("127.0.0.1:{port}");
    cluster.skein(&["deploy", "-c", config.to_str().unwrap(), "--external", &address]).expect_success();
    let machine = &cluster.machines("outside")[0];
    assert_eq!(machine["config"]["image"], "skein/external");
    assert_eq!(machine["config"]["metadata"]["skein_external"], address);
    assert_eq!(cluster.get("outside", "iad-1", "/").text(), "it was here before");
}

#[test]
fn token_gives_no_access_to_apps_of_another_organization() {
    let cluster = Cluster::shared(&["--regions", "iad,lhr"]);
    cluster.skein(&["orgs", "create", "acme"]).expect_success();
    cluster.skein(&["apps", "create", "theirs", "-o", "acme"]).expect_success();
    let created = cluster.skein_json(&["tokens", "create", "-o", "acme", "--read-only", "--json"]);
    let token = json_string(&created["token"]);
    let to = json_string(&cluster.up_output["api"]["url"]).trim_start_matches("http://").parse().unwrap();
    let call = |method: &str, path: &str, token: &str| {
        let request = Request::new(method, to, path).header("authorization", &format!("Bearer {token}"));
        request.reply().status
    };
    assert_eq!(call("GET", "/v1/apps/theirs", &token), 200);
    assert_eq!(call("GET", "/v1/apps/theirs/machines", &token), 200);
    assert_eq!(call("GET", "/v1/apps/hello", &token), 403, "the app of another organization");
    assert_eq!(
        call("GET", "/v1/apps/hello/machines", &token),
        404,
        "the Machines of that app are hidden, too"
    );
    assert_eq!(call("DELETE", "/v1/apps/theirs", &token), 403, "the token is read-only");
    assert_eq!(call("GET", "/v1/apps/theirs", "skt_nobody"), 401);
}

#[test]
fn drained_node_gets_no_requests_until_restarted() {
    let cluster = Cluster::up(&["--regions", "iad,lhr"]);
    let edge = cluster.dedicated_endpoint("hello", "iad-1");
    let region =
        || Request::get(edge, "/").header("fly-prefer-region", "lhr").expect_success().field("region");
    assert_eq!(region(), "lhr");
    cluster.api("POST", "/skein/v1/nodes/lhr-1/drain").expect_success();
    // The drain returns when every node has learned of it, so the next request is already routed elsewhere.
    assert_eq!(region(), "iad");
    let url = json_string(&cluster.node("iad-1")["api"]);
    let to = url.trim_start_matches("http://").parse().unwrap();
    let bearer = format!("Bearer {}", json_string(&cluster.up_output["api"]["token"]));
    let nodes =
        Request::new("GET", to, "/skein/v1/nodes").header("authorization", &bearer).expect_success().json();
    let draining = |name: &str| {
        let nodes = nodes.as_array().unwrap();
        nodes.iter().find(|node| node["name"] == name).unwrap()["draining"].clone()
    };
    assert_eq!((draining("lhr-1"), draining("iad-1")), (json!(true), json!(false)));
    cluster.skein(&["node", "drain", "lhr-1"]).expect_success();
    assert_eq!(region(), "iad", "a drain may be repeated");
    assert!(crate::support::process::alive(cluster.pid("lhr-1")), "drain leaves the process running");
    cluster.skein(&["node", "restart", "lhr-1"]).expect_success();
    eventually("the Machine gets requests again", TIMEOUT, || {
        if region() == "lhr" { Ok(()) } else { Err("not yet") }
    });
}

/// Clients stay connected to the edge of the drained node.
#[test]
fn no_request_fails_while_a_node_is_drained_and_undrained() {
    let cluster = Cluster::up(&["--regions", "iad,lhr", "--latency", "real"]);
    let edge = cluster.dedicated_endpoint("hello", "lhr-1");
    let get = || Request::get(edge, "/").reply();
    assert_eq!(get().field("region"), "lhr");
    let done = AtomicBool::new(false);
    std::thread::scope(|scope| {
        let stop = SetOnDrop(&done);
        let load = || {
            let mut statuses = Vec::new();
            while !done.load(Ordering::Relaxed) {
                statuses.push(get().status);
            }
            statuses
        };
        let clients: Vec<_> = (0..4).map(|_| scope.spawn(load)).collect();
        cluster.api("POST", "/skein/v1/nodes/lhr-1/drain").expect_success();
        let drained = get();
        assert_eq!((drained.status, drained.field("region").as_str()), (200, "iad"));
        cluster.api("POST", "/skein/v1/nodes/lhr-1/undrain").expect_success();
        eventually("its Machines are used again", TIMEOUT, || match get().field("region").as_str() {
            "lhr" => Ok(()),
            other => Err(other.to_owned()),
        });
        drop(stop);
        for client in clients {
            let statuses = client.join().unwrap();
            assert!(!statuses.is_empty() && statuses.iter().all(|status| *status == 200), "{statuses:?}");
        }
    });
}

#[test]
fn secret_keys_sign_and_encrypt_without_being_shown() {
    let cluster = Cluster::shared(&["--regions", "iad,lhr"]);
    let call = |path: &str, body: Value| {
        let path = format!("/v1/apps/hello/secretkeys/{path}");
        cluster.api("POST", &path).body(body.to_string()).reply()
    };
    let generated = call("SEAL/generate", json!({"type": "xaes256gcm"}));
    assert_eq!(
        (generated.status, &generated.json()["type"]),
        (201, &json!("xaes256gcm")),
        "{}",
        generated.text()
    );
    let sealed = call("SEAL/encrypt", json!({"plaintext": "aGVsbG8=", "associated_data": [1]})).json();
    let open = |with: u8| {
        call("SEAL/decrypt", json!({"ciphertext": sealed["ciphertext"], "associated_data": [with]}))
    };
    assert_eq!(open(1).json(), json!({"plaintext": "aGVsbG8="}));
    assert_eq!(open(2).status, 400);

    // The first vector of c2sp.org/XAES-256-GCM, after its nonce.
    call("VECTOR", json!({"type": "xaes256gcm", "value": vec![1; 32]})).json();
    let vector =
        data_encoding::HEXLOWER.decode(b"ce546ef63c9cc60765923609b33a9a1974e96e52daf2fcf7075e2271").unwrap();
    let ciphertext = [b"ABCDEFGHIJKLMNOPQRSTUVWX", vector.as_slice()].concat();
    assert_eq!(
        call("VECTOR/decrypt", json!({"ciphertext": ciphertext})).json()["plaintext"],
        "WEFFUy0yNTYtR0NN"
    );
    let sealed = call("VECTOR/encrypt", json!({"plaintext": [1, 2]})).json();
    assert_eq!(
        sealed["ciphertext"].as_str().unwrap().len(),
        (24 + 2 + 16) / 3 * 4,
        "a nonce, the text and a tag"
    );
    cluster.api("DELETE", "/v1/apps/hello/secretkeys/VECTOR").expect_success();

    // Test case 1 of RFC 4231, section 4.2.
    call("SIGN", json!({"type": "hs256", "value": vec![11; 20]})).json();
    let signed = call("SIGN/sign", json!({"plaintext": "SGkgVGhlcmU="})).json();
    assert_eq!(signed["signature"], "sDRMYdjbOFNcqK/OrwvxK4gdwgDJgz2nJuk3bC4yz/c=");
    let verify =
        |text: &str| call("SIGN/verify", json!({"plaintext": text, "signature": signed["signature"]}));
    let verified = verify("SGkgVGhlcmU=");
    assert_eq!((verified.status, &*verified.text()), (204, ""));
    assert_eq!(verify("SGkgVGhlcmY=").status, 400);

    let listed = cluster.api("GET", "/v1/apps/hello/secretkeys").expect_success().json();
    let names: Vec<&Value> =
        listed["secret_keys"].as_array().unwrap().iter().map(|key| &key["name"]).collect();
    assert_eq!(names, ["SEAL", "SIGN"]);
    assert!(!listed.to_string().contains("value"), "{listed}");
    assert_eq!(cluster.api("DELETE", "/v1/apps/hello/secretkeys/SIGN").reply().status, 200);
    assert_eq!(call("SIGN/sign", json!({"plaintext": ""})).status, 404);
    let unknown = call("X/generate", json!({"type": "nacl_box"}));
    assert!(unknown.status == 400 && unknown.text().contains("hs256"), "{}", unknown.text());
}

#[test]
fn secret_set_by_a_client_of_the_older_api_is_an_environment_variable() {
    let cluster = Cluster::shared(&["--regions", "iad,lhr"]);
    let post = |path: &str, body: Value| {
        cluster.api("POST", &format!("/v1/apps/hello/secrets/{path}")).body(body.to_string()).reply()
    };
    let set = post("OLD/type/secret", json!({ "value": b"wien" }));
    assert_eq!(set.status, 201, "{}", set.text());
    assert_eq!(set.json(), json!({ "label": "OLD", "type": "secret", "publickey": [] }));
    let same = post("NEW", json!({ "value": "wien" })).json();
    assert_eq!(
        cluster.api("GET", "/v1/apps/hello/secrets/OLD").expect_success().json()["digest"],
        same["digest"]
    );
    assert_eq!(post("RANDOM/type/secret/generate", json!({})).status, 201);
    let listed = cluster.api("GET", "/2024/v1/apps/hello/secrets").expect_success().json();
    let labels: Vec<&Value> = listed.as_array().unwrap().iter().map(|secret| &secret["label"]).collect();
    assert_eq!(labels, ["NEW", "OLD", "RANDOM"]);
    assert_eq!(cluster.api("DELETE", "/v1/apps/hello/secrets/RANDOM").reply().status, 200);

    let binary = post("OLD/type/secret", json!({ "value": [255] }));
    assert!(binary.status == 422 && binary.text().contains("UTF-8"), "{}", binary.text());
    let key = post("OLD/type/hs256", json!({ "value": [1] }));
    assert!(key.status == 400 && key.text().contains("secretkeys/OLD"), "{}", key.text());
}
