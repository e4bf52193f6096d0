//! What a further backup of a volume costs. Its files are random, so they do not compress.

use std::fs::{self, File};
use std::io::{self, Read as _};
use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::Context as _;
use serde_json::Value;
use tokio::time::Instant;

use crate::Args;
use crate::figure::Figure;
use crate::program::skein::{Cluster, Cores};
use crate::program::version;
use crate::report::{Better, Report};

const FILES: usize = 50_000;
const FILE_BYTES: u64 = 20_000;
const LARGE_BYTES: u64 = 1_000_000_000;
const MANY_FILES: &str = "1 GB in 50,000 files, of which 1 % were written anew";

/// Keeps changing the file `busy`, and notes in `pauses` for how many milliseconds it did not run.
const APP: &str = "import os, time
os.chdir(os.environ.get('SKEIN_MOUNT_DATA', '/data'))
busy, pauses, last = os.open('busy', os.O_RDWR | os.O_CREAT), open('pauses', 'a', 1), time.monotonic()
while True:
    os.pwrite(busy, os.urandom(8), 0)
    time.sleep(0.005)
    now = time.monotonic()
    if now - last > 0.02: print((now - last) * 1000, file=pauses)
    last = now";

/// A node whose backups go to the directory `skein`, beside the repository `restic`.
struct Bench {
    cluster: Cluster,
    volume: PathBuf,
}

struct Cost {
    bytes: f64,
    millis: f64,
    pause_millis: f64,
}

fn write_random(path: &Path, bytes: u64) -> io::Result<()> {
    io::copy(&mut File::open("/dev/urandom")?.take(bytes), &mut File::create(path)?).map(drop)
}

impl Bench {
    fn new(args: &Args) -> anyhow::Result<Self> {
        let cluster = Cluster::up(
            &args.skein,
            Cores::All,
            &["--regions", "iad", "--no-demo", "--acme-resolver", "127.0.0.1:9"],
        )?;
        let app = cluster.home().join("app");
        fs::create_dir(&app)?;
        fs::write(app.join("fly.toml"), "app = 'bench'\n[mounts]\nsource = 'data'\ndestination = '/data'")?;
        cluster.output(cluster.command().current_dir(&app).args(["deploy", "--", "python3", "-c", APP]))?;
        let volumes: Value =
            serde_json::from_str(&cluster.skein(&["volumes", "list", "-a", "bench", "--json"])?)?;
        let id = volumes[0]["id"].as_str().context("no volume")?;
        cluster.skein(&["backup", "setup", "--to", &cluster.home().join("skein").to_string_lossy()])?;
        let volume =
            cluster.output(Command::new("find").arg(cluster.home()).args(["-type", "d", "-name", id]))?;
        let bench = Self { cluster, volume: volume.trim().into() };
        bench.cluster.output(bench.restic().arg("init"))?;
        Ok(bench)
    }

    fn restic(&self) -> Command {
        let mut restic = Command::new("restic");
        restic.current_dir(self.cluster.home()).env("RESTIC_PASSWORD", "bench");
        restic.args(["--repo", "restic", "--cache-dir", "cache"]);
        restic
    }

    fn write_files(&self, mut numbers: impl Iterator<Item = usize>) -> io::Result<()> {
        numbers.try_for_each(|number| {
            let directory = self.volume.join((number / 100).to_string());
            fs::create_dir_all(&directory)?;
            write_random(&directory.join(number.to_string()), FILE_BYTES)
        })
    }

    fn measure(&self, store: &str, backup: &mut Command) -> anyhow::Result<Cost> {
        let size = || {
            let line =
                self.cluster.output(Command::new("du").arg("-sb").arg(self.cluster.home().join(store)))?;
            anyhow::Ok(line.split('\t').next().context("no size")?.parse::<f64>()?)
        };
        self.cluster.output(&mut Command::new("sync"))?;
        let before = size()?;
        fs::write(self.volume.join("pauses"), "")?;
        let began = Instant::now();
        self.cluster.output(backup)?;
        let millis = began.elapsed().as_secs_f64() * 1e3;
        let pauses: Result<Vec<f64>, _> =
            fs::read_to_string(self.volume.join("pauses"))?.lines().map(str::parse).collect();
        Ok(Cost { bytes: size()? - before, millis, pause_millis: pauses?.into_iter().fold(0.0, f64::max) })
    }

    fn by_skein(&self) -> anyhow::Result<Cost> {
        self.measure("skein", self.cluster.command().args(["backup", "create"]))
    }

    fn by_both(&self) -> anyhow::Result<[Cost; 2]> {
        Ok([self.by_skein()?, self.measure("restic", self.restic().arg("backup").arg(&self.volume))?])
    }
}

pub(super) async fn run(args: &Args) -> anyhow::Result<Vec<Report>> {
    let restic = version("restic", "version").context("this row needs restic")?;
    let bench = Bench::new(args)?;
    bench.write_files(0..FILES)?;
    let first = bench.by_both()?;
    let mut rounds = Vec::new();
    for round in 0..args.rounds {
        bench.write_files((round % 100..FILES).step_by(100))?;
        rounds.push(bench.by_both()?);
    }
    drop(bench);
    let bench = Bench::new(args)?;
    write_random(&bench.volume.join("busy"), LARGE_BYTES)?;
    bench.by_skein()?;
    let large =
        (0..args.rounds).map(|_| Ok(bench.by_skein()?.pause_millis)).collect::<anyhow::Result<_>>()?;

    let of_skein = |values| Figure::new("skein", &bench.cluster.version, "skein backup create", values);
    let of_both = |rounds: &[[Cost; 2]], value: fn(&Cost, &Cost) -> f64| {
        let [ours, theirs] =
            [0, 1].map(|who| rounds.iter().map(|round| value(&round[who], &first[who])).collect());
        vec![of_skein(ours), Figure::new("restic", &restic, "restic backup", theirs)]
    };
    let report = |title, unit, settings: &str, figures| {
        Report::new(title, unit, Better::Lower, settings.to_owned()).with(figures, vec![]).with_ratios()
    };
    let pauses = rounds.iter().map(|[ours, _]| ours.pause_millis).collect();
    Ok(vec![
        report(
            "first backup",
            "ms",
            "1 GB in 50,000 files",
            of_both(std::slice::from_ref(&first), |cost, _| cost.millis),
        ),
        report("next backup", "ms", MANY_FILES, of_both(&rounds, |cost, _| cost.millis)),
        report(
            "size of the next backup",
            "% of the first",
            MANY_FILES,
            of_both(&rounds, |cost, first| 100.0 * cost.bytes / first.bytes),
        ),
        report("pause for the next backup", "ms", MANY_FILES, vec![of_skein(pauses)]),
        report("pause for a large file", "ms", "one file of 1 GB that keeps changing", vec![of_skein(large)]),
    ])
}
