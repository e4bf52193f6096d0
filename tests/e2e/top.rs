//! Tests of `skein top`: what a user sees in a terminal, and what is left of it afterwards.

use std::fs::File;
use std::io::{Read, Write};
use std::os::fd::{AsFd, OwnedFd};
use std::process::{Command, ExitStatus};
use std::sync::{Arc, Mutex};

use rustix::pty::{OpenptFlags, grantpt, openpt, ptsname, unlockpt};
use rustix::termios::{Termios, Winsize, tcgetattr, tcsetwinsize};

use crate::support::cluster::json_string;
use crate::support::process::{ChildGuard, run, signal};
use crate::support::{Cluster, Request, TIMEOUT, eventually};

/// A terminal of 80 by 24 cells, and a program that runs in it.
struct Terminal {
    controller: File,
    /// The program's end of the terminal. It stays open, so that the settings can be read after the program.
    end: OwnedFd,
    /// The settings before the program started.
    settings: Termios,
    screen: Arc<Mutex<vt100::Parser>>,
    program: ChildGuard,
}

impl Terminal {
    fn start(program: &Command) -> Self {
        let controller = openpt(OpenptFlags::RDWR | OpenptFlags::NOCTTY | OpenptFlags::CLOEXEC).unwrap();
        grantpt(&controller).unwrap();
        unlockpt(&controller).unwrap();
        let name = ptsname(&controller, Vec::new()).unwrap().into_string().unwrap();
        // `setsid` makes the terminal the controlling one, so that the program is notified of a new size.
        let mut command = Command::new("setsid");
        command.arg("--ctty").arg(program.get_program()).args(program.get_args());
        for (name, value) in program.get_envs() {
            match value {
                Some(value) => command.env(name, value),
                None => command.env_remove(name),
            };
        }
        command.env("TERM", "xterm-256color").env_remove("NO_COLOR");
        let end: OwnedFd = open_without_controlling(&name).into();
        tcsetwinsize(&controller, size(24, 80)).unwrap();
        let settings = tcgetattr(&end).unwrap();
        command.stdin(end.try_clone().unwrap()).stdout(end.try_clone().unwrap());
        command.stderr(end.try_clone().unwrap());
        let program = ChildGuard::start(&mut command);
        let screen = Arc::new(Mutex::new(vt100::Parser::default()));
        let controller = File::from(controller);
        let mut output = controller.try_clone().unwrap();
        let parser = Arc::clone(&screen);
        std::thread::spawn(move || {
            let mut buffer = [0; 64 << 10];
            while let Ok(read @ 1..) = output.read(&mut buffer) {
                parser.lock().unwrap().process(&buffer[..read]);
            }
        });
        Self { controller, end, settings, screen, program }
    }

    fn press(&mut self, keys: &str) {
        self.controller.write_all(keys.as_bytes()).unwrap();
    }

    fn resize(&self, rows: u16, columns: u16) {
        let new_rows = rows.try_into().unwrap();
        let new_columns = columns.try_into().unwrap();
        self.screen.lock().unwrap().screen_mut().set_size(new_rows, new_columns);
        tcsetwinsize(self.controller.as_fd(), size(rows, columns)).unwrap();
    }

    /// Waits until the screen shows all of these texts.
    #[track_caller]
    fn shows(&self, texts: &[&str]) -> String {
        eventually(&format!("the screen shows {texts:?}"), TIMEOUT, || {
            let contents = self.screen.lock().unwrap().screen().contents();
            if texts.iter().all(|text| contents.contains(text)) { Ok(contents) } else { Err(contents) }
        })
    }

    /// Returns an error while the view covers the screen.
    fn restored(&self) -> Result<(), String> {
        let parser = self.screen.lock().unwrap();
        let screen = parser.screen();
        let is_restored = !screen.alternate_screen() && !screen.hide_cursor();
        if is_restored { Ok(()) } else { Err(screen.contents()) }
    }

    /// Waits for the end of the program, and checks that the terminal is as before.
    #[track_caller]
    fn ended(&mut self) -> ExitStatus {
        let status =
            eventually("the program ends", TIMEOUT, || self.program.0.try_wait().unwrap().ok_or("it runs"));
        eventually("the terminal is restored", TIMEOUT, || self.restored());
        assert_eq!(format!("{:?}", tcgetattr(&self.end).unwrap()), format!("{:?}", self.settings));
        status
    }
}

/// Opens a terminal that must not become the controlling one of the tests.
fn open_without_controlling(name: &str) -> File {
    use std::os::unix::fs::OpenOptionsExt;
    let flags = nix::fcntl::OFlag::O_NOCTTY.bits();
    File::options().read(true).write(true).custom_flags(flags).open(name).unwrap()
}

fn size(rows: u16, columns: u16) -> Winsize {
    Winsize { ws_row: rows, ws_col: columns, ws_xpixel: 0, ws_ypixel: 0 }
}

fn top(cluster: &Cluster) -> Command {
    let mut command = cluster.environment.command();
    command.args(["--cluster", cluster.name(), "top"]);
    command
}

/// Starts a cluster that asks no name server.
fn up(regions: &str) -> Cluster {
    Cluster::up(&["--regions", regions])
}

#[test]
fn top_shows_a_live_cluster_and_restores_the_terminal() {
    let cluster = up("iad,lhr");
    let mut terminal = Terminal::start(&top(&cluster));
    terminal.shows(&["2 nodes, 2 Machines, 1 app", "iad-1", "lhr-1", "alive", "leader"]);

    let endpoint = cluster.dedicated_endpoint("hello", "lhr-1");
    eventually("the requests are counted", TIMEOUT, || {
        Request::get(endpoint, "/").expect_success();
        let contents = terminal.screen.lock().unwrap().screen().contents();
        let rate =
            contents.lines().nth(1).and_then(|line| line.split_once(" requests/s")?.0.parse::<f64>().ok());
        rate.filter(|rate| *rate > 0.0).ok_or(contents)
    });
    // U+009B begins a control sequence, such as the one that clears the screen. `skein top` replaces it with
    // a character that the emulator does not show.
    Request::get(endpoint, "/a\u{9b}2Jb").reply();
    terminal.press(":requests\r");
    terminal.shows(&["GET /a2Jb", "hello", "404"]);

    terminal.press(":machines\r");
    terminal.shows(&["Machines (2)", "started"]);
    terminal.press("\r");
    terminal.shows(&["Log of the Machine", "event start"]);
    terminal.resize(3, 12);
    terminal.shows(&["skein top"]);
    terminal.resize(24, 80);
    // crossterm 0.27 reports a key that arrives together with a change of the size only with the next key.
    terminal.shows(&["Log of the Machine", "Esc back"]);
    terminal.press("\u{1b}");
    terminal.shows(&["Machines (2)"]);

    cluster.kill("lhr-1");
    terminal.press(":nodes\r");
    terminal.shows(&["dead"]);
    cluster.skein(&["node", "restart", "lhr-1"]).expect_success();
    eventually("the node is alive again", TIMEOUT, || {
        let contents = terminal.shows(&["lhr-1"]);
        if contents.contains("dead") { Err(contents) } else { Ok(()) }
    });

    terminal.press("q");
    assert!(terminal.ended().success());

    let mut terminal = Terminal::start(&top(&cluster));
    terminal.shows(&["iad-1"]);
    signal(terminal.program.pid(), "TERM");
    assert_eq!(terminal.ended().code(), Some(143));
}

#[test]
fn top_prints_tables_without_a_terminal() {
    let cluster = up("iad");
    let output = run(&mut top(&cluster), TIMEOUT).expect_success();
    assert!(output.starts_with("Nodes (1)\nNODE   REGION"), "{output}");
    assert!(output.contains("\nMachines (1)\n") && output.contains("\nApps (1)\n"), "{output}");
    assert!(!output.contains('\u{1b}'), "{output}");
    assert_eq!(cluster.skein_json(&["top", "--json"])["nodes"]["1"]["name"], "iad-1");

    let mut command = cluster.environment.command();
    command
        .env("SKEIN_API_URL", json_string(&cluster.up_output["api"]["url"]))
        .env("SKEIN_API_TOKEN", "wrong")
        .arg("top");
    assert!(run(&mut command, TIMEOUT).refused().contains("SKEIN_API_TOKEN"));
}
