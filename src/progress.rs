//! Shows how far a transfer is: as a bar at a terminal, and as plain lines elsewhere.

use std::collections::BTreeMap;
use std::sync::LazyLock;
use std::time::Duration;

use indicatif::{MultiProgress, ProgressBar, ProgressStyle};
use skein_api_client::{CallError, Client};
use skein_api_types::volumes::VolumeCopyJson;
use skein_model::image::PullProgress;
use skein_model::{AppName, VolumeId};
use tokio::time::Instant;

use crate::out;
use crate::printable::single_line;

const POLL_INTERVAL: Duration = Duration::from_millis(250);
/// Each such call asks all nodes.
const COPY_POLL_INTERVAL: Duration = Duration::from_secs(1);
/// The time between two plain lines about the same step.
const LINE_INTERVAL: Duration = Duration::from_secs(5);
const TEMPLATE: &str = "{wide_msg} [{bar:24}] {decimal_bytes} of {decimal_total_bytes}";

/// It draws only if stderr is a terminal.
static BARS: LazyLock<MultiProgress> = LazyLock::new(MultiProgress::new);

/// One transfer. Its bar disappears when it is dropped.
#[derive(Debug, Default)]
pub(crate) struct Progress {
    bar: Option<ProgressBar>,
    last_line: Option<(String, Instant)>,
}

impl Progress {
    pub(crate) fn show(&mut self, step: &str, done_bytes: u64, total_bytes: u64) {
        if has_bars() {
            let style =
                ProgressStyle::with_template(TEMPLATE).unwrap_or_else(|_| ProgressStyle::default_bar());
            let new = || BARS.add(ProgressBar::new(total_bytes).with_style(style.progress_chars("=> ")));
            let bar = self.bar.get_or_insert_with(new);
            bar.set_message(single_line(step));
            bar.set_length(total_bytes);
            return bar.set_position(done_bytes);
        }
        if self.last_line.as_ref().is_none_or(|(last, time)| last != step || time.elapsed() >= LINE_INTERVAL)
        {
            out::note(&format!("{step}: {} of {}", megabytes(done_bytes), megabytes(total_bytes)));
            self.last_line = Some((step.to_owned(), Instant::now()));
        }
    }
}

impl Drop for Progress {
    fn drop(&mut self) {
        self.bar.iter().for_each(ProgressBar::finish_and_clear);
    }
}

pub(crate) fn has_bars() -> bool {
    !BARS.is_hidden() && !out::is_muted()
}

/// Prints a line above the bars.
pub(crate) fn note(line: &str) {
    BARS.suspend(|| out::note(line));
}

/// A small size is 0.1 MB, so that it does not look empty.
pub(crate) fn megabytes(bytes: u64) -> String {
    format!("{:.1} MB", if bytes == 0 { 0.0 } else { (bytes as f64 / 1e6).max(0.1) })
}

/// Awaits `work`, and meanwhile shows what `ask` says about a pull. `subject` is who pulls.
pub(crate) async fn while_pulling<T, Answer>(
    subject: &str,
    work: impl Future<Output = T>,
    ask: impl Fn() -> Answer,
) -> T
where
    Answer: Future<Output = Result<Option<PullProgress>, CallError>>,
{
    let watch = async {
        let mut progress = Progress::default();
        loop {
            tokio::time::sleep(POLL_INTERVAL).await;
            // If the API fails, `work` reports it.
            if let Ok(Some(pull)) = ask().await {
                progress.show(
                    &format!("{subject} is {} the image", pull.step),
                    pull.done_bytes,
                    pull.total_bytes,
                );
            } else {
                progress = Progress::default();
            }
        }
    };
    tokio::select! {
        result = work => result,
        never = watch => never,
    }
}

/// Awaits `work`, and meanwhile shows the copies of volumes that are under way for `app`, or for any app.
pub(crate) async fn while_copying<T>(
    client: &Client,
    app: Option<&AppName>,
    work: impl Future<Output = T>,
) -> T {
    let watch = async {
        let mut shown: BTreeMap<VolumeId, Progress> = BTreeMap::new();
        loop {
            tokio::time::sleep(COPY_POLL_INTERVAL).await;
            // If the API fails, `work` reports it.
            let Ok(mut copies) = client.volume_copies().await else { continue };
            copies.retain(|copy| copy.total_bytes > 0 && app.is_none_or(|app| *app == copy.app));
            shown.retain(|volume, _| copies.iter().any(|copy| copy.volume == *volume));
            for VolumeCopyJson { volume, node, round, done_bytes, total_bytes, .. } in copies {
                let step = match round {
                    1 => format!("copying to {volume} on {node}"),
                    _ => format!("looking for changes for {volume}, round {round}"),
                };
                shown.entry(volume).or_default().show(&step, done_bytes, total_bytes);
            }
        }
    };
    tokio::select! {
        result = work => result,
        never = watch => never,
    }
}
