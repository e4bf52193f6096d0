//! Detects processes that the kernel killed because memory ran out.

use crate::life::SIGKILL;
use crate::restart::Exit;

/// The kernel's count of such kills since the start of this host; `None` if the kernel does not report
/// it.
pub(crate) fn kill_count() -> Option<i64> {
    procfs::vmstat().ok()?.get("oom_kill").copied()
}

/// Turns an exit by SIGKILL into [`Exit::OutOfMemory`] if the kernel's count grew while the process ran. The
/// kernel does not report which process it killed, so a SIGKILL from elsewhere in that time counts as one,
/// too.
pub(crate) fn classify(exit: Exit, kills_at_start: Option<i64>, kills_now: Option<i64>) -> Exit {
    let has_grown = kills_at_start.zip(kills_now).is_some_and(|(start, now)| now > start);
    if exit == Exit::Signal(SIGKILL) && has_grown { Exit::OutOfMemory } else { exit }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_sigkill_while_the_count_grew_is_out_of_memory() {
        assert_eq!(classify(Exit::Signal(9), Some(3), Some(4)), Exit::OutOfMemory);
        for (exit, start, now) in [
            (Exit::Signal(9), Some(3), Some(3)),
            (Exit::Signal(9), None, Some(3)),
            (Exit::Signal(15), Some(3), Some(4)),
            (Exit::Code(137), Some(3), Some(4)),
        ] {
            assert_eq!(classify(exit, start, now), exit, "{start:?}, {now:?}");
        }
    }
}
