//! Reads the processes, open files and memory of nodes, to find leaks.

use std::collections::BTreeMap;
use std::io;
use std::path::Path;

use procfs::ProcResult;
use procfs::process::{Process, all_processes};
use skein_api_types::RunningNodeJson;
use skein_model::NodeName;
use skein_model::invariants::{Resources, Verdict, nothing_leaks};

use super::RunError;

/// How much a node may grow during a run. Its caches, its pools of connections and its records of requests fill
/// within the first minutes.
const ALLOWED_GROWTH: Resources = Resources { processes: 0, descriptors: 200, memory: 150 << 20 };

/// The resources of each node, with the id of its process.
pub(super) type NodeResources = BTreeMap<NodeName, (u32, Resources)>;

/// Reads the resources of all nodes that run. All run on this host.
///
/// # Errors
/// [`RunError::Resources`] if a process runs and can't be read, for example because another user owns it.
pub(super) fn read(nodes: &[RunningNodeJson]) -> Result<NodeResources, RunError> {
    let parents = parents();
    let mut resources = NodeResources::new();
    for node in nodes {
        match process(node.pid) {
            Ok(Some((descriptors, memory))) => {
                let processes = count_processes(&parents, node.pid);
                let used = Resources { processes, descriptors, memory };
                resources.insert(node.name.clone(), (node.pid, used));
            }
            Ok(None) => {}
            Err(cause) => return Err(RunError::Resources { node: node.name.clone(), cause }),
        }
    }
    Ok(resources)
}

/// The open descriptors and the bytes of memory of a process, or `None` if it has ended.
fn process(pid: u32) -> io::Result<Option<(u32, u64)>> {
    let read = || -> ProcResult<_> {
        let process = Process::new(pid.cast_signed())?;
        // A process that has ended and was not waited for has no memory.
        let Some(kib) = process.status()?.vmrss else { return Ok(None) };
        // `Process::fd` leaves out the files of a node in a user namespace, whose links can't be read.
        Ok(Some((std::fs::read_dir(format!("/proc/{pid}/fd"))?.count() as u32, kib << 10)))
    };
    read().or_else(|error| {
        if Path::new(&format!("/proc/{pid}")).exists() { Err(io::Error::other(error)) } else { Ok(None) }
    })
}

/// Compares the resources of the nodes that were not restarted. Processes are compared only on the nodes in
/// `same_machine_count`, on which as many Machines run as before.
pub(super) fn compare(
    before: &NodeResources,
    after: &NodeResources,
    same_machine_count: &[NodeName],
) -> Vec<Verdict> {
    let lasting = before.iter().filter_map(|(name, (pid, before))| {
        let (_, after) = after.get(name).filter(|(now, _)| now == pid)?;
        let processes = if same_machine_count.contains(name) { after.processes } else { before.processes };
        Some(nothing_leaks(name, *before, Resources { processes, ..*after }, ALLOWED_GROWTH))
    });
    lasting.collect()
}

/// The parent of each process, without zombies.
fn parents() -> BTreeMap<u32, u32> {
    // A process that ends meanwhile cannot be read.
    let stats = all_processes().into_iter().flatten().filter_map(|process| process.ok()?.stat().ok());
    stats
        .filter(|stat| stat.state != 'Z')
        .map(|stat| (stat.pid.cast_unsigned(), stat.ppid.cast_unsigned()))
        .collect()
}

/// The number of children of `pid`, and itself. The processes further down are those of apps: a database may start one
/// for each connection.
fn count_processes(parents: &BTreeMap<u32, u32>, pid: u32) -> u32 {
    1 + parents.values().filter(|parent| **parent == pid).count() as u32
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn children_of_a_node_are_counted_without_the_processes_of_apps() {
        let parents = BTreeMap::from([(2, 1), (3, 2), (4, 3), (5, 1)]);
        assert_eq!(count_processes(&parents, 2), 2);
        assert!(super::parents().contains_key(&std::process::id()));
    }

    #[test]
    fn process_that_has_ended_has_no_resources() {
        let (descriptors, memory) = process(std::process::id()).unwrap().unwrap();
        assert!(descriptors > 2 && memory > 1 << 20, "{descriptors} {memory}");
        let mut child = std::process::Command::new("true").spawn().unwrap();
        child.wait().unwrap();
        assert_eq!(process(child.id()).unwrap(), None);
    }

    #[test]
    fn restarted_node_is_not_compared() {
        let node = |pid, descriptors| {
            let resources = Resources { descriptors, ..Resources::default() };
            BTreeMap::from([("iad-1".parse().unwrap(), (pid, resources))])
        };
        let leaks = |after| compare(&node(7, 10), &after, &[]).into_iter().filter(Result::is_err).count();
        assert_eq!((leaks(node(7, 10_000)), leaks(node(8, 10_000)), leaks(node(7, 20))), (1, 0, 0));
    }
}
