//! The terminal: it is set up for the view, and restored however the program ends.

use std::io::{self, BufWriter, Stdout};
use std::panic;
use std::sync::Once;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread::JoinHandle;
use std::time::Duration;

use anyhow::Context as _;
use crossterm::event::{self, Event, KeyEvent, KeyEventKind};
use crossterm::terminal::{
    Clear, ClearType, EnterAlternateScreen, LeaveAlternateScreen, disable_raw_mode, enable_raw_mode,
};
use crossterm::{cursor, execute};
use ratatui::Terminal;
use ratatui::backend::CrosstermBackend;
use tokio::sync::mpsc;

/// The interval at which the thread that reads keys checks whether it is still needed.
const POLL_INTERVAL: Duration = Duration::from_millis(100);
/// More than a large screen with colours, so that a terminal gets it in one piece and shows no half of it.
const OUTPUT_BUFFER: usize = 256 << 10;

/// Whether the terminal has to be restored.
static IS_OPEN: AtomicBool = AtomicBool::new(false);

/// A terminal in raw mode with an empty screen.
pub(super) struct Screen {
    pub(super) terminal: Terminal<CrosstermBackend<BufWriter<Stdout>>>,
    input: mpsc::Receiver<Input>,
    /// Reads the keys.
    reader: JoinHandle<()>,
    _restore: RestoreGuard,
}

impl Screen {
    pub(super) fn open() -> anyhow::Result<Self> {
        static HOOK: Once = Once::new();
        HOOK.call_once(|| {
            let hook = panic::take_hook();
            panic::set_hook(Box::new(move |info| {
                // Otherwise, the message would disappear with the screen of the view.
                restore();
                hook(info);
            }));
        });
        IS_OPEN.store(true, Ordering::Relaxed);
        let guard = RestoreGuard;
        let set_up = || {
            enable_raw_mode()?;
            // Terminals without an alternate screen still show what was there.
            execute!(io::stdout(), EnterAlternateScreen, Clear(ClearType::All))?;
            let output = BufWriter::with_capacity(OUTPUT_BUFFER, io::stdout());
            Terminal::new(CrosstermBackend::new(output))
        };
        let terminal = set_up().context("set the terminal up; `skein top --once` works without one")?;
        let (sender, input) = mpsc::channel(64);
        let reader = std::thread::Builder::new().name("keys".into()).spawn(move || read_keys(&sender));
        let reader = reader.context("start the thread that reads keys")?;
        Ok(Self { terminal, input, reader, _restore: guard })
    }

    /// Waits for the user. Returns `None` when the terminal is closed.
    pub(super) async fn next(&mut self) -> Option<Input> {
        self.input.recv().await
    }

    /// Restores the terminal. Then this program reads no keys any more, and another one can.
    pub(super) fn close(self) {
        let Self { input, reader, .. } = self;
        drop(input);
        // Takes at most `POLL_INTERVAL`. A panic was already reported.
        reader.join().unwrap_or_default();
    }
}

/// Restores the terminal when it is dropped.
struct RestoreGuard;

impl Drop for RestoreGuard {
    fn drop(&mut self) {
        restore();
    }
}

/// Leaves the terminal as the shell expects it. Errors are ignored, because the terminal may be closed.
fn restore() {
    // Leaving the screen a second time would move the cursor into the message of a panic.
    if IS_OPEN.swap(false, Ordering::Relaxed) {
        execute!(io::stdout(), LeaveAlternateScreen, cursor::Show).unwrap_or_default();
        disable_raw_mode().unwrap_or_default();
    }
}

/// What the user does.
#[derive(Debug)]
pub(super) enum Input {
    Key(KeyEvent),
    /// The terminal has another size.
    Resized,
}

/// Reads what the user does, until the receiver is dropped or the terminal is closed.
fn read_keys(sender: &mpsc::Sender<Input>) {
    while !sender.is_closed() {
        let event = event::poll(POLL_INTERVAL).and_then(|is_ready| is_ready.then(event::read).transpose());
        let input = match event {
            Ok(Some(Event::Key(key))) if key.kind != KeyEventKind::Release => Input::Key(key),
            Ok(Some(Event::Resize(..))) => Input::Resized,
            Ok(_) => continue,
            Err(_) => return,
        };
        if sender.blocking_send(input).is_err() {
            return;
        }
    }
}
