//! What images cost. `umoci` makes them here, from BusyBox and from files that compress to half their size.

use std::fs;
use std::io::Read as _;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

use anyhow::Context as _;
use serde_json::{Value, json};
use tokio::time::Instant;

use crate::Args;
use crate::figure::Figure;
use crate::program::skein::{Cluster, Cores};
use crate::report::{Better, Report};
use crate::rounds::in_turn;

const FILE_BYTES: u64 = 50_000;
const FILES_OF_IMAGE: usize = 4_000;
const FILES_OF_CHANGE: usize = 4;
const BYTES_OF_PULL: u64 = 2_000_000_000;

/// A node with the app `bench`, and an image layout beside it.
struct Bench {
    cluster: Cluster,
    layout: PathBuf,
}

impl Bench {
    fn new(args: &Args) -> anyhow::Result<Self> {
        let cluster =
            Cluster::up(&args.skein, Cores::All, &["--regions", "iad", "--no-demo", "--isolation", "netns"])?;
        cluster.skein(&["apps", "create", "bench"])?;
        let bench = Self { layout: cluster.home().join("layout"), cluster };
        bench.sh("umoci init --layout layout; umoci new --image layout:1; umoci config --image layout:1 --config.env PATH=/")?;
        bench.add_layer(|directory| {
            bench.sh(&format!("cp $(command -v busybox) '{}/sleep'", directory.display()))
        })?;
        Ok(bench)
    }

    fn sh(&self, script: &str) -> anyhow::Result<()> {
        self.cluster
            .output(Command::new("sh").args(["-ec", script]).current_dir(self.cluster.home()))
            .map(drop)
    }

    /// Returns the size of the layer.
    fn add_layer(&self, fill: impl FnOnce(&Path) -> anyhow::Result<()>) -> anyhow::Result<u64> {
        let directory = tempfile::tempdir_in(self.cluster.home())?;
        fill(directory.path())?;
        self.sh(&format!(
            "chmod 755 '{0}'; umoci insert --image layout:1 '{0}' /",
            directory.path().display()
        ))?;
        let read = |path: PathBuf| anyhow::Ok(serde_json::from_slice::<Value>(&fs::read(path)?)?);
        let digest = read(self.layout.join("index.json"))?["manifests"][0]["digest"].take();
        let manifest =
            read(self.layout.join("blobs").join(digest.as_str().context("no image")?.replace(':', "/")))?;
        manifest["layers"].as_array().and_then(|layers| layers.last()?["size"].as_u64()).context("no layer")
    }

    fn add_files(&self, count: usize) -> anyhow::Result<u64> {
        self.add_layer(|directory| {
            let mut random = fs::File::open("/dev/urandom")?;
            for number in 0..count {
                let mut bytes = Vec::new();
                let parent = directory.join((number / 50).to_string());
                random.by_ref().take(FILE_BYTES).read_to_end(&mut bytes)?;
                fs::create_dir_all(&parent)?;
                fs::write(
                    parent.join(number.to_string()),
                    bytes.iter().map(|byte| b'a' + byte % 16).collect::<Vec<_>>(),
                )?;
            }
            Ok(())
        })
    }

    fn image(&self) -> String {
        format!("oci:{}:1", self.layout.display())
    }

    /// Creates a Machine without starting it, and returns its id and what the command has said.
    fn create(&self, options: &[&str]) -> anyhow::Result<(String, String)> {
        let mut command = self.cluster.command();
        command
            .args(["machines", "run", "-a", "bench", "--json", "--skip-start"])
            .args(options)
            .args(["--", "sleep", "3600"]);
        let (machine, notes) = self.cluster.outputs(&mut command)?;
        Ok((serde_json::from_str::<Value>(&machine)?["id"].as_str().context("no Machine")?.to_owned(), notes))
    }

    /// The time that `skein machines start` takes, in milliseconds.
    fn start_and_stop(&self, id: &str) -> anyhow::Result<f64> {
        let begin = Instant::now();
        self.cluster.skein(&["machines", "start", id, "-a", "bench"])?;
        let millis = begin.elapsed().as_secs_f64() * 1e3;
        self.cluster.skein(&["machines", "stop", id, "-a", "bench"])?;
        Ok(millis)
    }

    fn report(
        &self,
        title: &'static str,
        unit: &'static str,
        settings: &str,
        rounds: [(&str, &str, Vec<f64>); 2],
    ) -> Report {
        let figures =
            rounds.map(|(name, command, values)| Figure::new(name, &self.cluster.version, command, values));
        Report::new(title, unit, Better::Lower, settings.to_owned())
            .with(figures.into(), vec![])
            .with_ratios()
    }
}

pub(super) async fn start(args: &Args) -> anyhow::Result<Report> {
    let mut builds = Vec::new();
    for (build, args) in args.builds() {
        let bench = Bench::new(&args)?;
        bench.add_files(FILES_OF_IMAGE)?;
        let (of_image, _) = bench.create(&["--image", &bench.image()])?;
        let (of_directory, _) = bench.create(&[])?;
        bench.start_and_stop(&of_image)?;
        bench.sh("sync")?;
        builds.push((build, bench, [of_image, of_directory]));
    }
    let times = in_turn(args.rounds, &builds, async |(_, bench, [of_image, of_directory])| {
        Ok((bench.start_and_stop(of_image)?, bench.start_and_stop(of_directory)?))
    })
    .await?;
    let mut reports = builds.iter().zip(times).map(|((build, bench, _), times)| {
        let (image, directory) = times.into_iter().unzip();
        let command = "skein machines start";
        let rounds = [("skein", command, image), ("from a directory", command, directory)];
        let settings = "an image of 200 MB that the node has unpacked";
        (build, bench.report("start a Machine from an image", "ms", settings, rounds))
    });
    let (_, mut report) = reports.next().context("no build")?;
    reports.for_each(|(build, further)| report.add_build(build, further));
    Ok(report)
}

pub(super) async fn unpack(args: &Args) -> anyhow::Result<Report> {
    let bench = Bench::new(args)?;
    bench.add_files(FILES_OF_IMAGE)?;
    let rounds = (0..args.rounds).map(|round| {
        // Each round needs an image that the node has not unpacked.
        bench.add_files(1)?;
        let (id, _) = bench.create(&["--image", &bench.image()])?;
        bench.sh("sync")?;
        let first_start = bench.start_and_stop(&id)?;
        let begin = Instant::now();
        bench.sh(&format!("umoci raw unpack --image layout:1 unpacked-{round}"))?;
        Ok((first_start, begin.elapsed().as_secs_f64() * 1e3))
    });
    let (skein, umoci) = rounds.collect::<anyhow::Result<_>>()?;
    let rounds = [("skein", "the first skein machines start", skein), ("umoci", "umoci raw unpack", umoci)];
    Ok(bench.report("unpack an image", "ms", "4,000 files of together 200 MB, with gzip", rounds))
}

pub(super) async fn change(args: &Args) -> anyhow::Result<Report> {
    let bench = Bench::new(args)?;
    bench.add_files(FILES_OF_IMAGE)?;
    bench.create(&["--image", &bench.image()])?;
    let rounds = (0..args.rounds).map(|_| {
        let layer = bench.add_files(FILES_OF_CHANGE)?;
        let (_, notes) = bench.create(&["--image", &bench.image()])?;
        let sent = notes
            .split_once(" bytes were sent")
            .and_then(|(before, _)| before.rsplit(' ').next()?.parse::<f64>().ok());
        Ok((sent.with_context(|| format!("no size in {notes}"))? / 1e3, layer as f64 / 1e3))
    });
    let (sent, layer) = rounds.collect::<anyhow::Result<_>>()?;
    let rounds = [("skein", "skein machines run --image", sent), ("the layer", "umoci insert", layer)];
    Ok(bench.report("upload a changed image", "kB", "an image of 200 MB with a new small layer", rounds))
}

/// Another cluster is the registry.
pub(super) async fn pull(args: &Args) -> anyhow::Result<Report> {
    let source = Bench::new(args)?;
    let bench = Bench::new(args)?;
    source.add_layer(|directory| {
        source.sh(&format!("head -c {BYTES_OF_PULL} /dev/urandom > '{}/big'", directory.display()))
    })?;
    source.create(&["--image", &source.image()])?;
    let images: Value =
        serde_json::from_str(&source.cluster.skein(&["images", "list", "-a", "bench", "--json"])?)?;
    let api = &source.cluster.json["api"];
    let host = api["url"].as_str().context("no API")?.trim_start_matches("http://");
    let login = json!({"auths": {host: {"username": "x", "password": api["token"]}}});
    fs::write(bench.cluster.home().join("config.json"), login.to_string())?;
    let image = format!("{host}/bench@{}", images[0]["digest"].as_str().context("no digest")?);

    let pid = bench.cluster.pids()?[0];
    let megabytes = || crate::process::memory(pid).map(|memory| memory.rss as f64 / f64::from(1 << 20));
    let before = megabytes()?;
    let mut peak = 0.0_f64;
    std::thread::scope(|scope| {
        let pull = scope.spawn(|| bench.start_and_stop(&bench.create(&["--image", &image])?.0));
        while !pull.is_finished() {
            peak = peak.max(megabytes()?);
            std::thread::sleep(Duration::from_millis(50));
        }
        pull.join().ok().context("the pull has panicked")?
    })?;
    let rounds = [("skein", "skein machines run --image", vec![peak]), ("before the pull", "", vec![before])];
    Ok(bench.report(
        "memory during a pull",
        "MiB",
        "the most resident memory of a node that pulls and unpacks 2 GB",
        rounds,
    ))
}
