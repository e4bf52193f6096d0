//! Writes log lines on a thread of their own, so that a stalled disk or a full pipe does not stop the threads that log.

use std::io::{self, Write};
use std::sync::{Arc, Condvar, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

/// The bytes that may wait for the output. Further lines are dropped and counted.
const MAX_QUEUED_BYTES: usize = 4 << 20;

/// The lines that wait for the output. Each write is one line.
#[derive(Debug, Default)]
pub(crate) struct LogQueue {
    backlog: Mutex<Backlog>,
    changed: Condvar,
}

#[derive(Debug, Default)]
struct Backlog {
    bytes: Vec<u8>,
    dropped_lines: u64,
    /// Whether lines are queued or being written.
    is_busy: bool,
}

impl LogQueue {
    /// Starts the thread, which runs until the process ends. It calls `on_written` whenever the output has taken
    /// lines, with the number of those that were dropped meanwhile.
    pub(crate) fn start(
        mut output: impl Write + Send + 'static,
        on_written: impl Fn(u64) + Send + 'static,
    ) -> io::Result<Arc<Self>> {
        let queue = Arc::new(Self::default());
        let of_thread = Arc::clone(&queue);
        std::thread::Builder::new().name("log".into()).spawn(move || {
            loop {
                let Backlog { bytes, dropped_lines, .. } = of_thread.take();
                // The only place for this error, such as a full disk, would be the same output.
                let _lost = output.write_all(&bytes);
                on_written(dropped_lines);
            }
        })?;
        Ok(queue)
    }

    /// Waits until all lines are written, for at most `timeout`.
    pub(crate) fn wait_until_written(&self, timeout: Duration) {
        drop(self.changed.wait_timeout_while(self.lock(), timeout, |backlog| backlog.is_busy));
    }

    /// Waits for lines. Those of the previous call count as written.
    fn take(&self) -> Backlog {
        let mut backlog = self.lock();
        while backlog.bytes.is_empty() {
            backlog.is_busy = false;
            self.changed.notify_all();
            backlog = self.changed.wait(backlog).unwrap_or_else(PoisonError::into_inner);
        }
        std::mem::replace(&mut backlog, Backlog { is_busy: true, ..Backlog::default() })
    }

    fn lock(&self) -> MutexGuard<'_, Backlog> {
        self.backlog.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl Write for &LogQueue {
    fn write(&mut self, line: &[u8]) -> io::Result<usize> {
        let mut backlog = self.lock();
        if backlog.bytes.len() < MAX_QUEUED_BYTES {
            backlog.bytes.extend_from_slice(line);
        } else {
            backlog.dropped_lines += 1;
        }
        if !std::mem::replace(&mut backlog.is_busy, true) {
            self.changed.notify_all();
        }
        Ok(line.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use std::io::{BufRead as _, BufReader};

    use super::*;

    const TIMEOUT: Duration = Duration::from_secs(30);

    #[test]
    fn lines_for_a_full_pipe_are_kept_in_order_or_counted() {
        let (reader, writer) = io::pipe().unwrap();
        let (report, losses) = std::sync::mpsc::channel();
        let queue = LogQueue::start(writer, move |count| report.send(count).unwrap()).unwrap();
        let count = 3 * MAX_QUEUED_BYTES / 1_000;

        for number in 0..count {
            (&*queue).write_all(format!("{number:0999}\n").as_bytes()).unwrap();
        }

        let numbers = BufReader::new(reader).lines().map_while(|line| line.unwrap().parse::<usize>().ok());
        let reading = std::thread::spawn(|| numbers.collect::<Vec<_>>());
        queue.wait_until_written(TIMEOUT);
        (&*queue).write_all(b"end\n").unwrap();
        let written = reading.join().unwrap();
        let dropped = losses.try_iter().sum::<u64>() as usize;
        assert!(written.is_sorted() && written.len() >= count / 3 && dropped > 0, "{dropped} dropped");
        assert_eq!(written.len() + dropped, count);
    }
}
