//! Encoding and sending takes milliseconds. On a host with few cores, a thread of normal priority would delay the
//! proxy for that time. So all of it runs on threads of the lowest priority, which run when the proxy is idle.

const LOWEST_PRIORITY: i32 = 19;

/// Each thread calls this itself. On a busy host, a start that waited for such a thread would take seconds.
pub(crate) fn lower_own() {
    // If the priority cannot be set, the export still works but delays the proxy more.
    let _result = rustix::process::setpriority_process(None, LOWEST_PRIORITY);
}
