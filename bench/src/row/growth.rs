//! What grows with the number of apps and of nodes.

use std::time::Duration;

use anyhow::Context as _;
use hyper::Method;
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep};

use crate::app::App;
use crate::figure::Figure;
use crate::http::Client;
use crate::load::{Load, sum};
use crate::program::skein::{Cluster, Cores, ONE_HOP, cluster_of};
use crate::program::{Running, start_selected};
use crate::report::{Better, Report};
use crate::rounds::{rounds, settings};
use crate::{Args, process};

const FEW_APPS: usize = 10;
const CHANGES_PER_TURN: usize = 20;
/// The calls that create apps at the same time.
const CALLERS: usize = 16;
/// How long new nodes may still be busy, and how long they are measured after that.
const IDLE_TIME: Duration = Duration::from_secs(10);

/// Measures a node with many apps beside one with few.
pub(super) async fn apps(args: &Args) -> anyhow::Result<Vec<Report>> {
    let app = App::start().await?;
    let mut programs = Vec::new();
    for count in [args.apps, FEW_APPS] {
        for mut program in start_selected(&[ONE_HOP], args, app.address).await?.0 {
            create_apps(&program, "app", count - 1, CALLERS).await?;
            program.name = format!("{}, {count} apps", program.build());
            program.ready("/").await?;
            programs.push(program);
        }
    }
    let load =
        |program: &Running| Load { address: program.address, path: "/", connections: args.connections };
    let (requests, _) = rounds(args).saturate(&programs, load).await?;
    let changes = cost_of_a_change(&programs, args.changes).await?;
    let requests =
        Report::new("requests, by apps", "requests/s", Better::Higher, settings(args)).with(requests, vec![]);
    let settings = format!("processor time of the node for each of {} new apps", args.changes);
    let changes = Report::new("a change, by apps", "ms", Better::Lower, settings).with(changes, vec![]);
    Ok(vec![
        requests.with_ratios().with_wanted_ratio(&format!("skein, {FEW_APPS} apps"), 0.95),
        changes.with_ratios(),
    ])
}

/// Returns each program's processor time for one of `count` new apps, in milliseconds.
async fn cost_of_a_change(programs: &[Running], count: usize) -> anyhow::Result<Vec<Figure>> {
    let mut used = vec![Duration::ZERO; programs.len()];
    for done in (0..count).step_by(CHANGES_PER_TURN) {
        for (program, used) in programs.iter().zip(&mut used) {
            let before = program.cpu_time()?;
            create_apps(program, &format!("further-{done}"), CHANGES_PER_TURN.min(count - done), 1).await?;
            *used += program.cpu_time()?.saturating_sub(before);
        }
    }
    let millis = used.into_iter().map(|used| used.as_secs_f64() * 1e3 / count as f64);
    Ok(programs.iter().zip(millis).map(|(program, millis)| program.figure(vec![millis])).collect())
}

async fn create_apps(program: &Running, prefix: &str, count: usize, callers: usize) -> anyhow::Result<()> {
    let cluster = cluster_of(program)?;
    let mut tasks = JoinSet::new();
    let url = format!("{}/v1/apps", cluster.json["nodes"][0]["api"].as_str().context("no API")?);
    for caller in 0..callers {
        let call = |number| {
            let body =
                serde_json::json!({ "app_name": format!("{prefix}-{number}"), "org_slug": "personal" });
            (cluster.request(Method::POST, &url).header("content-type", "application/json"), body.to_string())
        };
        let calls: Vec<_> = (caller..count).step_by(callers).map(call).collect();
        tasks.spawn(async move {
            let client = Client::new();
            let count = calls.len() as u64;
            for (request, body) in calls {
                client.send_body(request, body.into()).await?;
            }
            Ok(count)
        });
    }
    sum(tasks).await.map(drop)
}

/// Measures a large cluster without apps, once for each build.
pub(super) async fn nodes(args: &Args) -> anyhow::Result<Vec<Report>> {
    let count = args.idle_nodes.to_string();
    let mut starts = Vec::new();
    let mut loads = Vec::new();
    for (name, args) in args.builds() {
        let began = Instant::now();
        let cluster = Cluster::up(&args.skein, Cores::All, &["--nodes", &count, "--no-demo"])?;
        let figure = |value| Figure::new(name, &cluster.version, &cluster.command, vec![value]);
        starts.push(figure(began.elapsed().as_secs_f64()));
        let used = || cluster.pids()?.into_iter().map(process::cpu_time).sum::<anyhow::Result<Duration>>();
        sleep(IDLE_TIME).await;
        let before = used()?;
        sleep(IDLE_TIME).await;
        loads.push(figure(100.0 * used()?.saturating_sub(before).div_duration_f64(IDLE_TIME)));
    }
    let report = |title, unit, figures| {
        let settings = format!("{count} nodes with real latencies");
        Report::new(title, unit, Better::Lower, settings).with(figures, vec![]).with_ratios()
    };
    Ok(vec![report("start of many nodes", "s", starts), report("many idle nodes", "% of a core", loads)])
}
