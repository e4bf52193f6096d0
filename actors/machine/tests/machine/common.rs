//! Helpers for the tests: nodes with their Machines in a temporary directory, and conditions to wait for.

use std::fs::Permissions;
use std::io::Write as _;
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::time::Duration;

use serde_json::{Value, json};
use skein_cluster::{LocalReader, local};
use skein_machine::privileged::Author;
use skein_machine::{Create, InitProgram, Machines, MachinesConfig, Update};
use skein_model::isolation::Isolation;
use skein_model::machine::{MachineConfig, MachineJson, MachineState};
use skein_model::record::MachineRecord;
use skein_model::{AppId, MachineId, NetworkId, NodeNumber};
use skein_storage::store::Store;
use tempfile::TempDir;

/// The timeout for each expected event, long enough for a busy host.
pub(crate) const TEST_TIMEOUT: Duration = Duration::from_secs(60);
pub(crate) const PROGRAM: &str = env!("CARGO_BIN_EXE_machine-init-test");

pub(crate) struct Node {
    pub(crate) machines: Machines,
    pub(crate) locals: LocalReader,
    pub(crate) dir: TempDir,
}

impl Node {
    pub(crate) async fn new() -> Self {
        Self::on(tempfile::tempdir().unwrap()).await
    }

    pub(crate) async fn on(dir: TempDir) -> Self {
        Self::with_grace(dir, Duration::ZERO).await
    }

    /// A node whose Machines survive it for `adopt_grace`.
    pub(crate) async fn with_grace(dir: TempDir, adopt_grace: Duration) -> Self {
        Self::with(dir, adopt_grace, TEST_TIMEOUT, Isolation::Portable).await
    }

    /// A node whose Machines have their own namespaces, and survive it for `adopt_grace`.
    pub(crate) async fn with_namespaces(dir: TempDir, adopt_grace: Duration) -> Self {
        Self::with(dir, adopt_grace, TEST_TIMEOUT, Isolation::Netns).await
    }

    /// A node that waits only 100 ms until a Machine listens, and then routes requests to it
    /// anyway.
    pub(crate) async fn with_short_listen_timeout() -> Self {
        Self::with_listen_timeout(Isolation::Portable, Duration::from_millis(100)).await
    }

    pub(crate) async fn with_listen_timeout(isolation: Isolation, timeout: Duration) -> Self {
        Self::with(tempfile::tempdir().unwrap(), Duration::ZERO, timeout, isolation).await
    }

    async fn with(
        dir: TempDir,
        adopt_grace: Duration,
        listens_within: Duration,
        isolation: Isolation,
    ) -> Self {
        let settings =
            MachinesConfig { adopt_grace, listens_within, isolation, ..settings(dir.path()).await };
        Self::start(dir, settings).await
    }

    pub(crate) async fn start(dir: TempDir, settings: MachinesConfig) -> Self {
        let (publisher, locals) = local::channel();
        Self { machines: Machines::start(settings, publisher).await.unwrap(), locals, dir }
    }

    /// Shuts the node down and returns its directory.
    pub(crate) async fn end(self) -> TempDir {
        self.machines.shutdown(TEST_TIMEOUT).await;
        self.dir
    }

    pub(crate) async fn create(&self, config: Value) -> MachineJson {
        self.machines.create(create_request(config)).await.unwrap()
    }

    /// Creates a Machine that runs a shell script.
    pub(crate) async fn script(&self, script: &str, more: Value) -> MachineJson {
        self.create(merge(json!({"init": {"exec": ["/bin/sh", "-c", script]}}), more)).await
    }

    pub(crate) async fn wait_for_state(&self, id: MachineId, state: MachineState) -> MachineJson {
        match self.machines.wait(id, state, TEST_TIMEOUT).await {
            Ok(machine) => machine,
            Err(error) => panic!("{error}\n{:#?}\n{:#?}", self.machines.get(id), self.output(id)),
        }
    }

    pub(crate) fn output(&self, id: MachineId) -> Vec<String> {
        self.machines.logs(id).unwrap().into_iter().map(|line| line.line).collect()
    }

    /// Waits for a line of output that begins with `prefix`, and returns the rest of the line.
    pub(crate) async fn wait_for_output(&self, id: MachineId, prefix: &str) -> String {
        let mut found = None;
        eventually(|| {
            found = self.output(id).iter().find_map(|line| line.strip_prefix(prefix).map(str::to_owned));
            if found.is_some() { Ok(()) } else { Err(format!("no {prefix:?} in {:?}", self.output(id))) }
        })
        .await;
        found.unwrap()
    }

    /// Waits until the Machine's record fulfils a condition.
    pub(crate) async fn wait_for_record(
        &self,
        id: MachineId,
        condition: impl Fn(&MachineRecord) -> bool,
    ) -> MachineRecord {
        let mut records = self.machines.records();
        let matching = records.wait_for(|records| records.get(&id).is_some_and(&condition));
        match tokio::time::timeout(TEST_TIMEOUT, matching).await {
            Ok(records) => records.unwrap().get(&id).unwrap().clone(),
            Err(_) => panic!("the record stayed {:?}", self.machines.records().borrow().get(&id)),
        }
    }
}

/// Opens the store in `dir`. The tasks of a node that has ended in this process can hold it for a moment longer.
pub(crate) async fn open_store(dir: &Path) -> Store {
    let mut store = None;
    eventually(|| {
        store = Some(Store::open(&dir.join("machines.redb")).map_err(|error| error.to_string())?);
        Ok(())
    })
    .await;
    store.unwrap()
}

/// The default settings of a node in `dir`.
pub(crate) async fn settings(dir: &Path) -> MachinesConfig {
    let store = open_store(dir).await;
    let name = "iad-1".parse().unwrap();
    let region = "iad".parse().unwrap();
    MachinesConfig {
        exe: InitProgram::new(PROGRAM, dir),
        ..MachinesConfig::new(NodeNumber(1), name, region, dir.to_owned(), store)
    }
}

pub(crate) fn create_request(config: Value) -> Create {
    let config: MachineConfig = serde_json::from_value(config).unwrap();
    Create {
        id: None,
        app: AppId(ulid::Ulid(7)),
        app_name: "an-app".parse().unwrap(),
        network: NetworkId(1),
        name: None,
        config,
        author: Author::Operator,
        user: None,
        skip_launch: false,
        cordoned: false,
    }
}

/// An update by the operator that starts the Machine.
pub(crate) fn update_request(config: MachineConfig) -> Update {
    Update {
        drain: None,
        config,
        author: Author::Operator,
        user: None,
        skip_launch: false,
        cordon: false,
        current_version: None,
    }
}

/// Merges two JSON objects. The fields of `more` replace those of `base`.
pub(crate) fn merge(mut base: Value, more: Value) -> Value {
    base.as_object_mut().unwrap().extend(more.as_object().unwrap().clone());
    base
}

/// A node in its own process, which is killed when this value is dropped.
pub(crate) struct NodeProcess(Child);

impl NodeProcess {
    pub(crate) fn on(dir: &Path, grace: Duration) -> Self {
        Self::with(dir, grace, Isolation::Portable)
    }

    pub(crate) fn with(dir: &Path, grace: Duration, isolation: Isolation) -> Self {
        let grace = grace.as_millis().to_string();
        let mut command = Command::new(PROGRAM);
        command.arg("node").arg(dir).args([&grace, isolation.as_str()]).stdin(Stdio::piped());
        Self(command.spawn().unwrap())
    }

    /// Lets the node suspend a Machine, and waits until the Machine is suspended.
    pub(crate) async fn suspend(&mut self, dir: &Path, id: MachineId) {
        writeln!(self.0.stdin.as_mut().unwrap(), "{id}").unwrap();
        let done = dir.join(format!("suspended-{id}"));
        eventually(|| if done.exists() { Ok(()) } else { Err("not suspended".into()) }).await;
    }

    pub(crate) fn kill(&mut self) {
        self.0.kill().unwrap();
        self.0.wait().unwrap();
    }
}

impl Drop for NodeProcess {
    fn drop(&mut self) {
        // Both calls fail if the process has already ended.
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

/// Waits until `file` has at least `count` process ids, one per line, and returns all of them.
pub(crate) async fn wait_for_pids(file: &Path, count: usize) -> Vec<String> {
    let mut pids = Vec::new();
    eventually(|| {
        let text = std::fs::read_to_string(file).unwrap_or_default();
        pids = text.lines().map(str::to_owned).collect();
        if pids.len() >= count && text.ends_with('\n') { Ok(()) } else { Err(format!("only {pids:?}")) }
    })
    .await;
    pids
}

/// A file that every user may write to, in a directory that is deleted after the test.
pub(crate) fn pid_file() -> (tempfile::TempDir, PathBuf) {
    let dir = tempfile::tempdir().unwrap();
    let file = dir.path().join("pids");
    std::fs::write(&file, "").unwrap();
    make_readable_by_all_users(dir.path());
    std::fs::set_permissions(&file, Permissions::from_mode(0o666)).unwrap();
    (dir, file)
}

/// Waits until `condition` returns `Ok`; panics with its last error after [`TEST_TIMEOUT`]. It polls, because
/// processes and files do not announce their changes.
pub(crate) async fn eventually(mut condition: impl FnMut() -> Result<(), String>) {
    let deadline = tokio::time::Instant::now() + TEST_TIMEOUT;
    loop {
        let Err(why) = condition() else { return };
        assert!(tokio::time::Instant::now() < deadline, "{why}");
        tokio::time::sleep(Duration::from_millis(5)).await;
    }
}

/// Whether a process exists and is not a zombie.
pub(crate) fn alive(pid: &str) -> bool {
    let stat = std::fs::read_to_string(Path::new("/proc").join(pid).join("stat"));
    stat.is_ok_and(|stat| !stat.rsplit_once(')').unwrap().1.trim_start().starts_with('Z'))
}

pub(crate) async fn wait_for_exit(pids: &[String]) {
    eventually(|| {
        let left: Vec<_> = pids.iter().filter(|pid| alive(pid)).collect();
        if left.is_empty() { Ok(()) } else { Err(format!("still running: {left:?}")) }
    })
    .await;
}

/// The `exit_event` of the newest exit.
pub(crate) fn exit_event(machine: &MachineJson) -> Value {
    let exits = machine.events.iter().filter_map(|event| event.request.as_ref()?.get("exit_event"));
    exits.into_iter().next().cloned().unwrap_or_else(|| panic!("no exit in {:#?}", machine.events))
}

/// Lets every user list and read `dir`. Only its creator can read a temporary directory at first, and
/// processes of Machines may run as another user.
pub(crate) fn make_readable_by_all_users(dir: &Path) {
    std::fs::set_permissions(dir, Permissions::from_mode(0o755)).unwrap();
}

/// Reports that a test was skipped because it needs root.
pub(crate) fn skipped_without_root(test: &str) {
    skein_testing::skipped(test, "not root");
}
