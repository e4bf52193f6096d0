//! The dashboard in Chromium, used as by a user who has just started a cluster.

use std::path::PathBuf;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use serde_json::json;

use crate::browser::Browser;
use crate::support::cluster::json_string;
use crate::support::{Cluster, Request, SetOnDrop, TIMEOUT, env, eventually, skipped};

/// The link between Virginia and Tokyo on the map.
const LINK: &str = "[data-link=iad-nrt] .value";

/// Opens the address that `skein up` prints.
pub(crate) fn open(browser: &Browser, cluster: &Cluster) {
    browser.resize(1_400, 950);
    browser.open(&json_string(&cluster.up_output["dashboard"]));
    browser.wait_for("#connection", "Live");
}

/// Takes a picture for the documentation, if `just screenshots` asks for them.
pub(crate) fn picture(browser: &Browser, name: &str) {
    if let Some(directory) = env("SKEIN_PICTURES").map(PathBuf::from) {
        browser.take_picture(&directory.join(format!("{name}.webp")));
    }
}

/// Sends a write from Tokyo, which the sample app replays to Virginia, and waits until the page shows its decisions.
/// Returns them if the write failed.
fn send_write(browser: &Browser) -> Result<(), Vec<String>> {
    browser.wait_for("#send select[name=app]", "hello");
    // The page has scrolled to the previous request, and its header may cover the form.
    browser.run("document.querySelector('#map-detail').replaceChildren(); scrollTo(0, 0)");
    browser.run(
        "const form = document.querySelector('#send'); form.method.value = 'POST'; form.from.value = 'nrt'; \
         form.app.value = 'hello'",
    );
    browser.click("#send button:enabled");
    let words = eventually("the page shows the decisions", TIMEOUT, || {
        let words = browser.texts("#map-detail .words li");
        if words.iter().any(|step| step.contains("answered")) { Ok(words) } else { Err(words) }
    });
    if words.iter().any(|step| step.contains("answered 200")) { Ok(()) } else { Err(words) }
}

/// Sends a write and returns the regions that it passed, from the list of the latest requests.
fn route_of_write(browser: &Browser) -> Result<String, Vec<String>> {
    send_write(browser)?;
    // The list stands still under the pointer, where the page may have scrolled it.
    browser.run("scrollTo(0, 0)");
    let route = "#latest a[aria-current] .route";
    Ok(eventually("the request is in the list", TIMEOUT, || {
        browser.texts(route).pop().ok_or_else(|| browser.texts("#latest:hover, #latest a"))
    }))
}

/// Cuts the link between Virginia and Tokyo by a click, and sends writes until one succeeds. Those that are under way
/// before the nodes notice the cut may fail, because the proxy must not send them twice.
fn cut_link_and_send_write<T>(browser: &Browser, send: impl Fn(&Browser) -> Result<T, Vec<String>>) -> T {
    browser.click(LINK);
    browser.wait_for(LINK, "cut");
    eventually("a write takes another way", TIMEOUT, || send(browser))
}

#[test]
fn newcomer_cuts_a_link_and_sees_the_next_request_take_another_way() {
    let browser = match Browser::start() {
        Ok(browser) => browser,
        Err(reason) => return skipped("dashboard", &reason),
    };
    let cluster = Cluster::up(&["--regions", "iad,lhr,nrt", "--latency", "real", "--trace-sample", "1"]);
    open(&browser, &cluster);
    let address = browser.run("return location.href");
    assert!(!json_string(&address).contains("skt_"), "the token disappears from the address bar: {address}");
    eventually("three regions are on the map", TIMEOUT, || {
        let regions = browser.texts(".region .name");
        if regions == ["Ashburn", "London", "Tokyo"] { Ok(()) } else { Err(regions) }
    });

    assert_eq!(route_of_write(&browser).as_deref(), Ok("nrt → iad"));
    browser.wait_for("#map-detail .words li", "replay 1 to");
    eventually("the waterfall shows both nodes", TIMEOUT, || {
        let places = browser.texts(".waterfall b");
        let has = |node: &str| places.iter().any(|place| place == node);
        if has("nrt-1") && has("iad-1") { Ok(()) } else { Err(places) }
    });

    assert_eq!(cut_link_and_send_write(&browser, route_of_write), "nrt → lhr → iad");
    browser.wait_for("#map-detail .words li", "through lhr-1");
    browser.wait_for("#map-detail .causes li", "the fault `partition iad nrt`");
    browser.wait_for("#map-detail .waterfall", "the app answers 200");
    browser.run("document.querySelector('#map-detail').scrollIntoView({ block: 'end' })");
    picture(&browser, "dashboard-cause");
    browser.run("scrollTo(0, 0)");

    browser.click(LINK);
    browser.wait_for(LINK, "ms");
    browser.wait_for("#message", "Healed");
    eventually("requests take the direct way again", TIMEOUT, || {
        let route = route_of_write(&browser);
        if route.as_deref() == Ok("nrt → iad") { Ok(()) } else { Err(route) }
    });
    assert_eq!(cluster.skein_json(&["chaos", "list", "--json"])["faults"], json!([]));
}

#[test]
fn page_sends_to_an_app_with_https_and_shows_its_cold_start_as_one_bar() {
    require!("chromium", "chromedriver", "python3");
    let browser = Browser::start().unwrap();
    let cluster = Cluster::up(&["--regions", "iad", "--no-demo", "--trace-sample", "1"]);
    open(&browser, &cluster);
    let config = cluster.environment.path().join("fly.toml");
    let shop = "app = \"shop\"\n[http_service]\nforce_https = true\nauto_stop_machines = \"stop\"\nauto_start_machines = true\n\
                [[http_service.checks]]\npath = \"/dev/\"\n";
    std::fs::write(&config, shop).unwrap();
    cluster.skein(&["apps", "create", "a-database"]).expect_success();
    let server = "sleep 0.5; exec python3 -m http.server -d / -b 127.0.0.1 $PORT";
    cluster.skein(&["deploy", "-c", config.to_str().unwrap(), "--", "sh", "-c", server]).expect_success();
    browser.wait_for("#chart g.deploy", "Release v1 of shop");

    browser.click("[data-view=faults]");
    browser.wait_for("#faults li", "stopped (autostop");
    browser.open(&format!(
        "{}#/apps/shop",
        json_string(&cluster.up_output["dashboard"]).split('#').next().unwrap()
    ));
    browser.wait_for(".app-links a", "https://shop.localhost:");
    browser.click(".machine-row summary");
    browser.wait_for(".machine-detail li", "not run while the Machine is stopped");
    browser.resize(1_280, 950);
    browser.click("[data-view=map]");
    browser.click("#send button:enabled");

    browser.wait_for("#map-detail .words li", "answered 200");
    browser.wait_for(".waterfall .label", "the app answers 200");
    let bars = browser.texts(".waterfall .label");
    assert_eq!(bars.iter().filter(|bar| bar.contains("Machine starts")).count(), 1, "{bars:?}");
    assert!(bars.iter().all(|bar| !bar.contains("failed")), "{bars:?}");
    browser.wait_for("#map-detail .causes li", "the request waited for a start");
    picture(&browser, "dashboard-cold-start");
}

/// Runs the first scenario of the list in the view *Faults*, and waits until its time line shows the fault.
fn start_scenario(browser: &Browser) {
    browser.click("[data-view=faults]");
    browser.wait_for("#scenario-form select", "The only server in Tokyo");
    browser.click("#scenario-form button");
    browser.wait_for("#scenario-run .events", "kill nrt-1");
}

#[test]
fn page_runs_a_scenario_and_shows_its_time_line_and_verdicts() {
    // The verdict allows no late answer.
    crate::support::run_alone();
    let browser = match Browser::start() {
        Ok(browser) => browser,
        Err(reason) => return skipped("scenarios in the dashboard", &reason),
    };
    let cluster = Cluster::up(&["--regions", "iad,lhr,nrt"]);
    open(&browser, &cluster);

    start_scenario(&browser);

    browser.wait_for("#scenario-run .outcome", "Running");
    browser.wait_for(".verdicts h3", "Did the app survive?");
    assert_eq!(
        browser.texts("#scenario-run .outcome"),
        ["✓ Survived"],
        "{:#?}",
        browser.texts(".verdicts li")
    );
    browser.wait_for(".verdicts li", "got no answer from nrt-1");
    let report = cluster.api("GET", "/skein/v1/testbed/scenarios/run/report").send().unwrap().text();
    assert!(report.contains("The only server in Tokyo"), "{report}");
    browser.resize(1_280, 800);
    browser.run("document.querySelector('#scenarios').scrollIntoView()");
    picture(&browser, "dashboard-scenario");
}

#[test]
fn page_follows_the_cluster_after_its_node_has_restarted_and_shows_markup_as_text() {
    let browser = match Browser::start() {
        Ok(browser) => browser,
        Err(reason) => return skipped("dashboard", &reason),
    };
    let cluster = Cluster::up(&["--regions", "iad"]);
    open(&browser, &cluster);

    cluster.kill("iad-1");
    browser.wait_for("#connection", "Connecting");
    cluster.skein(&["node", "restart", "iad-1"]).expect_success();
    browser.wait_for("#connection", "Live");

    // As HTML, this path would be shown as `/<b>`.
    let path = "/&lt;b&gt;";
    eventually("the page shows a new request", TIMEOUT, || {
        Request::get(cluster.dedicated_endpoint("hello", "iad-1"), path).send().unwrap();
        let rows = browser.texts("#latest a");
        if rows.iter().any(|row| row.contains(path)) { Ok(()) } else { Err(rows) }
    });
}

#[test]
fn page_without_a_valid_token_shows_nothing() {
    let browser = match Browser::start() {
        Ok(browser) => browser,
        Err(reason) => return skipped("dashboard", &reason),
    };
    let cluster = Cluster::up(&["--regions", "iad"]);
    let address = json_string(&cluster.up_output["dashboard"]);
    let (page, token) = address.split_once("#token=").unwrap();
    for url in [page.to_owned(), format!("{page}#token=skt_wrong")] {
        browser.open(&url);
        browser.wait_for("#login", "Token");
        assert_eq!(browser.texts("main"), [""; 0], "{url}");
    }
    browser.type_into("#token", token);
    browser.click("#login button");
    browser.wait_for(".region .name", "Ashburn");
}

/// `just screenshots` has this test write the pictures of `docs/guides/dashboard.md`. Look at each of them before you commit
/// it.
#[test]
fn pictures_for_the_documentation_can_be_taken() {
    let browser = match Browser::start() {
        Ok(browser) => browser,
        Err(reason) => return skipped("pictures of the dashboard", &reason),
    };
    let discarded = tempfile::tempdir().unwrap();
    let documentation = env("SKEIN_PICTURES").map(PathBuf::from);
    let directory = documentation.as_deref().unwrap_or(discarded.path());
    let cluster = Cluster::up(&["--regions", "iad,lhr,nrt", "--latency", "real", "--trace-sample", "1"]);
    let config = cluster.environment.path().join("fly.toml");
    let shop = "app = \"shop\"\nprimary_region = \"lhr\"\n[build]\nimage = \"skein/hello\"\n[http_service]\n";
    std::fs::write(&config, shop).unwrap();
    cluster.skein(&["deploy", "-c", config.to_str().unwrap(), "--regions", "iad,lhr,nrt"]).expect_success();
    let edges: Vec<_> = ["hello", "shop"]
        .into_iter()
        .flat_map(|app| cluster.node_names().into_iter().map(move |node| (app, node)))
        .map(|(app, node)| cluster.dedicated_endpoint(app, &node))
        .collect();
    open(&browser, &cluster);

    let stopped = &AtomicBool::new(false);
    std::thread::scope(|scope| {
        let _stop_clients = SetOnDrop(stopped);
        for (index, edge) in edges.into_iter().enumerate() {
            let path = ["/", "/", "/health", "/status/404"][index % 4];
            let pause = Duration::from_millis(300 + 90 * index as u64);
            scope.spawn(move || {
                for number in (0..).take_while(|_| !stopped.load(Ordering::Relaxed)) {
                    let request =
                        if number % 3 == 0 { Request::post(edge, "/", "") } else { Request::get(edge, path) };
                    // A request may fail while a link is cut.
                    let _reply = request.send();
                    std::thread::sleep(pause);
                }
            });
        }
        let picture = |name: &str, scheme: &str| {
            browser.prefer_color_scheme(scheme);
            if documentation.is_some() {
                // The picture then has the traffic, traces and log lines of this time.
                std::thread::sleep(Duration::from_secs(2));
            }
            browser.take_picture(&directory.join(format!("{name}.webp")));
        };
        browser.resize(1_280, 960);
        cut_link_and_send_write(&browser, send_write);
        browser.run("scrollTo(0, 0)");
        picture("dashboard-request", "dark");
        browser.click("#map-detail .close");
        browser.resize(1_280, 1_140);
        browser.run("scrollTo(0, 0)");
        picture("dashboard-map", "light");
        browser.resize(1_280, 800);
        browser.click("[data-view=apps]");
        picture("dashboard-apps", "light");
        browser.click("[data-view=faults]");
        picture("dashboard-faults", "light");
    });
}

#[test]
fn page_injects_a_fault_between_apps_and_follows_nodes_that_come_and_go() {
    require!(root);
    let browser = match Browser::start() {
        Ok(browser) => browser,
        Err(reason) => return skipped("dashboard", &reason),
    };
    let cluster = Cluster::up(&["--regions", "iad,lhr", "--isolation", "netns"]);
    cluster.skein(&["apps", "create", "db"]).expect_success();
    cluster
        .skein(&["machines", "run", "-a", "db", "--region", "iad", "--image", "skein/hello"])
        .expect_success();
    open(&browser, &cluster);
    browser.click("a[data-view=faults]");
    browser.wait_for(".between select[name=to]", "db");
    for option in ["[name=from] [value=hello]", "[name=to] [value=db]", "[name=effect] [value^=latency]"] {
        browser.click(&format!(".between {option}"));
    }
    browser.click("form.inject button[type=submit]");
    browser.wait_for("#faults .fault-list", "hello ↔ db: packets are delayed");
    assert_eq!(
        cluster.skein_json(&["chaos", "list", "--json"])["faults"][0]["text"],
        "latency hello db 200ms"
    );
    picture(&browser, "dashboard-between-apps");

    browser.click("a[data-view=map]");
    browser.wait_for("#map-faults", "latency hello db 200ms");
    cluster.skein(&["node", "add", "--region", "fra"]).expect_success();
    browser.wait_for(".region .name", "Frankfurt");
    cluster.skein(&["node", "drain", "fra-1"]).expect_success();
    cluster.skein(&["node", "remove", "fra-1", "--yes"]).expect_success();
    eventually("Frankfurt has left the map", TIMEOUT, || {
        let regions = browser.texts(".region .name");
        if regions == ["Ashburn", "London"] { Ok(()) } else { Err(regions) }
    });
}
