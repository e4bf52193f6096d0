//! Clients that send GET and POST in turn at a fixed rate, each on a new connection, and do not retry.

use std::io;
use std::ops::Range;
use std::time::Duration;

use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep_until, timeout};

use super::rig::PROXY;
use crate::servers::HOST;

const TIMEOUT: Duration = Duration::from_secs(10);
/// The number of answers in a row from the near server, after which a proxy counts as settled.
const SETTLED: usize = 40;
const SETTLE_TIMEOUT: Duration = Duration::from_secs(90);

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Answer {
    Near,
    Backup,
    AppError,
    /// An error of the proxy, or nothing in time.
    Lost,
}

pub(super) struct Exchange {
    began: Instant,
    is_post: bool,
    answer: Answer,
}

async fn exchange(is_post: bool) -> Exchange {
    let began = Instant::now();
    let (method, length) = if is_post { ("POST", "content-length: 0\r\n") } else { ("GET", "") };
    let id = fastrand::u64(..);
    let request = format!("{method} /{id} HTTP/1.1\r\nhost: {HOST}\r\nconnection: close\r\n{length}\r\n");
    let asking = async {
        let mut connection = TcpStream::connect(PROXY).await?;
        connection.write_all(request.as_bytes()).await?;
        let mut response = String::new();
        connection.read_to_string(&mut response).await?;
        io::Result::Ok(response)
    };

    let answer = match timeout(TIMEOUT, asking).await {
        Ok(Ok(response)) => match (response.split(' ').nth(1), response.lines().last()) {
            (Some("200"), Some("near")) => Answer::Near,
            (Some("200"), Some("backup")) => Answer::Backup,
            (Some("500"), Some("near")) => Answer::AppError,
            _ => Answer::Lost,
        },
        Ok(Err(_)) | Err(_) => Answer::Lost,
    };
    Exchange { began, is_post, answer }
}

pub(super) async fn warm_up() -> anyhow::Result<()> {
    let deadline = Instant::now() + SETTLE_TIMEOUT;
    let mut in_a_row = 0;
    while in_a_row < SETTLED {
        anyhow::ensure!(Instant::now() < deadline, "the near server does not get the requests");
        in_a_row = if exchange(false).await.answer == Answer::Near { in_a_row + 1 } else { 0 };
    }
    Ok(())
}

/// Returns the exchanges in the order of their beginning. `is_post` is that of the first.
pub(super) async fn send(period: Range<Instant>, gap: Duration, mut is_post: bool) -> Vec<Exchange> {
    let mut clients = JoinSet::new();
    let mut next = period.start;
    while next < period.end {
        sleep_until(next).await;
        clients.spawn(exchange(is_post));
        is_post = !is_post;
        next += gap;
    }

    let mut exchanges = clients.join_all().await;
    exchanges.sort_by_key(|exchange| exchange.began);
    exchanges
}

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(super) struct Tally {
    /// Without the POSTs that had begun before the fault.
    pub(super) failed: usize,
    pub(super) lost_gets: usize,
    pub(super) repeated_posts: usize,
    /// The longest time from the end of a fault to the request from which on the near server has answered all.
    pub(super) return_time: Duration,
}

impl Tally {
    pub(super) fn add(&mut self, exchanges: &[Exchange], fault: &Range<Instant>, repeated_posts: usize) {
        self.repeated_posts += repeated_posts;
        for &Exchange { began, is_post, answer } in exchanges {
            let was_under_way = is_post && began < fault.start;
            self.failed += usize::from(matches!(answer, Answer::AppError | Answer::Lost) && !was_under_way);
            self.lost_gets += usize::from(answer == Answer::Lost && !is_post);
        }

        let returned = exchanges.iter().rev().take_while(|exchange| exchange.answer == Answer::Near).last();
        if let Some(first) = returned.or(exchanges.last()) {
            self.return_time = self.return_time.max(first.began.saturating_duration_since(fault.end));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn tally_leaves_out_posts_under_way_and_waits_for_the_last_detour() {
        use Answer::{AppError, Backup, Lost, Near};
        let start = Instant::now();
        let at = |second| start + Duration::from_secs(second);
        let answers = (0..).zip([Lost, Lost, AppError, Lost, Near, Backup, Near, Near]);
        let exchanges =
            answers.map(|(second, answer)| Exchange { began: at(second), is_post: second % 2 == 1, answer });

        let mut tally = Tally::default();
        tally.add(&Vec::from_iter(exchanges), &(at(2)..at(4)), 0);
        assert_eq!(
            tally,
            Tally { failed: 3, lost_gets: 1, repeated_posts: 0, return_time: Duration::from_secs(2) }
        );
    }
}
