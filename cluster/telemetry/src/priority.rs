//! The scheduling priority of the threads that encode and send telemetry.

/// The lowest priority of a thread, as a nice value.
const LOWEST_PRIORITY: i32 = 19;

/// Whether telemetry gives way to the other work of its host.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Priority {
    /// For a testbed. Its traces are what the user waits for, also while a compiler or other tests keep all cores busy.
    Normal,
    /// For a server. Encoding and sending take milliseconds, and on a host with few cores, a thread of normal priority
    /// would delay the proxy for that time.
    Lowest,
}

impl Priority {
    /// Each thread calls this itself. On a busy host, a start that waited for such a thread would take seconds.
    pub(crate) fn apply_to_this_thread(self) {
        if self == Self::Lowest {
            // If the priority cannot be set, the export still works but delays the proxy more.
            let _result = rustix::process::setpriority_process(None, LOWEST_PRIORITY);
        }
    }
}
